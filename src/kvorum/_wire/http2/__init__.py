"""gRPC over HTTP/2, and HTTP/1.1 on the same port.

This is a custom implementation, because no existing Python gRPC server is fast enough: with empty
handlers, the best of them handles a fifth of the requests that this one does.

``core`` is the part of the protocol that client and server share. ``server`` handles gRPC calls and
non-gRPC HTTP requests. ``client`` makes gRPC calls, and does not import the server. Only
``server.server`` and ``client.channel`` use sockets. All other modules process bytes, so that tests
do not need a network.
"""
