"""Reads the records of consecutive segments, and verifies the checksum chain."""

from __future__ import annotations

import os
from collections.abc import Iterator
from pathlib import Path
from typing import BinaryIO, Final, NamedTuple

from google_crc32c import extend

from kvorum.member.wal.errors import CorruptLog, CRCMismatch, UnexpectedEOF
from kvorum.member.wal.record import (
    FRAME_HEAD,
    RecordType,
    long_checksum,
    looks_torn,
    own_length,
    parse_record,
)
from kvorum.member.wal.shapes import ENDLESS, ReadShapes

READ_BUFFER: Final = 1 << 20
"""The number of bytes to read from a segment at a time."""
_END: Final = bytes(FRAME_HEAD)
"""The length word after the last record. It is zero, like the rest of the preallocated file."""
_USUAL: Final = {
    b"\x08%c\x10" % kind: int(kind) for kind in RecordType if kind is not RecordType.CRC
}
"""Record types by the first three bytes of a record: the type field, and the tag of the checksum.

CRC records are not included, because they have no data, and set the chain's value instead of
continuing it.
"""

_shapes: Final = ReadShapes()


class SegmentSource(NamedTuple):
    """A segment that is open for reading, at its start.

    ``size`` is the size of the file in bytes.
    """

    path: Path
    file: BinaryIO
    size: int


class RecordEnd(NamedTuple):
    """The offset in a segment where a record ends, and the value of the checksum chain there."""

    offset: int
    crc: int


def open_source(path: Path, fd: int | None = None) -> SegmentSource:
    """Open a segment for reading.

    If ``fd`` is given, the segment is read through this descriptor. It stays open when the source's
    file is closed, because closing it would release the lock on the segment.
    """
    if fd is None:
        fd = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
        file = os.fdopen(fd, "rb", READ_BUFFER)
    else:
        os.lseek(fd, 0, os.SEEK_SET)
        file = os.fdopen(fd, "rb", READ_BUFFER, closefd=False)
    return SegmentSource(path, file, os.fstat(file.fileno()).st_size)


class Decoder:
    """Iterates over the records of a log, as pairs (type, data).

    It needs memory for the longest record, but never more than the size of the file. After each
    record, ``path`` and ``offset`` contain the position where the record ends, and ``crc`` contains
    the chain's value there. CRC records are checked, but not returned.

    Raises `UnexpectedEOF` for damage at the end that an interrupted write can cause, and
    `CorruptLog` for all other damage. In both cases, ``offset`` is the end of the last intact
    record.
    """

    def __init__(self, sources: list[SegmentSource]) -> None:
        assert sources, "no segment to read"
        self.source = sources[0]
        """The current segment."""
        self.offset = 0
        self.crc = 0
        self._sources = sources

    def __iter__(self) -> Iterator[tuple[int, bytes]]:
        for source in self._sources:
            if source is not self.source:
                # The checksum chain continues, but the offset restarts.
                self.source, self.offset = source, 0
            yield from self._segment(source, is_last=source is self._sources[-1])

    @property
    def path(self) -> Path:
        """The path of the current segment."""
        return self.source.path

    def go_on_at(self, place: RecordEnd) -> None:
        """Continue with the record at ``place`` in the current segment."""
        assert self.offset <= place.offset <= self.source.size, (self.offset, place, self.source)
        self.source.file.seek(place.offset)
        self.offset, self.crc = place

    def _segment(self, source: SegmentSource, *, is_last: bool) -> Iterator[tuple[int, bytes]]:
        """Iterate over the records of one segment.

        A member reads its whole log here at startup, so records are not parsed. Instead, the bytes
        before the data are compared with those of a valid record. If they differ, `_check_frame`
        parses the record.
        """
        read = source.file.read
        while (head := read(FRAME_HEAD)) and head != _END:
            if len(head) < FRAME_HEAD:
                raise UnexpectedEOF(
                    self.path, "the file ends inside a length word", offset=self.offset
                )
            length, total, start, middle = _shapes[head]
            left = source.size - self.offset - FRAME_HEAD
            # Check this before reading, because a damaged length could require any amount of
            # memory.
            if total > left or len(body := read(total)) < total:
                source.file.seek(self.offset + FRAME_HEAD)
                self._check_length_word(read(left), 0 if total == ENDLESS else length)
                why = f"a record has {length} bytes, but the file has only {left} more"
                raise UnexpectedEOF(self.path, why, offset=self.offset)
            # A record without data may end before ``start``, and mypyc does not support such a
            # slice.
            data = body[start : max(start, length)]
            crc = extend(self.crc, data)
            # The checksum, and everything between it and the data, in the encoding that etcd and
            # Kvorum use.
            stored = long_checksum(crc) + middle
            # One comparison checks the type, the checksum and the length of the data.
            kind = _USUAL.get(body[:3])
            if kind is not None and body[3:start] == stored:
                self.crc = crc
            else:
                kind, data = self._check_frame(body, length, is_last=is_last)
            self.offset += FRAME_HEAD + total
            if kind != RecordType.CRC:  # CRC records only affect the chain
                yield kind, data
        assert self.offset <= source.size, (self.offset, source.size)

    def _check_frame(self, body: bytes, length: int, *, is_last: bool) -> tuple[int, bytes]:
        """Parse a record that does not have the usual encoding, and return (type, data).

        Raises `CorruptLog`, or `UnexpectedEOF` if an interrupted write explains the damage. That is
        possible only in the last segment, because the others were synced before the next one was
        created.
        """
        try:
            return self._check_record(body[:length])
        except CorruptLog as error:
            self._check_length_word(body, length)
            if is_last and looks_torn(body, self.offset + FRAME_HEAD):
                why = f"a sector of the record was never written: {error.why}"
                raise UnexpectedEOF(self.path, why, offset=self.offset) from error
            raise

    def _check_length_word(self, body: bytes, length: int) -> None:
        """Raise CorruptLog if a record is intact, but its length word contains a different length.

        An interrupted write cannot cause this, because it leaves either the word or zeros in a
        sector. Therefore the data after this record was also written, and `repair` would delete it.
        """
        if own_length(body, self.crc) not in (0, length):
            raise CorruptLog(
                self.path, "the length word of a record is damaged", offset=self.offset
            )

    def _check_record(self, record: bytes) -> tuple[int, bytes]:
        """Parse a record and verify its checksum."""
        try:
            kind, crc, data = parse_record(record)
        except ValueError as error:
            raise CorruptLog(self.path, str(error), offset=self.offset) from error
        if kind == RecordType.CRC:
            self._adopt(crc)
        else:
            self._check(kind, crc, data)
        return kind, data

    def _adopt(self, crc: int) -> None:
        """Continue the chain from ``crc``, the value at the start of a segment.

        The previous segment must have ended with the same value. If none was read, older segments
        may have been purged, so any value is valid.
        """
        if self.crc not in (0, crc):
            why = f"starts at checksum {crc:08x}, but the previous segment ended at {self.crc:08x}"
            raise CRCMismatch(self.path, why, offset=self.offset)
        self.crc = crc

    def _check(self, kind: int, crc: int, data: bytes) -> None:
        """Continue the chain with ``data``, and compare it with the checksum in the record."""
        # The checksum also covers all data before this record, so this detects lost and misplaced
        # records.
        computed = extend(self.crc, data)
        if computed != crc:
            why = f"a record of type {kind} has checksum {crc:08x}, expected {computed:08x}"
            raise CRCMismatch(self.path, why, offset=self.offset)
        self.crc = computed
