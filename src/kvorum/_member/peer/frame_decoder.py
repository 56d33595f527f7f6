"""The common part of the decoders for both streams. It collects bytes until a message is
complete."""

from __future__ import annotations

from abc import ABC, abstractmethod
from struct import Struct
from typing import Final

from kvorum._member.raft.errors import DecodeError
from kvorum._member.raft.types import Message

MAX_MESSAGE_BYTES: Final = 512 * 1024 * 1024
"""Maximum size of a message from a peer, as in etcd."""

UINT64: Final = Struct(">Q")


class FrameDecoder(ABC):
    """Accepts chunks of any size, and decodes them only once ``_needed_bytes`` have arrived. So a
    large message in many small chunks is joined once, and not copied again for each chunk.
    ``limit`` is the maximum size of a message."""

    def __init__(self, limit: int = MAX_MESSAGE_BYTES) -> None:
        self._limit = limit
        self._chunks: list[bytes] = []
        """Bytes that are not yet part of a complete message."""
        self._buffered_bytes = 0
        """The total length of ``_chunks``. Between two calls of `feed`, it is less than
        ``_needed_bytes``."""
        self._needed_bytes = 1
        """How many bytes are needed to decode anything more."""

    def feed(self, data: bytes) -> list[Message]:
        """Process a chunk of the stream. Return the messages that it completes, without link
        heartbeats.

        Raises DecodeError for invalid data. The decoder cannot be used afterwards.
        """
        self._buffered_bytes += len(data)
        if self._chunks:
            self._chunks.append(data)
            if self._buffered_bytes < self._needed_bytes:
                return []
            data = b"".join(self._chunks)
            self._chunks.clear()
        elif self._buffered_bytes < self._needed_bytes:
            self._chunks.append(data)
            return []
        messages: list[Message] = []
        pos = self._decode_messages(data, messages)
        assert 0 <= pos <= len(data), (pos, len(data))
        self._buffered_bytes = len(data) - pos
        assert self._buffered_bytes < self._needed_bytes, (self._buffered_bytes, self._needed_bytes)
        if self._buffered_bytes:
            self._chunks.append(data[pos:])
        return messages

    @abstractmethod
    def _decode_messages(self, buf: bytes, messages: list[Message]) -> int:
        """Append the complete messages in ``buf`` to ``messages``, set ``_needed_bytes``, and
        return how much of ``buf`` was decoded. The rest is passed again once enough bytes have
        arrived."""


def check_frame_size(size: int, limit: int) -> int:
    """Return the size that a frame announces, in bytes. Raises DecodeError if it exceeds ``limit``,
    so that no memory is allocated for a bogus size."""
    if size > limit:
        raise DecodeError(f"a frame announces {size} bytes, but the limit is {limit}")
    return size
