"""gRPC messages in the DATA frames of a stream.

Each message has a prefix of five bytes: one that is 1 if the message is compressed, and four with
its length.
"""

from __future__ import annotations

import zlib
from typing import Final

from kvorum._common.status_codes import Code
from kvorum._wire.http2.core.grpc_headers import RpcError

PREFIX_SIZE: Final = 5
_GZIP_WBITS: Final = 16 + zlib.MAX_WBITS  # zlib's value for a gzip header and trailer
_MAX_GZIP_MEMBERS: Final = 16
"""Maximum number of members in a gzip stream. Clients only write one. Continuing with the next
member copies all bytes after it, so 100,000 empty members took 9 s."""
_MAX_UNJOINED_PARTS: Final = 64
"""Number of received pieces to join at a time. Each piece uses about 40 bytes of memory in addition
to its data, which ``buffered_bytes`` does not count. Otherwise, a message in frames of one byte
would use forty times its size."""


def encode_message_prefix(size: int) -> bytes:
    """Return the prefix of an uncompressed message of this size."""
    return b"\0" + size.to_bytes(4, "big")


def frame_message(message: bytes) -> bytes:
    """Return the message with its prefix, uncompressed."""
    return encode_message_prefix(len(message)) + message


class GrpcMessageDecoder:
    """Splits the received bytes of a stream into messages. ``buffered_bytes`` is the number of
    bytes that ``next_message`` has not returned yet.

    ``limit`` is the maximum size of a message in bytes, compressed or not. ``gzip`` is set if the
    headers have announced compressed messages (grpc-encoding).
    """

    def __init__(self, limit: int, gzip: bool) -> None:
        self.buffered_bytes = 0
        self._parts: list[bytes] = []  # joined only when a message is complete
        self._unjoined_parts = 0  # number of parts added since the last join
        self._offset = 0  # start of the next message in the first part
        # Size of the next message with its prefix, as far as known.
        self._needed_bytes = PREFIX_SIZE
        self._limit = limit
        self._gzip = gzip

    @property
    def memory_bytes(self) -> int:
        """The bytes that are held, or that will be once the next message is complete."""
        return max(self.buffered_bytes, self._needed_bytes)

    def feed(self, data: bytes) -> None:
        if data:
            self._parts.append(data)
            self.buffered_bytes += len(data)
            self._unjoined_parts += 1
            if self._unjoined_parts > _MAX_UNJOINED_PARTS:
                # Join only the newest pieces. Otherwise, a long message in small pieces would be
                # copied repeatedly.
                self._parts[-_MAX_UNJOINED_PARTS:] = [b"".join(self._parts[-_MAX_UNJOINED_PARTS:])]
                self._unjoined_parts = 1

    def discard(self) -> None:
        """Free the bytes that are held. No further message is returned, because later bytes may be
        from the middle of one."""
        self._parts.clear()
        self._offset = self._unjoined_parts = 0
        self._needed_bytes = 1 << 60

    def next_message(self) -> bytes | None:
        """Return the next complete message, or None if there is none yet.

        Raises RpcError with the same status as grpc-go: RESOURCE_EXHAUSTED for a message above the
        limit, and INTERNAL for one that cannot be decompressed.
        """
        if not self._has_complete_message():
            self._drop_consumed_bytes()
            return None
        message = self._peek_payload()
        flag = self._parts[0][self._offset]
        if flag:
            message = self._decompress(flag, message)
        self._offset += self._needed_bytes
        self.buffered_bytes -= self._needed_bytes
        self._needed_bytes = PREFIX_SIZE
        if not self.buffered_bytes:
            self._parts.clear()
            self._offset = self._unjoined_parts = 0
        return message

    def is_next_larger_than(self, max_bytes: int) -> bool:
        """Whether the next message is complete, and has more than ``max_bytes`` before or after
        decompression. No more than that is decompressed. Raises RpcError like ``next_message``."""
        if max_bytes >= self._limit or not self._has_complete_message():
            return False
        if self._needed_bytes - PREFIX_SIZE > max_bytes:
            return True
        if self._parts[0][self._offset]:
            try:
                gunzip(self._peek_payload(), max_bytes)
            except RpcError as error:  # ``next_message`` reports malformed data
                return error.code == Code.RESOURCE_EXHAUSTED
        return False

    def _has_complete_message(self) -> bool:
        """Whether the next message has arrived. If so, it is in the first part."""
        if self.buffered_bytes < self._needed_bytes:
            return False
        data = self._join_parts()
        size = int.from_bytes(data[self._offset + 1 : self._offset + PREFIX_SIZE], "big")
        # Rejected by its length alone, before the peer has sent the rest.
        if size > self._limit:
            raise RpcError(
                Code.RESOURCE_EXHAUSTED,
                f"grpc: received message larger than max ({size} vs. {self._limit})",
            )
        self._needed_bytes = PREFIX_SIZE + size
        return self.buffered_bytes >= self._needed_bytes

    def _peek_payload(self) -> bytes:
        return self._parts[0][self._offset + PREFIX_SIZE : self._offset + self._needed_bytes]

    def _join_parts(self) -> bytes:
        parts = self._parts
        if len(parts) > 1:
            self._drop_consumed_bytes()
            parts[:] = [b"".join(parts)]
            self._unjoined_parts = 1
        return parts[0]

    def _drop_consumed_bytes(self) -> None:
        """Free the memory of messages that ``next_message`` has returned."""
        if self._offset:
            self._parts[0] = self._parts[0][self._offset :]
            self._offset = 0

    def _decompress(self, flag: int, message: bytes) -> bytes:
        if flag != 1:
            raise RpcError(Code.INTERNAL, f"grpc: received unexpected payload format {flag}")
        if not self._gzip:
            raise RpcError(
                Code.INTERNAL, "grpc: compressed flag set with identity or empty encoding"
            )
        return gunzip(message, self._limit)


def gunzip(compressed: bytes, limit: int) -> bytes:
    """Decompress a message. At most ``limit + 1`` bytes of the content are held in memory.

    Raises RpcError like ``GrpcMessageDecoder.next_message``.
    """
    out = b""
    for _ in range(_MAX_GZIP_MEMBERS):
        decompressor = zlib.decompressobj(_GZIP_WBITS)
        try:
            # One byte above the limit shows that the message is too large. A few KB can decompress
            # to gigabytes.
            out += decompressor.decompress(compressed, limit + 1 - len(out))
        except zlib.error as error:
            raise RpcError(
                Code.INTERNAL, f"grpc: failed to read decompressed data: {error}"
            ) from None
        if len(out) > limit:
            raise RpcError(
                Code.RESOURCE_EXHAUSTED,
                f"grpc: received message after decompression larger than max {limit}",
            )
        if not decompressor.eof:
            raise RpcError(Code.INTERNAL, "grpc: failed to read decompressed data: unexpected EOF")
        # A gzip stream may have several members (RFC 1952 section 2.2).
        compressed = decompressor.unused_data
        if not compressed:
            return out
    raise RpcError(Code.INTERNAL, "grpc: failed to read decompressed data: too many gzip members")
