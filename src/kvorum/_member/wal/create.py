"""Creates a new log. If this is interrupted, there is either a complete log or none."""

from __future__ import annotations

import os
from contextlib import suppress
from pathlib import Path

from kvorum._common.fsync import fsync_directory, sync_file
from kvorum._member.wal import segment_names
from kvorum._member.wal.errors import LogExistsError, WALWriteError
from kvorum._member.wal.fileutil import make_private_directory, open_preallocated, remove_quietly
from kvorum._member.wal.segment_names import SegmentName


def create_first_segment(directory: Path, header: bytes, segment_size: int) -> int:
    """Create the first segment of a new log, and the log's directory if necessary.

    The file has ``segment_size`` bytes and starts with ``header``. Other files in the directory are
    kept, such as ``lost+found`` if the directory is a mount point.

    The segment is synced before it gets its final name, but the name itself is not synced. Returns
    the locked file descriptor. Raises `LogExistsError`, `SegmentLockedError`, `WALWriteError` or
    OSError. If a ``.tmp`` file remains after an error, the next attempt reuses it.
    """
    if segment_names.wal_exists(directory):
        raise LogExistsError(directory, "the directory already contains a log")
    make_private_directory(directory)
    path = directory / "0.tmp"
    # The lock prevents another member from starting in the same directory.
    fd = open_preallocated(path, segment_size)
    try:
        if os.pwrite(fd, header, 0) != len(header):
            raise WALWriteError(path, "only part of the data was written", offset=0)
        # Sync the file before it gets its final name. Otherwise, a power failure could leave a log
        # without its header.
        sync_file(fd)
        # Only a file name that ends in .wal makes this a log, so every log has a complete header.
        os.rename(path, directory / str(SegmentName(0, 0)))
    except Exception:
        remove_quietly(path)
        os.close(fd)
        raise
    return fd


def fsync_directory_and_parent(directory: Path) -> None:
    """Sync the names of a new log's segment and directory to disk. Raises OSError."""
    fsync_directory(directory)
    with suppress(PermissionError):  # the parent may be unreadable, for example above a mount point
        fsync_directory(directory.parent)
