"""Reads the records of consecutive segments, and verifies the checksum chain."""

from __future__ import annotations

import os
from collections.abc import Iterator
from pathlib import Path
from typing import BinaryIO, Final, NamedTuple

from google_crc32c import extend

from kvorum._common.disk_errors import describe_read_error
from kvorum._member.wal.errors import CorruptLogError, CRCMismatchError, UnexpectedEOFError
from kvorum._member.wal.record import (
    FRAME_HEADER_SIZE,
    RecordType,
    decode_length_word,
    infer_record_length,
    is_torn_write,
    parse_record,
)

READ_BUFFER_BYTES: Final = 1 << 20
"""The number of bytes to read from a segment at a time."""
_END_MARKER: Final = bytes(FRAME_HEADER_SIZE)
"""The length word after the last record. It is zero, like the rest of the preallocated file."""


class ReadableSegment(NamedTuple):
    """A segment that is open for reading, at its start.

    ``size`` is the size of the file in bytes.
    """

    path: Path
    file: BinaryIO
    size: int


class RecordBoundary(NamedTuple):
    """The offset in a segment where a record ends, and the value of the checksum chain there."""

    offset: int
    crc: int


def open_segment_for_reading(path: Path, fd: int | None = None) -> ReadableSegment:
    """Open a segment for reading.

    If ``fd`` is given, the segment is read through this descriptor. It stays open when the source's
    file is closed, because closing it would release the lock on the segment.
    """
    if fd is None:
        fd = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
        file = os.fdopen(fd, "rb", READ_BUFFER_BYTES)
    else:
        os.lseek(fd, 0, os.SEEK_SET)
        file = os.fdopen(fd, "rb", READ_BUFFER_BYTES, closefd=False)
    return ReadableSegment(path, file, os.fstat(file.fileno()).st_size)


class Decoder:
    """Iterates over the records of a log, as pairs (type, data).

    It needs memory for the longest record, but never more than the size of the file. After each
    record, ``path`` and ``offset`` contain the position where the record ends, and ``crc`` contains
    the chain's value there. CRC records are checked, but not returned.

    Raises `UnexpectedEOFError` for corruption at the end that an interrupted write can cause, and
    `CorruptLogError` for all other corruption. In both cases, ``offset`` is the end of the last
    intact record.
    """

    def __init__(self, sources: list[ReadableSegment]) -> None:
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
            try:
                yield from self._iter_segment_records(source, is_last=source is self._sources[-1])
            except OSError as error:
                reason = describe_read_error(error)
                raise CorruptLogError(self.path, reason, offset=self.offset) from error

    @property
    def path(self) -> Path:
        """The path of the current segment."""
        return self.source.path

    def seek(self, boundary: RecordBoundary) -> None:
        """Continue with the record at ``boundary`` in the current segment."""
        assert self.offset <= boundary.offset <= self.source.size, (
            self.offset,
            boundary,
            self.source,
        )
        self.source.file.seek(boundary.offset)
        self.offset, self.crc = boundary

    def _iter_segment_records(
        self, source: ReadableSegment, *, is_last: bool
    ) -> Iterator[tuple[int, bytes]]:
        """Iterate over the records of one segment."""
        read = source.file.read
        while (header := read(FRAME_HEADER_SIZE)) and header != _END_MARKER:
            if len(header) < FRAME_HEADER_SIZE:
                raise UnexpectedEOFError(
                    self.path, "the file ends inside a length word", offset=self.offset
                )
            length, padding = decode_length_word(int.from_bytes(header, "little"))
            padded_length = length + padding
            # Frames end at multiples of 8. Any other length means that the word is corrupt.
            is_aligned = padding == -length % 8
            remaining = source.size - self.offset - FRAME_HEADER_SIZE
            # Check this before reading, because a corrupt length could require any amount of
            # memory.
            body = read(padded_length) if is_aligned and padded_length <= remaining else None
            if body is None or len(body) < padded_length:
                source.file.seek(self.offset + FRAME_HEADER_SIZE)
                self._check_length_word(read(remaining), length if is_aligned else 0)
                reason = f"a record has {length} bytes, but the file has only {remaining} more"
                raise UnexpectedEOFError(self.path, reason, offset=self.offset)
            kind, data = self._parse_and_verify_frame(body, length, is_last=is_last)
            self.offset += FRAME_HEADER_SIZE + padded_length
            if kind != RecordType.CRC:  # CRC records only affect the chain
                yield kind, data
        assert self.offset <= source.size, (self.offset, source.size)

    def _parse_and_verify_frame(
        self, body: bytes, length: int, *, is_last: bool
    ) -> tuple[int, bytes]:
        """Parse a record, and return (type, data).

        Raises `CorruptLogError`, or `UnexpectedEOFError` if an interrupted write explains the
        corruption. That is possible only in the last segment, because the others were synced before
        the next one was created.
        """
        try:
            return self._parse_and_verify_record(body[:length])
        except CorruptLogError as error:
            self._check_length_word(body, length)
            if is_last and is_torn_write(body, self.offset + FRAME_HEADER_SIZE):
                reason = f"a sector of the record was never written: {error.reason}"
                raise UnexpectedEOFError(self.path, reason, offset=self.offset) from error
            raise

    def _check_length_word(self, body: bytes, length: int) -> None:
        """Raise CorruptLogError if a record is intact, but its length word contains a different
        length.

        An interrupted write cannot cause this, because it leaves either the word or zeros in a
        sector. Therefore the data after this record was also written, and `repair` would delete it.
        """
        if infer_record_length(body, self.crc) not in (0, length):
            raise CorruptLogError(
                self.path, "the length word of a record is damaged", offset=self.offset
            )

    def _parse_and_verify_record(self, record: bytes) -> tuple[int, bytes]:
        """Parse a record and verify its checksum."""
        try:
            kind, crc, data = parse_record(record)
        except ValueError as error:
            raise CorruptLogError(self.path, str(error), offset=self.offset) from error
        if kind == RecordType.CRC:
            self._resume_crc_chain(crc)
        else:
            self._verify_crc(kind, crc, data)
        return kind, data

    def _resume_crc_chain(self, crc: int) -> None:
        """Continue the chain from ``crc``, the value at the start of a segment.

        The previous segment must have ended with the same value. If none was read, older segments
        may have been purged, so any value is valid.
        """
        if self.crc not in (0, crc):
            reason = (
                f"starts at checksum {crc:08x}, but the previous segment ended at {self.crc:08x}"
            )
            raise CRCMismatchError(self.path, reason, offset=self.offset)
        self.crc = crc

    def _verify_crc(self, kind: int, crc: int, data: bytes) -> None:
        """Continue the chain with ``data``, and compare it with the checksum in the record."""
        # The checksum also covers all data before this record, so this detects lost and misplaced
        # records.
        computed = extend(self.crc, data)
        if computed != crc:
            reason = f"a record of type {kind} has checksum {crc:08x}, expected {computed:08x}"
            raise CRCMismatchError(self.path, reason, offset=self.offset)
        self.crc = computed
