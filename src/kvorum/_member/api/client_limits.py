"""Size limits of requests. ``--max-request-bytes`` determines them for all interfaces."""

from __future__ import annotations

from typing import Final

from kvorum._member.config import ServerConfig
from kvorum._wire.http2.core.limits import Limits

_JSON_EXPANSION_FACTOR: Final = 8
"""JSON is at most this many times as long as the encoded message, not counting whitespace. Base64
turns three bytes into four characters, and each of these may be written as an escape of six."""


def get_max_json_bytes(config: ServerConfig) -> int:
    """Return the maximum size of a request's JSON in bytes, over plain HTTP and WebSocket."""
    return _JSON_EXPANSION_FACTOR * config.max_message_bytes


def build_connection_limits(config: ServerConfig) -> Limits:
    """Return the limits for client listeners."""
    return Limits(
        max_receive_message=config.max_message_bytes,
        max_http_body=get_max_json_bytes(config),
        max_concurrent_streams=config.max_concurrent_streams,
        keepalive_interval=config.grpc_keepalive_interval,
        keepalive_timeout=config.grpc_keepalive_timeout,
        keepalive_min_time=config.grpc_keepalive_min_time,
    )
