"""Implements KV requests: validation, quota costs, execution against the store, and response
encoding. Nothing here depends on Raft, the event loop or a connection."""
