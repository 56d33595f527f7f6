"""Join headers that are split into a HEADERS frame and CONTINUATION frames (RFC 9113 sections 4.3
and 6.10)."""

from __future__ import annotations

from typing import Final

from kvorum._wire.http2.core import frames
from kvorum._wire.http2.core.frames import (
    END_HEADERS,
    END_STREAM,
    PRIORITY_FLAG,
    ErrorCode,
    Http2ConnectionError,
)
from kvorum._wire.http2.core.limits import Limits

_NEVER: Final = float("inf")
_PRIORITY_BYTES: Final = 5

HeaderBlock = tuple[int, bytes, bool]
"""A complete block: stream id, encoded headers, and whether they end the stream."""


class HeaderBlockAssembler:
    """Collects the header block that the peer is sending. ``sid`` is the stream with an incomplete
    block, or 0. ``started_at`` is when this block started."""

    def __init__(self, limits: Limits) -> None:
        self._limits = limits
        self._parts: list[bytes] = []
        self._size = 0
        self._end_stream = False
        self.sid = 0
        self.started_at = _NEVER

    def add_headers_frame(
        self, flags: int, sid: int, payload: bytes, now: float
    ) -> HeaderBlock | None:
        """Process a HEADERS frame. Return the complete block, or None if CONTINUATION frames must
        follow.

        Raises Http2ConnectionError for a malformed frame or a block above the limits, as does
        ``add_continuation_frame``.
        """
        block = frames.strip_padding(flags, payload)
        if flags & PRIORITY_FLAG:
            block = _strip_priority(sid, block)
        end_stream = flags & END_STREAM != 0
        # Checked before anything is stored. Otherwise, a peer that never sets END_HEADERS could
        # fill the memory with one block (CVE-2024-27316).
        self._check_limits(len(block), 0)
        if flags & END_HEADERS:
            return sid, block, end_stream
        assert not self.sid, (self.sid, sid)
        self._parts = [block]
        self._size = len(block)
        self._end_stream = end_stream
        self.sid = sid
        self.started_at = now
        return None

    def add_continuation_frame(self, flags: int, payload: bytes) -> HeaderBlock | None:
        """Process a CONTINUATION frame. Return the block once it is complete."""
        assert self.sid, "no headers to continue"
        self._check_limits(self._size + len(payload), len(self._parts))
        self._parts.append(payload)
        self._size += len(payload)
        if not flags & END_HEADERS:
            return None
        block = (self.sid, b"".join(self._parts), self._end_stream)
        self._parts = []
        self.sid = 0
        self.started_at = _NEVER
        return block

    def _check_limits(self, size: int, continuations: int) -> None:
        limits = self._limits
        if size > limits.max_header_block or continuations > limits.max_continuations:
            # ENHANCE_YOUR_CALM ends the whole connection. To reset only the stream, the block would
            # have to be decoded first, because it may change the HPACK table.
            raise Http2ConnectionError(ErrorCode.ENHANCE_YOUR_CALM, "header block too large")


def _strip_priority(sid: int, block: bytes) -> bytes:
    if len(block) < _PRIORITY_BYTES:
        raise Http2ConnectionError(
            ErrorCode.FRAME_SIZE_ERROR, "HEADERS frame too short for its priority"
        )
    if int.from_bytes(block[:4], "big") & 0x7FFFFFFF == sid:
        # This was a stream error in RFC 7540 section 5.3.1, and RFC 9113 has deprecated priorities.
        # Here it ends the connection, because the block is not decoded, and the HPACK table would
        # miss its changes.
        raise Http2ConnectionError(ErrorCode.PROTOCOL_ERROR, "a stream depends on itself")
    return block[_PRIORITY_BYTES:]
