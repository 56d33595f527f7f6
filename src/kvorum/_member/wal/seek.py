"""Finds the last position in a segment from which the log after a snapshot can be read.

At startup, a member needs only the entries after a snapshot, but their segment may start with 64 MB
of older ones. To skip these, only their length words are read.

The result is nevertheless reliable. The next entry after that position is one that the snapshot
includes. Everything that is needed must therefore come later: an entry replaces all earlier ones
with the same or a higher index, and the record of a snapshot follows all entries that the snapshot
includes.
"""

from __future__ import annotations

from bisect import bisect_right
from typing import Final

from kvorum._common.types import Index
from kvorum._member.raft import codec
from kvorum._member.wal.decoder import READ_BUFFER_BYTES, Decoder, ReadableSegment, RecordBoundary
from kvorum._member.wal.errors import WALError
from kvorum._member.wal.record import (
    FRAME_HEADER_SIZE,
    RecordType,
    decode_length_word,
    parse_record,
)

MIN_SPACING_BYTES: Final = 1 << 14
"""The minimum distance between two candidate positions, in bytes."""
_TYPE_OFFSET: Final = FRAME_HEADER_SIZE + 1
"""The offset of a record's type in its frame."""
_NO_ENTRY: Final = 1 << 64
"""Represents the index of the next entry if there is none."""


def find_replay_start(source: ReadableSegment, index: Index) -> RecordBoundary | None:
    """Return a position in a segment that is followed by a hard state, and then by an entry whose
    index is at most ``index``.

    This is usually the last such position. Returns None if there is none, or if the segment is
    corrupt. In both cases, the whole segment must be read and checked.
    """
    try:
        offsets = _sample_offsets_before_hard_states(source)
        # Indexes can decrease where a leader has replaced entries. The result is still correct in
        # this case, although it may not be the last possible position.
        position = bisect_right(
            offsets, int(index), key=lambda offset: _read_next_entry_index(source, offset)
        )
        return _find_record_end(source, offsets[position - 1]) if position else None
    except (ValueError, WALError, OSError):
        return None


def _sample_offsets_before_hard_states(source: ReadableSegment) -> list[int]:
    """Return the offsets of some of the records that precede a hard state."""
    offsets: list[int] = []
    block = b""
    block_start = 0  # the offset of the block in the file
    previous_offset = offset = 0
    state_type = int(RecordType.STATE)
    next_sample = MIN_SPACING_BYTES
    while True:
        pos = offset - block_start
        if pos + _TYPE_OFFSET >= len(block):
            source.file.seek(offset)
            block = source.file.read(READ_BUFFER_BYTES)
            block_start, pos = offset, 0
            if len(block) <= _TYPE_OFFSET:
                return offsets
        # There may be half a million records, and calling `decode_length_word` would take three
        # times as long.
        length = block[pos] | block[pos + 1] << 8 | block[pos + 2] << 16 | block[pos + 3] << 24
        if length == 0:
            return offsets
        if previous_offset >= next_sample and block[pos + _TYPE_OFFSET] == state_type:
            offsets.append(previous_offset)
            next_sample = previous_offset + MIN_SPACING_BYTES
        previous_offset = offset
        offset += FRAME_HEADER_SIZE + (length + 7 & ~7)


def _find_record_end(source: ReadableSegment, offset: int) -> RecordBoundary:
    """Return the end of the record at ``offset``. Raises ValueError if there is no record."""
    source.file.seek(offset)
    length, padding = decode_length_word(
        int.from_bytes(source.file.read(FRAME_HEADER_SIZE), "little")
    )
    end = offset + FRAME_HEADER_SIZE + length + padding
    if end > source.size:  # check this before allocating memory
        raise ValueError("not a record")
    _, crc, _ = parse_record(source.file.read(length))
    return RecordBoundary(end, crc)


def _read_next_entry_index(source: ReadableSegment, offset: int) -> int:
    """Return the index of the next entry after the record at ``offset``.

    Raises ValueError or `WALError` if it finds corruption.
    """
    decoder = Decoder([source])
    decoder.seek(_find_record_end(source, offset))
    for kind, data in decoder:
        if kind == RecordType.ENTRY:
            return codec.decode_entry(data).index
    return _NO_ENTRY
