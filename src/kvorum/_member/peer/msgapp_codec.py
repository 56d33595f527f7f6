"""The encoding of the ``msgapp`` stream, version 2: a MsgApp that continues the previous one is
sent without the data that the receiver already knows.

Both sides remember the term and the last index of the previous append, which are initially 0. All
numbers have 8 bytes (big endian). A frame is one of these:

- ``00``: a link heartbeat, nothing else;
- ``01``, entry count k, k times (size, Entry), commit index: an append that begins right after that
  index, in the same term. k may be 0; the append then only brings the commit index;
- ``02``, size, raftpb.Message: any other append.

For example, entry 1 of term 1 is sent with ``02``, then entries 2 and 3 of term 1 with ``01``. If
the follower needs entry 3 again, or if term 2 starts, the next append is sent with ``02``.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from kvorum._common.types import Index, MemberID, Term
from kvorum._member.peer.frame_decoder import (
    MAX_MESSAGE_BYTES,
    UINT64,
    FrameDecoder,
    check_frame_size,
)
from kvorum._member.raft import codec
from kvorum._member.raft.errors import DecodeError
from kvorum._member.raft.types import NO_INDEX, NO_TERM, Entry, Message, MsgType

LINK_HEARTBEAT: Final = b"\x00"
_SHORT_FRAME_TYPE: Final = b"\x01"
_FULL_FRAME_TYPE: Final = b"\x02"

_HEADER_BYTES: Final = 9
"""The size of a frame's type and the number after it."""
_UINT64_BYTES: Final = 8
_ZERO_COUNT: Final = bytes(8)

MAX_ENTRIES: Final = 1 << 20
"""Maximum number of entries in an append. No member sends this many: etcd's appends have up to 1
MiB, or a single entry, and each entry has at least 4 bytes."""


class EncodedEntriesCache:
    """Caches encoded runs of entries until `clear`, because a leader sends the same run to all
    followers.

    The key consists of the identity (``id``) of the first and the last entry, and the length of the
    run. This is sufficient, because runs are parts of one log, and entries never change once they
    are sent. The entries are kept with the bytes, so that Python cannot reuse their identity for
    new objects.
    """

    __slots__ = ("_cache",)

    def __init__(self) -> None:
        self._cache: dict[tuple[int, int, int], tuple[bytes, Sequence[Entry]]] = {}

    def encode(self, entries: Sequence[Entry]) -> bytes:
        key = (id(entries[0]), id(entries[-1]), len(entries))
        cached = self._cache.get(key)
        if cached is None:
            cached = self._cache[key] = (_encode_entries(entries), entries)
        return cached[0]

    def clear(self) -> None:
        self._cache.clear()


def _encode_entries(entries: Sequence[Entry]) -> bytes:
    parts = []
    pack = UINT64.pack
    encode = codec.encode_entry
    for entry in entries:
        data = encode(entry)
        parts.append(pack(len(data)))
        parts.append(data)
    return b"".join(parts)


class MsgAppEncoder:
    """Encodes one ``msgapp`` stream. ``entry_cache`` is shared by the streams to all members."""

    def __init__(self, entry_cache: EncodedEntriesCache) -> None:
        self._entry_cache = entry_cache
        self._term = NO_TERM
        self._index = NO_INDEX
        """Term and last index of the previous append. The decoder on the other side has the same
        values."""

    def encode(self, m: Message, out: list[bytes]) -> int:
        """Append the frame of a MsgApp to ``out``, and return its size in bytes."""
        assert m.type is MsgType.APP, f"{m.type} on the msgapp stream"
        # A short frame does not contain its first index, because the receiver counts the entries.
        count = len(m.entries)
        last = m.entries[-1].index if count else m.index
        assert last == m.index + count, (last, m.index, count)
        # Only an append of the same term can be short, because a short frame does not contain a
        # term, and the receiver uses the previous one.
        if m.index == self._index and m.log_term == self._term == m.term:
            return self._encode_short_frame(m, out)
        return self._encode_full_frame(m, out)

    def _encode_short_frame(self, m: Message, out: list[bytes]) -> int:
        count = len(m.entries)
        if not count:
            out += (_SHORT_FRAME_TYPE, _ZERO_COUNT, UINT64.pack(m.commit))
            return _HEADER_BYTES + _UINT64_BYTES
        encoded = self._entry_cache.encode(m.entries)
        out += (_SHORT_FRAME_TYPE, UINT64.pack(count), encoded, UINT64.pack(m.commit))
        self._index = Index(self._index + count)
        return _HEADER_BYTES + _UINT64_BYTES + len(encoded)

    def _encode_full_frame(self, m: Message, out: list[bytes]) -> int:
        data = codec.encode_message(m)
        out += (_FULL_FRAME_TYPE, UINT64.pack(len(data)), data)
        self._term = m.term
        self._index = m.entries[-1].index if m.entries else m.index
        return _HEADER_BYTES + len(data)


