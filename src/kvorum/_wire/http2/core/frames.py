"""HTTP/2 frames (RFC 9113 sections 4 and 6): their constants, functions to build them, and the
exceptions for protocol violations.

Frame types, flags and sizes are plain ints instead of enums, because they are compared for every
frame.
"""

from __future__ import annotations

from enum import IntEnum
from struct import Struct
from typing import Final

PREFACE: Final = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"

DATA: Final = 0x0
HEADERS: Final = 0x1
PRIORITY: Final = 0x2
RST_STREAM: Final = 0x3
SETTINGS: Final = 0x4
PUSH_PROMISE: Final = 0x5
PING: Final = 0x6
GOAWAY: Final = 0x7
WINDOW_UPDATE: Final = 0x8
CONTINUATION: Final = 0x9

FRAME_NAMES: Final = (
    "DATA",
    "HEADERS",
    "PRIORITY",
    "RST_STREAM",
    "SETTINGS",
    "PUSH_PROMISE",
    "PING",
    "GOAWAY",
    "WINDOW_UPDATE",
    "CONTINUATION",
)
"""Frame names by type, for error messages."""
assert len(FRAME_NAMES) == CONTINUATION + 1, len(FRAME_NAMES)

END_STREAM: Final = 0x1
ACK: Final = 0x1
END_HEADERS: Final = 0x4
PADDED: Final = 0x8
PRIORITY_FLAG: Final = 0x20

MAX_STREAM_ID: Final = 2**31 - 1
MAX_WINDOW: Final = 2**31 - 1  # RFC 9113 section 6.9.1
DEFAULT_WINDOW: Final = 65535  # section 6.9.2
DEFAULT_FRAME_SIZE: Final = 16384  # section 4.2; also the minimum value that may be announced
MAX_FRAME_SIZE: Final = 2**24 - 1


class ErrorCode(IntEnum):
    """Why a stream or connection ended (RFC 9113 section 7)."""

    NO_ERROR = 0x0
    PROTOCOL_ERROR = 0x1
    INTERNAL_ERROR = 0x2
    FLOW_CONTROL_ERROR = 0x3
    SETTINGS_TIMEOUT = 0x4
    STREAM_CLOSED = 0x5
    FRAME_SIZE_ERROR = 0x6
    REFUSED_STREAM = 0x7
    CANCEL = 0x8
    COMPRESSION_ERROR = 0x9
    CONNECT_ERROR = 0xA
    ENHANCE_YOUR_CALM = 0xB
    INADEQUATE_SECURITY = 0xC
    HTTP_1_1_REQUIRED = 0xD


class SettingsParameter(IntEnum):
    """Parameters of a SETTINGS frame (RFC 9113 section 6.5.2)."""

    HEADER_TABLE_SIZE = 0x1
    ENABLE_PUSH = 0x2
    MAX_CONCURRENT_STREAMS = 0x3
    INITIAL_WINDOW_SIZE = 0x4
    MAX_FRAME_SIZE = 0x5
    MAX_HEADER_LIST_SIZE = 0x6


class Http2ConnectionError(Exception):
    """Raised when the peer has violated a rule of the connection, which is then closed with GOAWAY
    and this code."""

    def __init__(self, code: ErrorCode, reason: str) -> None:
        super().__init__(f"{code.name}: {reason}")
        self.code = code
        self.reason = reason


class Http2StreamError(Exception):
    """Raised when the peer has violated a rule of a stream, which is then reset with RST_STREAM and
    this code."""

    def __init__(self, sid: int, code: ErrorCode, reason: str) -> None:
        super().__init__(f"stream {sid}: {code.name}: {reason}")
        self.sid = sid
        self.code = code
        self.reason = reason


FRAME_HEADER: Final = Struct(">IBI")
"""The nine bytes of a frame header: (payload length << 8 | type, flags, stream id)."""

_SETTING = Struct(">HI")
_UINT32_FRAME = Struct(">IBII")
"""A complete frame whose payload is a single number."""
_PING_LENGTH_AND_TYPE: Final = 8 << 8 | PING


def encode_frame(frame_type: int, flags: int, sid: int, payload: bytes) -> bytes:
    """Return a complete frame."""
    return FRAME_HEADER.pack(len(payload) << 8 | frame_type, flags, sid) + payload


