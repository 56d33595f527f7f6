"""The part of HTTP/2 that client and server share: it converts bytes to calls and back, without
sockets or clocks.

Read ``frames`` and ``stream_states`` for the protocol, ``endpoint`` and ``stream`` for a connection
and its streams, ``grpc_framing`` and ``grpc_headers`` for gRPC's additions, and ``limits`` for all
limits.

Terms: ``sid`` is a stream ID. A *block* is the HPACK encoding of the headers of a request or
response, and a *field* is one of their (name, value) pairs. An *iteration* is one pass of the event
loop.
"""

from kvorum._wire.http2.core.grpc_headers import RpcError
from kvorum._wire.http2.core.limits import Limits

__all__ = ["Limits", "RpcError"]
