"""Which frame types are allowed in which stream state: the receiving side of RFC 9113 section 5.1.

``FRAME_RULES`` is the same for client and server. Combinations of frame type and state that it does
not contain are allowed. ``endpoint`` applies the rules.
"""

from __future__ import annotations

from enum import IntEnum
from typing import Final, NamedTuple

from kvorum._wire.http2.core.frames import (
    CONTINUATION,
    DATA,
    GOAWAY,
    HEADERS,
    PING,
    PRIORITY,
    PUSH_PROMISE,
    RST_STREAM,
    SETTINGS,
    WINDOW_UPDATE,
    ErrorCode,
)


class StreamState(IntEnum):
    """The state of a stream, as seen by the receiving side."""

    ZERO = 0
    """Not a stream: id 0, the connection itself."""
    IDLE = 1
    """Not opened yet."""
    OPEN = 2
    """The peer may send: open, or half-closed (local)."""
    ENDED = 3
    """The peer has sent END_STREAM, but this side has not: half-closed (remote)."""
    LINGERING = 4
    """Closed by this side before the peer had finished. More frames may be in transit."""
    CLOSED = 5


class FrameAction(IntEnum):
    """What happens to a frame. An error ends its stream or the whole connection."""

    ACCEPT = 0
    IGNORE = 1
    STREAM_ERROR = 2
    CONNECTION_ERROR = 3


class FrameHandlingRule(NamedTuple):
    """What to do with a frame. ``code`` is the error code to send to the peer, if it is an error.
    ``section`` is the rule in RFC 9113, for the error message."""

    action: FrameAction
    code: ErrorCode
    section: str


ACCEPT: Final = FrameHandlingRule(FrameAction.ACCEPT, ErrorCode.NO_ERROR, "")

_PROTOCOL_ERROR = ErrorCode.PROTOCOL_ERROR
_STREAM_CLOSED = ErrorCode.STREAM_CLOSED


def _ignore_frame_rule(section: str) -> FrameHandlingRule:
    return FrameHandlingRule(FrameAction.IGNORE, ErrorCode.NO_ERROR, section)


def _stream_error_rule(code: ErrorCode, section: str) -> FrameHandlingRule:
    return FrameHandlingRule(FrameAction.STREAM_ERROR, code, section)


def _connection_error_rule(code: ErrorCode, section: str) -> FrameHandlingRule:
    return FrameHandlingRule(FrameAction.CONNECTION_ERROR, code, section)


FRAME_RULES: Final[dict[tuple[int, StreamState], FrameHandlingRule]] = {
    (DATA, StreamState.ZERO): _connection_error_rule(
        _PROTOCOL_ERROR, "6.1: DATA belongs to a stream"
    ),
    (DATA, StreamState.IDLE): _connection_error_rule(
        _PROTOCOL_ERROR, "5.1: only HEADERS and PRIORITY while idle"
    ),
    (DATA, StreamState.ENDED): _stream_error_rule(_STREAM_CLOSED, "5.1: nothing after END_STREAM"),
    (DATA, StreamState.LINGERING): _ignore_frame_rule(
        "5.1: may have been sent before our RST_STREAM arrived"
    ),
    (DATA, StreamState.CLOSED): _stream_error_rule(
        _STREAM_CLOSED, "6.1: stream neither open nor half-closed"
    ),
    (HEADERS, StreamState.ZERO): _connection_error_rule(
        _PROTOCOL_ERROR, "6.2: HEADERS belongs to a stream"
    ),
    (HEADERS, StreamState.ENDED): _stream_error_rule(
        _STREAM_CLOSED, "5.1: nothing after END_STREAM"
    ),
    (HEADERS, StreamState.LINGERING): _ignore_frame_rule(
        "5.1: may have been sent before our RST_STREAM arrived"
    ),
    (HEADERS, StreamState.CLOSED): _connection_error_rule(
        _PROTOCOL_ERROR, "5.1.1: a new stream needs a higher id"
    ),
    (PRIORITY, StreamState.ZERO): _connection_error_rule(
        _PROTOCOL_ERROR, "6.3: PRIORITY belongs to a stream"
    ),
    (RST_STREAM, StreamState.ZERO): _connection_error_rule(
        _PROTOCOL_ERROR, "6.4: RST_STREAM belongs to a stream"
    ),
    (RST_STREAM, StreamState.IDLE): _connection_error_rule(
        _PROTOCOL_ERROR, "6.4: not allowed while idle"
    ),
    (RST_STREAM, StreamState.LINGERING): _ignore_frame_rule("5.1: crossing with our own"),
    (RST_STREAM, StreamState.CLOSED): _ignore_frame_rule(
        "5.1: the peer may not know yet that it is closed"
    ),
    (PUSH_PROMISE, StreamState.ZERO): _connection_error_rule(
        _PROTOCOL_ERROR, "6.6: PUSH_PROMISE belongs to a stream"
    ),
    (WINDOW_UPDATE, StreamState.IDLE): _connection_error_rule(
        _PROTOCOL_ERROR, "5.1: only HEADERS and PRIORITY while idle"
    ),
    (WINDOW_UPDATE, StreamState.LINGERING): _ignore_frame_rule("5.1: the peer may not know yet"),
    (WINDOW_UPDATE, StreamState.CLOSED): _ignore_frame_rule("5.1: the peer may not know yet"),
    # ``endpoint`` handles the CONTINUATION frames of incomplete headers before it uses this table.
    (CONTINUATION, StreamState.ZERO): _connection_error_rule(
        _PROTOCOL_ERROR, "6.10: no headers to continue"
    ),
}
for _state in StreamState:
    if _state is not StreamState.ZERO:
        FRAME_RULES[SETTINGS, _state] = _connection_error_rule(
            _PROTOCOL_ERROR, "6.5: SETTINGS belongs to the connection"
        )
        FRAME_RULES[PUSH_PROMISE, _state] = _connection_error_rule(
            _PROTOCOL_ERROR, "8.4: push is disabled"
        )
        FRAME_RULES[PING, _state] = _connection_error_rule(
            _PROTOCOL_ERROR, "6.7: PING belongs to the connection"
        )
        FRAME_RULES[GOAWAY, _state] = _connection_error_rule(
            _PROTOCOL_ERROR, "6.8: GOAWAY belongs to the connection"
        )
        FRAME_RULES[CONTINUATION, _state] = FRAME_RULES[CONTINUATION, StreamState.ZERO]

FIXED_PAYLOAD_SIZES: Final[dict[int, int]] = {
    PRIORITY: 5,  # 6.3; a wrong size is a stream error here, and a connection error for the others
    RST_STREAM: 4,  # 6.4
    PING: 8,  # 6.7
    WINDOW_UPDATE: 4,  # 6.9
}
"""Frame types with a fixed payload length. Any other length is a FRAME_SIZE_ERROR."""

STATE_BITS: Final = 3
assert max(StreamState) < 1 << STATE_BITS, max(StreamState)
_states: Final = {int(state): state for state in StreamState}

FRAME_RULE_TABLE: Final[tuple[FrameHandlingRule, ...]] = tuple(
    FRAME_RULES.get((frame_type, state), ACCEPT)
    if (state := _states.get(state_bits)) is not None
    else ACCEPT
    for frame_type in range(CONTINUATION + 1)
    for state_bits in range(1 << STATE_BITS)
)
"""``FRAME_RULES`` as a flat tuple, which allows faster lookups for every frame. The index is
``frame type << STATE_BITS | state``."""
