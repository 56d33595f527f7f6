"""The files in ``member/authors``, which record who wrote each revision, and when.

The server appends to them once a second, and the sidecar reads them when it starts. They are not
synced: if something is lost, the authors and times of those revisions are merely unknown.

A file is named by its number. Each of its records is a length, a CRC-32 and an `AuthorRecord`,
marshaled and compressed.
"""

from __future__ import annotations

import marshal
import os
import zlib
from collections.abc import Iterator
from contextlib import suppress
from itertools import pairwise
from pathlib import Path
from struct import Struct
from typing import Any, Final, NamedTuple

from kvorum._member.ipc.sidecar_messages import RevisionAuthorBatch

DIRECTORY: Final = "authors"
SEGMENT_BYTES: Final = 1 << 20
"""The size at which a new file is started."""
MAX_TOTAL_BYTES: Final = 16 << 20
"""Enough for two days with a write per second, or four hours with a thousand."""
_HEADER: Final = Struct(">II")


class AuthorRecord(NamedTuple):
    """The fields of a `ServerActivityReport` that are about authors."""

    time: float
    revision: int
    writes: list[RevisionAuthorBatch]


class AuthorLogWriter:
    """Appends to the files of one member. Only one thread at a time may use it."""

    def __init__(self, member_dir: str) -> None:
        self._directory = Path(member_dir, DIRECTORY)
        self._path: Path | None = None

    def append(self, records: list[tuple[Any, ...]], compacted: int) -> None:
        """Append records, given as plain tuples. Files with no revision after ``compacted`` are
        deleted eventually. Raises OSError."""
        # An earlier run, or a failed write, may have left an incomplete record at a file's end.
        path, self._path = self._path or self._start_segment(compacted), None
        with open(os.open(path, os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o600), "ab") as file:
            for record in records:
                data = zlib.compress(marshal.dumps(record), 1)
                file.write(_HEADER.pack(len(data), zlib.crc32(data)) + data)
            is_full = file.tell() >= SEGMENT_BYTES
        self._path = None if is_full else path

    def _start_segment(self, compacted: int) -> Path:
        self._directory.mkdir(mode=0o700, exist_ok=True)
        paths = _list_segments(self._directory)
        total = sum(map(_get_disk_usage, paths))
        for path, following in pairwise(paths):
            first = next(_read_segment(following), None)
            if total <= MAX_TOTAL_BYTES and (first is None or first.revision > compacted):
                break
            total -= _get_disk_usage(path)
            path.unlink()
        return self._directory / f"{int(paths[-1].name) + 1 if paths else 0:08d}"


def read_author_log(member_dir: str) -> Iterator[AuthorRecord]:
    """Yield the intact records, oldest first."""
    with suppress(OSError):
        for path in _list_segments(Path(member_dir, DIRECTORY)):
            yield from _read_segment(path)


def _get_disk_usage(path: Path) -> int:
    return max(path.stat().st_size, 4096)  # each start adds a file, however small


def _list_segments(directory: Path) -> list[Path]:
    return sorted(directory.glob("[0-9]" * 8))


def _read_segment(path: Path) -> Iterator[AuthorRecord]:
    with suppress(OSError, zlib.error), path.open("rb") as file:
        while len(header := file.read(_HEADER.size)) == _HEADER.size:
            size, crc = _HEADER.unpack(header)
            data = file.read(min(size, MAX_TOTAL_BYTES))
            if zlib.crc32(data) != crc:
                return
            time, revision, writes = marshal.loads(zlib.decompress(data))
            yield AuthorRecord(time, revision, [RevisionAuthorBatch(*row) for row in writes])
