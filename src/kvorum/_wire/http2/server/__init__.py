"""The server side: gRPC methods, and non-gRPC HTTP on the same ports.

A gRPC request passes through these modules: ``server`` reads the socket, ``connection`` parses the
frames, ``request_headers`` and ``server_context`` find the requested method, and ``call``
handles the request and its response. Other HTTP requests go through ``http_stream`` (HTTP/2) or
``http1``, and ``http_dispatcher`` runs their handlers. Only ``call`` and ``http_stream`` refer back
to their ``connection``.

Clients share the event loop. Each connection gets a slice of time per iteration, and the rest of
its input waits in ``input_scheduler``. Nothing can overtake an entry in the log, so a write counts
as larger if it compares many keys or reads large values (`CallMemory.charge`). It counts until it
is applied or times out, even if its client cancels it. Without a quorum, such writes can therefore
hold up their connection for the request timeout of 7 seconds. While a large response is sent, a
watch on the same connection gets eight of nine frames.

Clients also share the ``memory_budget``, and backpressure replaces limits. A stream gets no window
for more requests while its responses are unread. Resets are not counted, but a canceled request
counts against its connection until it is freed. Only when calls wait for memory does the budget end
the streams that hold some without progress, largest first. Their connection stays open, unless the
client does not read its socket or uses HTTP/1.1.

An exception in the code for a call ends only that call, and one in the code for a connection ends
only that connection. ``tests/integration/member/api/test_error_isolation.py`` makes every function
that serves clients fail once.
"""

from kvorum._wire.http2.server.body_iterator import iter_body_chunks
from kvorum._wire.http2.server.call import ServerCall
from kvorum._wire.http2.server.grpc_method import GrpcMethod
from kvorum._wire.http2.server.http_messages import HttpHandler, HttpRequest, HttpResponse
from kvorum._wire.http2.server.server import GrpcServer

__all__ = [
    "GrpcMethod",
    "GrpcServer",
    "HttpHandler",
    "HttpRequest",
    "HttpResponse",
    "ServerCall",
    "iter_body_chunks",
]
