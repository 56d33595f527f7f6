"""Gets results to their callers.

`responder` replies to applied writes. `chunked_reads` reads a response from the store in steps,
within the call's memory budget. `latency_metrics` measures how long that took.
"""