class MsgAppDecoder(FrameDecoder):
    """Decodes the ``msgapp`` stream from the member ``sender`` to this member, whose id is
    ``local_id``."""

    def __init__(
        self, local_id: MemberID, sender: MemberID, limit: int = MAX_MESSAGE_BYTES
    ) -> None:
        super().__init__(limit)
        self._local_id = local_id
        self._sender = sender
        self._term = NO_TERM
        self._index = NO_INDEX
        self._entries: list[Entry] | None = None
        """The entries of a short append (``01``) that were read so far, or None between two
        frames."""
        self._remaining_entries = 0
        """How many entries of this append have not been read yet."""
        self._remaining_bytes = 0
        """The maximum total size of the remaining entries, in bytes."""

    def _decode_messages(self, buf: bytes, messages: list[Message]) -> int:
        pos, size = 0, len(buf)
        while True:
            if self._entries is not None:
                pos, complete = self._read_entries(buf, pos, messages)
                if not complete:
                    return pos
            elif pos == size:
                self._needed_bytes = 1
                return pos
            elif buf[pos] == 0:
                pos += 1
            elif size - pos < _HEADER_BYTES:
                # Reject invalid data by its first byte, because no more may ever arrive.
                self._check_frame_type(buf[pos])
                self._needed_bytes = _HEADER_BYTES
                return pos
            else:
                start = pos
                pos = self._read_frame(buf, pos, messages)
                if pos == start:
                    return pos

    def _read_frame(self, buf: bytes, pos: int, messages: list[Message]) -> int:
        """Read the frame at ``pos``, or only the start of a short append (``01``). Return the
        position after it, or ``pos`` if the frame is incomplete."""
        self._check_frame_type(buf[pos])
        number: int = UINT64.unpack_from(buf, pos + 1)[0]
        if buf[pos] == 1:
            if number > MAX_ENTRIES:
                raise DecodeError(f"an append has {number} entries, but the limit is {MAX_ENTRIES}")
            self._entries = []
            self._remaining_entries = number
            self._remaining_bytes = self._limit
            return pos + _HEADER_BYTES
        end = pos + _HEADER_BYTES + check_frame_size(number, self._limit)
        if end > len(buf):
            self._needed_bytes = end - pos
            return pos
        messages.append(
            self._finish_full_frame(codec.decode_message(buf, pos + _HEADER_BYTES, end))
        )
        return end

    @staticmethod
    def _check_frame_type(frame_type: int) -> None:
        if frame_type not in (1, 2):
            raise DecodeError(f"unknown frame type {frame_type} on the msgapp stream")

    def _finish_full_frame(self, m: Message) -> Message:
        # As in etcd, any other message ends the stream.
        if m.type is not MsgType.APP:
            raise DecodeError(f"unexpected {m.type} on the msgapp stream")
        self._term = m.term
        self._index = m.entries[-1].index if m.entries else m.index
        return m

    def _read_entries(self, buf: bytes, pos: int, messages: list[Message]) -> tuple[int, bool]:
        """Continue a short append. Return the new position, and whether the append is complete."""
        entries = self._entries
        assert entries is not None
        size = len(buf)
        unpack = UINT64.unpack_from
        while self._remaining_entries:
            if size - pos < _UINT64_BYTES:
                self._needed_bytes = _UINT64_BYTES
                return pos, False
            length = check_frame_size(unpack(buf, pos)[0], self._remaining_bytes)
            start = pos + _UINT64_BYTES
            end = start + length
            if end > size:
                self._needed_bytes = end - pos
                return pos, False
            entries.append(codec.decode_entry(buf, start, end))
            self._remaining_bytes -= length
            self._remaining_entries -= 1
            pos = end
        if size - pos < _UINT64_BYTES:
            self._needed_bytes = _UINT64_BYTES
            return pos, False
        messages.append(self._finish_short_frame(entries, unpack(buf, pos)[0]))
        return pos + _UINT64_BYTES, True

    def _finish_short_frame(self, entries: list[Entry], commit: int) -> Message:
        self._entries = None
        term, index = self._term, self._index
        self._index = Index(index + len(entries))
        return Message(
            MsgType.APP,
            self._local_id,
            self._sender,
            Term(term),
            log_term=Term(term),
            index=index,
            entries=entries,
            commit=Index(commit),
        )
