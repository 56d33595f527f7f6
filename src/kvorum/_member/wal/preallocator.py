"""Prepares the file for the next segment, so that a cut does not wait for disk space.

Segments are reserved, but not filled with zeros, so the first sync of each block also writes the
file system's metadata. Zeros would make a put of 3 KB about a fifth faster on ext4 with a journal.
But small puts would gain nothing, and large ones would write about 45% more to the disk.
"""

from __future__ import annotations

import os
from pathlib import Path

from kvorum._common.log import get_logger
from kvorum._common.supervision import keep_running, start_thread
from kvorum._member.wal.fileutil import open_preallocated, remove_quietly

lg = get_logger()


class Preallocator:
    """Keeps one file of ``size`` bytes ready, which it creates in a separate thread.

    The files alternate between the names ``0.tmp`` and ``1.tmp``, because the next file is created
    while the previous one still has its temporary name. ``last_error`` is the error of the last
    attempt in the thread, or None.
    """

    def __init__(self, directory: Path, size: int) -> None:
        self._directory = directory
        self._size = size
        self._count = 0
        self._next_file: tuple[Path, int] | None = None
        self.last_error: Exception | None = None
        # The first cut should not have to wait either.
        self._start_thread()

    def take_file(self) -> tuple[Path, int]:
        """Return the file as (path, locked descriptor). The caller must rename and close it.

        If the thread could not create the file, this tries again, because disk space may be
        available now. Raises OSError or `SegmentLockedError` if that also fails.
        """
        # Usually the thread finished long ago, because filling a segment takes longer than creating
        # one.
        self._thread.join()
        if self._next_file is None:
            self.last_error = None
            self._next_file = self._create_file()
        file, self._next_file = self._next_file, None
        self._count += 1
        self._start_thread()
        return file

    def close(self) -> None:
        """Delete the prepared file, because it is no longer needed."""
        self._thread.join()
        if self._next_file is not None:
            path, fd = self._next_file
            remove_quietly(path)
            os.close(fd)
            self._next_file = None

    def _start_thread(self) -> None:
        assert self._next_file is None, self._next_file  # otherwise, its descriptor would be lost
        self._thread = start_thread(
            "wal-preallocate", self._preallocate_in_thread, on_failure=keep_running
        )

    def _preallocate_in_thread(self) -> None:
        """Create the file in the thread. `take_file` retries if this fails."""
        try:
            self._next_file = self._create_file()
        except Exception as error:
            self.last_error = error
            message = "failed to preallocate space when creating a new WAL"
            lg.error(message, size=self._size, error=str(error))

    def _create_file(self) -> tuple[Path, int]:
        """Create a locked file of zeros, with its disk space reserved."""
        path = self._directory / f"{self._count % 2}.tmp"
        return path, open_preallocated(path, self._size)
