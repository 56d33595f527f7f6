"""Makes files and their names survive a power failure. Syncing a file does not sync its name.

Use these functions instead of ``os.fsync``, which on macOS leaves the data in the drive's cache.
"""

from __future__ import annotations

import errno
import os
import sys
from typing import Final

_IS_POSIX: Final = hasattr(os, "O_DIRECTORY")
"""False on Windows, where a client may save a backup. Windows cannot sync a directory, and only
syncs files that are open for writing."""


def sync_file(fd: int) -> None:
    """Sync an open file or directory to disk, with all of its metadata. Raises OSError."""
    if sys.platform == "darwin":
        import fcntl

        try:
            fcntl.fcntl(fd, fcntl.F_FULLFSYNC)
            return
        except OSError as error:
            # Some file systems, such as network shares, only support fsync. After any other error,
            # fsync could succeed although the data is lost.
            if error.errno not in (errno.ENOTSUP, errno.ENOTTY, errno.EINVAL):
                raise
    os.fsync(fd)


def sync_data(fd: int) -> None:
    """Sync a file's data, and the metadata needed to read it, to disk. Raises OSError."""
    if sys.platform == "linux":
        os.fdatasync(fd)
    else:
        sync_file(fd)


def fsync_directory(path: str | os.PathLike[str]) -> None:
    """Sync the names in a directory to disk: everything that was created, renamed or deleted in
    it."""
    if _IS_POSIX:
        _fsync_path(path, os.O_RDONLY | os.O_DIRECTORY)


def durable_rename(source: str | os.PathLike[str], target: str | os.PathLike[str]) -> None:
    """Rename a complete file, replacing any existing one, and sync it to disk.

    When this returns, the file survives a power failure. If there is one before that, either the
    old file or the complete new one exists.
    """
    # Without this, the name could reach the disk before the content, which would leave an empty
    # file.
    _fsync_path(source, os.O_RDONLY if _IS_POSIX else os.O_RDWR)
    os.replace(source, target)
    fsync_directory(os.path.dirname(target) or ".")


def preallocate(fd: int, size: int) -> None:
    """Extend the file to ``size`` bytes with zeros, and reserve the disk space. Raises OSError.

    A full disk is therefore detected when the file is created, not when it is written. Also, a
    sync does not have to update the length of the file every time. Existing content is kept.
    """
    if size == 0:  # posix_fallocate refuses this
        return
    if hasattr(os, "posix_fallocate"):
        try:
            os.posix_fallocate(fd, 0, size)
        except OSError as error:  # a file system or a sandbox may lack the call
            if error.errno not in (errno.EOPNOTSUPP, errno.ENOSYS, errno.EINVAL, errno.EPERM):
                raise
    if os.fstat(fd).st_size < size:
        os.ftruncate(fd, size)


def _fsync_path(path: str | os.PathLike[str], flags: int) -> None:
    fd = os.open(path, flags)
    try:
        sync_file(fd)
    finally:
        os.close(fd)
