"""Encoding of HTTP/2 frames and gRPC requests (RFC 9113; gRPC over HTTP/2)."""

from __future__ import annotations

import struct
from collections.abc import Sequence
from typing import Final

import hpack

PREFACE: Final = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"

DATA: Final = 0
HEADERS: Final = 1
PRIORITY: Final = 2
RST_STREAM: Final = 3
SETTINGS: Final = 4
PUSH_PROMISE: Final = 5
PING: Final = 6
GOAWAY: Final = 7
WINDOW_UPDATE: Final = 8
CONTINUATION: Final = 9

END_STREAM: Final = 1
ACK: Final = 1
END_HEADERS: Final = 4
PADDED: Final = 8
PRIORITY_FLAG: Final = 32

SETTINGS_ENABLE_PUSH: Final = 2
SETTINGS_MAX_CONCURRENT_STREAMS: Final = 3
SETTINGS_INITIAL_WINDOW_SIZE: Final = 4
SETTINGS_MAX_FRAME_SIZE: Final = 5

DEFAULT_WINDOW: Final = 65_535
MAX_WINDOW: Final = 2**31 - 1
MAX_FRAME_BYTES: Final = 16_384

FRAME_HEADER: Final = struct.Struct(">IBI")
"""The 9-byte frame header, as (length << 8 | type, flags, stream ID)."""

GRPC_PREFIX: Final = struct.Struct(">BI")
USER_AGENT: Final = "grpc-kvorum-bench/1.0"

_STATIC_NAMES: Final = {":authority": 1, ":path": 4, "content-type": 31, "user-agent": 58}
_STATIC_FIELDS: Final = {(":method", "POST"): b"\x83", (":scheme", "http"): b"\x86"}


def encode_frame(kind: int, flags: int, stream: int, payload: bytes = b"") -> bytes:
    """Encode a frame. ``payload`` must not exceed the peer's limit (16,384 bytes by default)."""
    return FRAME_HEADER.pack(len(payload) << 8 | kind, flags, stream) + payload


def encode_settings(values: dict[int, int]) -> bytes:
    """Encode a SETTINGS frame."""
    pairs = (struct.pack(">HI", name, value) for name, value in values.items())
    return encode_frame(SETTINGS, 0, 0, b"".join(pairs))


def encode_window_update(stream: int, credit: int) -> bytes:
    """Encode a WINDOW_UPDATE frame. Stream 0 means the whole connection."""
    return encode_frame(WINDOW_UPDATE, 0, stream, credit.to_bytes(4, "big"))


def add_grpc_prefix(message: bytes) -> bytes:
    """Prepend gRPC's five-byte prefix (compression flag and length) to a message."""
    return GRPC_PREFIX.pack(0, len(message)) + message


def split_grpc_messages(buffer: bytes) -> tuple[list[bytes], bytes]:
    """Return the complete gRPC messages in ``buffer``, and the remaining bytes."""
    messages = []
    position = 0
    while len(buffer) - position >= 5:
        compressed, size = GRPC_PREFIX.unpack_from(buffer, position)
        if compressed:
            raise ValueError("unexpected compressed gRPC message")
        if len(buffer) - position - 5 < size:
            break
        messages.append(buffer[position + 5 : position + 5 + size])
        position += 5 + size
    return messages, buffer[position:]


def build_request_headers(path: str, authority: str, token: str = "") -> list[tuple[str, str]]:
    """Return the headers that a typical gRPC client sends with a request."""
    headers = [
        (":method", "POST"),
        (":scheme", "http"),
        (":path", path),
        (":authority", authority),
        ("content-type", "application/grpc"),
        ("user-agent", USER_AGENT),
        ("te", "trailers"),
    ]
    return [*headers, ("token", token)] if token else headers


def _encode_hpack_integer(value: int, bits: int, flags: int = 0) -> bytes:
    """Encode an HPACK integer with a prefix of ``bits`` bits (RFC 7541 section 5.1)."""
    limit = (1 << bits) - 1
    if value < limit:
        return bytes([flags | value])
    out = bytearray([flags | limit])
    value -= limit
    while value >= 128:
        out.append(value & 127 | 128)
        value >>= 7
    out.append(value)
    return bytes(out)


def encode_stateless_headers(headers: Sequence[tuple[str, str]]) -> bytes:
    """Encode headers without using the HPACK dynamic table, so that the block can be reused."""
    out = []
    for name, value in headers:
        field = _STATIC_FIELDS.get((name, value))
        if field is None:
            index = _STATIC_NAMES.get(name, 0)
            literal = b"" if index else _encode_hpack_integer(len(name), 7) + name.encode()
            field = (
                _encode_hpack_integer(index, 4)
                + literal
                + _encode_hpack_integer(len(value), 7)
                + value.encode()
            )
        out.append(field)
    return b"".join(out)


class RequestHeaderBlocks:
    """Holds two encoded header blocks for each path: one for the first request, and one for all
    later requests.

    If ``indexed`` is set, the first request adds its fields to the peer's HPACK dynamic table, and
    later requests send only indexes, as real clients do. Otherwise, the dynamic table is not used.
    The indexes depend on the order in which the paths are first used, so connections that share the
    blocks must all follow the same order.
    """

    __slots__ = ("first", "subsequent")

    def __init__(
        self, paths: Sequence[str], authority: str, *, indexed: bool, token: str = ""
    ) -> None:
        headers = {path: build_request_headers(path, authority, token) for path in paths}
        if indexed:
            encoder = hpack.Encoder()
            self.first = {path: encoder.encode(fields) for path, fields in headers.items()}
            self.subsequent = {path: encoder.encode(fields) for path, fields in headers.items()}
        else:
            self.first = {
                path: encode_stateless_headers(fields) for path, fields in headers.items()
            }
            self.subsequent = self.first


def build_request_template(block: bytes, size: int) -> tuple[bytes, bytes, bytes]:
    """Return the three constant parts of an encoded unary request.

    The stream ID occurs in both the HEADERS frame and the DATA frame, so the caller inserts it
    after the first part and again after the second. The caller then appends the message, which is
    ``size`` bytes long and must fit in one DATA frame.
    """
    if size + 5 > MAX_FRAME_BYTES:
        raise ValueError(
            f"a message of {size} bytes does not fit in one frame of {MAX_FRAME_BYTES}"
        )
    headers = FRAME_HEADER.pack(len(block) << 8 | HEADERS, END_HEADERS, 0)[:5]
    data = FRAME_HEADER.pack(size + 5 << 8 | DATA, END_STREAM, 0)[:5]
    return headers, block + data, GRPC_PREFIX.pack(0, size)


def encode_data_frames(stream: int, payload: bytes, *, end: bool) -> bytes:
    """Split ``payload`` into DATA frames. If ``end`` is set, the last one has END_STREAM."""
    if not payload:
        return encode_frame(DATA, END_STREAM if end else 0, stream)
    out = []
    for start in range(0, len(payload), MAX_FRAME_BYTES):
        last = start + MAX_FRAME_BYTES >= len(payload)
        flags = END_STREAM if end and last else 0
        out.append(encode_frame(DATA, flags, stream, payload[start : start + MAX_FRAME_BYTES]))
    return b"".join(out)
