"""Sorts any number of revisions.

A compaction of a large store deletes millions of revisions. It must delete them in order, because
otherwise it would rewrite each page of the database many times. But it finds them in a different
order. A million revisions would need 70 MB of memory, so larger amounts are kept in a temporary
file. The file has no name, and disappears when the process exits.

In the file, every revision has `REVISION_BYTES` bytes. If it has no tombstone mark, it ends with a
zero.
"""

from __future__ import annotations

import re
from bisect import bisect_left
from collections.abc import Iterable, Iterator
from heapq import merge
from itertools import islice, pairwise
from pathlib import Path
from typing import IO, Final, cast

from kvorum._common.types import RevKey
from kvorum._member.backend.derived_index_file import Throttle

REVISION_BYTES: Final = 18
MAX_IN_MEMORY_BYTES: Final = 1 << 23
"""How many bytes of revisions are kept in memory without a file."""
MERGE_BUFFER_BYTES: Final = 64 * REVISION_BYTES
"""How many bytes of each sorted run are in memory while the runs are merged."""
_CHUNK_REVISIONS: Final = 1000
"""How many revisions are merged between two pauses."""
_split_revisions: Final = re.compile(b".{%d}" % REVISION_BYTES, re.DOTALL).findall


class RevisionSorter:
    """A sorted collection of revisions. Add all revisions, then call `sort` once.

    After that, any number of readers can go through them, but only one at a time. If a file is
    needed, it is created in ``directory``, or by default in the directory for temporary files.
    """

    def __init__(self, directory: Path | None = None) -> None:
        self._directory = directory
        self._file = self._create_temp_file()
        self._run_ends: list[int] = []
        """The end offsets of the sorted runs in the file."""
        self._last_rev = b""

    def _create_temp_file(self) -> IO[bytes]:
        from tempfile import SpooledTemporaryFile  # slow to import and rarely needed

        directory = None if self._directory is None else str(self._directory)
        return SpooledTemporaryFile(MAX_IN_MEMORY_BYTES, dir=directory)

    def __del__(self) -> None:
        self._file.close()

    def add(self, revs: Iterable[RevKey]) -> None:
        """Add a few thousand revisions in any order. They are sorted together."""
        run = sorted([rev.ljust(REVISION_BYTES, b"\0") for rev in revs])
        if not run:
            return
        # If keys are overwritten in the order in which they were written, each run starts after the
        # previous one. The two then count as a single run, and need not be merged.
        if self._run_ends and run[0] >= self._last_rev:
            self._run_ends.pop()
        self._last_rev = run[-1]
        self._file.write(b"".join(run))
        self._run_ends.append(self._file.tell())

    @property
    def count(self) -> int:
        """The number of revisions."""
        return self._run_ends[-1] // REVISION_BYTES if self._run_ends else 0

    def sort(self, throttle: Throttle) -> None:
        """Sort all revisions. Call this in a thread."""
        if len(self._run_ends) < 2:
            return
        merged = merge(
            *[self._iter_sorted_run(start, end) for start, end in pairwise([0, *self._run_ends])]
        )
        output = self._create_temp_file()
        for chunk in throttle(_join_into_chunks(merged)):
            output.write(chunk)
        self._file.close()
        self._file = output

    def _iter_sorted_run(self, offset: int, end: int) -> Iterator[bytes]:
        while offset < end:
            data = self.read(offset, min(MERGE_BUFFER_BYTES, end - offset))
            offset += len(data)
            yield from _split_revisions(data)

    def read(self, offset: int, size: int) -> bytes:
        """Read ``size`` bytes at ``offset``."""
        self._file.seek(offset)
        return self._file.read(size)


class SortedRevisionReader:
    """Reads sorted revisions once, from start to end."""

    def __init__(self, revs: RevisionSorter) -> None:
        self._revs = revs
        self._offset = 0
        self._buffer: list[RevKey] = []

    def take(self, count: int) -> list[RevKey]:
        """Return the next ``count`` revisions, or fewer at the end."""
        revs: list[RevKey] = []
        while len(revs) < count and self.peek() is not None:
            taken = self._buffer[: count - len(revs)]
            del self._buffer[: len(taken)]
            revs += taken
        return revs

    def take_below(self, bound: bytes) -> list[RevKey]:
        """Return the next revisions below ``bound``, in ascending order."""
        revs: list[RevKey] = []
        while True:
            count = bisect_left(self._buffer, bound)
            revs += self._buffer[:count]
            del self._buffer[:count]
            if self._buffer or self.peek() is None:
                return revs

    def peek(self) -> RevKey | None:
        """Return the next revision without taking it, or None at the end."""
        if not self._buffer:
            data = self._revs.read(self._offset, _CHUNK_REVISIONS * REVISION_BYTES)
            self._offset += len(data)
            revs = [rev if rev[-1] else rev[:-1] for rev in _split_revisions(data)]
            self._buffer = cast(list[RevKey], revs)
        return self._buffer[0] if self._buffer else None


def _join_into_chunks(revs: Iterator[bytes]) -> Iterator[bytes]:
    while chunk := b"".join(islice(revs, _CHUNK_REVISIONS)):
        yield chunk
