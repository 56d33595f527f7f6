"""Locks, preallocates and purges the files of a log."""

from __future__ import annotations

import contextlib
import errno
import fcntl
import os
import struct
import sys
from pathlib import Path
from typing import Final

from kvorum._common.fsync import preallocate
from kvorum._common.log import get_logger
from kvorum._member.wal.errors import SegmentLockedError

PRIVATE_FILE_MODE: Final = 0o600
PRIVATE_DIRECTORY_MODE: Final = 0o700
_REWRITE_CHUNK_BYTES: Final = 1 << 20
"""The number of bytes that `rewrite_to_mark_dirty` reads and writes at a time."""

# struct flock on 64-bit Linux: type, whence, start, length (0 means to the end), pid.
_WRITE_LOCK: Final = struct.pack("hhqqi4x", fcntl.F_WRLCK, os.SEEK_SET, 0, 0, 0)
_OFD_SETLK: Final[int | None] = (
    getattr(fcntl, "F_OFD_SETLK", None) if sys.platform == "linux" else None
)

lg = get_logger()


def try_lock(fd: int) -> bool:
    """Lock the whole file.

    Return false if another process, or another open file in this one, holds the lock. On Linux, the
    lock belongs to the open file description, as in etcd, so Kvorum and etcd cannot use the same
    file at once. On other systems, this uses flock. Closing ``fd`` releases the lock.
    """
    if _OFD_SETLK is not None:
        try:
            fcntl.fcntl(fd, _OFD_SETLK, _WRITE_LOCK)
            return True
        except OSError as error:
            if error.errno in (errno.EAGAIN, errno.EACCES):
                return False
            # Kernels before Linux 3.15 do not support this kind of lock, and return EINVAL.
            if error.errno != errno.EINVAL:
                raise
    try:
        fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    return True


def open_locked(path: Path, flags: int) -> int:
    """Open and lock a file, and return its descriptor. Raises `SegmentLockedError` or OSError."""
    # O_CLOEXEC prevents child processes from inheriting the descriptor, which would keep the lock
    # after this process has exited.
    fd = os.open(path, flags | os.O_CLOEXEC, PRIVATE_FILE_MODE)
    try:
        if not try_lock(fd):
            raise SegmentLockedError(path, "locked by another process")
    except BaseException:
        os.close(fd)
        raise
    return fd


def open_preallocated(path: Path, size: int) -> int:
    """Open and lock a file of ``size`` zeros, with its disk space reserved.

    Returns the file descriptor. Raises `SegmentLockedError`, or OSError after deleting the file.
    """
    fd = open_locked(path, os.O_RDWR | os.O_CREAT)
    try:
        # A previous process may have written the header of a segment here without renaming the
        # file.
        os.ftruncate(fd, 0)
        preallocate(fd, size)
    except OSError:
        remove_quietly(path)
        os.close(fd)
        raise
    return fd


def zero_to_end(fd: int, offset: int) -> None:
    """Overwrite everything from ``offset`` on with zeros.

    The file keeps its size and disk space.
    """
    size = os.fstat(fd).st_size
    assert offset <= size, (offset, size)
    # Truncating and extending the file also produces zeros, and is faster than writing them.
    os.ftruncate(fd, offset)
    preallocate(fd, size)
    assert os.fstat(fd).st_size == size, (os.fstat(fd).st_size, size)


def rewrite_to_mark_dirty(fd: int, size: int) -> None:
    """Write the first ``size`` bytes again without changes, so that the next sync puts them on
    disk.

    A sync alone may not be enough. After a failed sync, Linux still returns the bytes to readers,
    but considers them written. The next sync then has nothing to do and succeeds, although the data
    is not on disk.
    """
    offset = 0
    while offset < size:
        data = os.pread(fd, min(_REWRITE_CHUNK_BYTES, size - offset), offset)
        assert data, (offset, size)  # if the file were too short, this would never end
        offset += os.pwrite(fd, data, offset)


def make_private_directory(path: Path) -> None:
    """Create a directory that only its owner can access, unless it exists."""
    path.mkdir(mode=PRIVATE_DIRECTORY_MODE, parents=True, exist_ok=True)


def purge_oldest_files(
    directory: Path, suffix: str, keep: int, limit: int | None = None
) -> list[Path]:
    """Delete the oldest files whose names end in ``suffix``, until ``keep`` are left or
    ``limit`` are deleted.

    Like etcd, this stops at the first locked file and keeps everything newer. Returns the deleted
    files.
    """
    assert keep >= 0, keep
    # The names start with the sequence number, or with the term and index, so the oldest come
    # first.
    names = sorted(entry for entry in os.listdir(directory) if entry.endswith(suffix))
    removed = []
    for name in names[: max(0, len(names) - keep)][:limit]:
        path = directory / name
        try:
            # The log holds locks on the segments that it would need after a restart.
            fd = open_locked(path, os.O_WRONLY)
        except FileNotFoundError:  # deleted since it was listed
            continue
        except SegmentLockedError:
            break
        try:
            # Delete the file while it is locked, so that nobody can open it as a log in between.
            path.unlink()
        finally:
            os.close(fd)
        lg.info("purged", path=str(path))
        removed.append(path)
    return removed


def remove_quietly(path: Path) -> None:
    """Delete a file and ignore errors.

    Use this to clean up after a failure, so that the original error is reported and not a
    consequence.
    """
    with contextlib.suppress(OSError):
        path.unlink()
