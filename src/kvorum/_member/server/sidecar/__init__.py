"""The server's side of the sidecar process (`kvorum._operations.sidecar`), which observes the
member.

`supervisor.py` starts the sidecar. `request_forwarder.py` forwards client requests to it,
`ipc_handlers.py` handles the sidecar's own requests, and `activity_reporter.py` sends it what it
cannot read from the member's files.
"""
