"""The handlers of the Insight RPCs."""