def encode_settings(values: dict[SettingsParameter, int]) -> bytes:
    payload = b"".join(_SETTING.pack(key, value) for key, value in values.items())
    return encode_frame(SETTINGS, 0, 0, payload)


def parse_settings(payload: bytes) -> list[tuple[int, int]]:
    """Return the (parameter, value) pairs of a payload whose length is a multiple of six."""
    return list(_SETTING.iter_unpack(payload))


def encode_rst_stream(sid: int, code: int) -> bytes:
    return _UINT32_FRAME.pack(4 << 8 | RST_STREAM, 0, sid, code)


def encode_window_update(sid: int, increment: int) -> bytes:
    return _UINT32_FRAME.pack(4 << 8 | WINDOW_UPDATE, 0, sid, increment)


def encode_initial_window_update(window: int) -> bytes:
    """Return the WINDOW_UPDATE that increases the receive window of a new connection from the
    default to ``window`` bytes. Empty if they are equal, because an increment of 0 is an error
    (section 6.9)."""
    increment = window - DEFAULT_WINDOW
    return encode_window_update(0, increment) if increment else b""


def encode_ping(payload: bytes, *, ack: bool = False) -> bytes:
    return FRAME_HEADER.pack(_PING_LENGTH_AND_TYPE, ACK if ack else 0, 0) + payload


def encode_goaway(last_sid: int, code: int, debug: bytes = b"") -> bytes:
    return encode_frame(GOAWAY, 0, 0, last_sid.to_bytes(4, "big") + code.to_bytes(4, "big") + debug)


def encode_headers_frames(sid: int, block: bytes, *, end_stream: bool, max_frame: int) -> bytes:
    """Return a HEADERS frame, followed by CONTINUATION frames if the block exceeds ``max_frame``
    bytes."""
    end_flag = END_STREAM if end_stream else 0
    if len(block) <= max_frame:
        return encode_frame(HEADERS, END_HEADERS | end_flag, sid, block)
    assert max_frame > 0, max_frame
    parts = [encode_frame(HEADERS, end_flag, sid, block[:max_frame])]
    # No other frames are allowed in between (section 6.10), so these are returned as one piece.
    for offset in range(max_frame, len(block), max_frame):
        is_last = offset + max_frame >= len(block)
        fragment = block[offset : offset + max_frame]
        parts.append(encode_frame(CONTINUATION, END_HEADERS if is_last else 0, sid, fragment))
    return b"".join(parts)


def prefix_first_header_block(data: bytes, start: int, prefix: bytes) -> bytes | None:
    """Insert ``prefix`` before the first header block from the offset ``start`` on, or return None
    if there is none. ``data`` must consist of complete frames without padding from there on."""
    while start < len(data):
        length_and_type, flags, sid = FRAME_HEADER.unpack_from(data, start)
        end = start + 9 + (length_and_type >> 8)
        if length_and_type & 0xFF == HEADERS:
            fragment = data[start + 9 : end]
            if len(prefix) + len(fragment) <= DEFAULT_FRAME_SIZE:
                replacement = encode_frame(HEADERS, flags, sid, prefix + fragment)
            else:  # the frame may already have the largest size that the peer accepts
                replacement = encode_frame(HEADERS, flags & END_STREAM, sid, prefix)
                replacement += encode_frame(CONTINUATION, flags & END_HEADERS, sid, fragment)
            return data[:start] + replacement + data[end:]
        start = end
    return None


def strip_padding(flags: int, payload: bytes) -> bytes:
    """Return the payload of a DATA or HEADERS frame without padding (RFC 9113 section 6.1).

    Raises Http2ConnectionError if the pad length is missing or too large.
    """
    if not flags & PADDED:
        return payload
    if not payload:
        raise Http2ConnectionError(ErrorCode.FRAME_SIZE_ERROR, "padded frame without a pad length")
    pad_length = payload[0]
    # ``>=``, because the byte with the pad length is also part of the payload.
    if pad_length >= len(payload):
        raise Http2ConnectionError(ErrorCode.PROTOCOL_ERROR, "padding longer than the frame")
    return payload[1 : len(payload) - pad_length]
