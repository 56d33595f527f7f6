"""A member's interfaces: gRPC services, HTTP endpoints and the JSON gateway.

They check the form of requests, pass them to the server, and encode the responses. ``server/``
implements what the requests do.
"""
