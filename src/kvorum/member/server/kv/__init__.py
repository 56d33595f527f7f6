"""Implements KV requests: validation, quota costs, execution against the store, and response
encoding. Nothing here depends on Raft, and only `chunked_reads` uses the event loop."""
