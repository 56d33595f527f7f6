"""The server side: gRPC methods, and non-gRPC HTTP on the same ports.

A gRPC request passes through these modules: ``server`` reads the socket, ``connection`` parses the
frames, ``request_headers`` and ``server_context`` find the requested method, and ``call``
handles the request and its response. Other HTTP requests go through ``http_stream`` (HTTP/2) or
``http1``, and ``http_dispatcher`` runs their handlers.
"""

from kvorum.http2.server.body_iterator import iter_body_chunks
from kvorum.http2.server.call import ServerCall
from kvorum.http2.server.grpc_method import GrpcMethod
from kvorum.http2.server.http_messages import HttpHandler, HttpRequest, HttpResponse
from kvorum.http2.server.server import GrpcServer

__all__ = [
    "GrpcMethod",
    "GrpcServer",
    "HttpHandler",
    "HttpRequest",
    "HttpResponse",
    "ServerCall",
    "iter_body_chunks",
]
