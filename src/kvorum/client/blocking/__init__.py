"""The blocking client. Each call waits for its socket in the caller's thread."""
