"""Makes file names survive a power failure. Syncing a file does not guarantee this."""

from __future__ import annotations

import os
from typing import Final

_IS_POSIX: Final = hasattr(os, "O_DIRECTORY")
"""False on Windows, where a client may save a backup. Windows cannot sync a directory, and only
syncs files that are open for writing."""


def fsync_directory(path: str | os.PathLike[str]) -> None:
    """Sync the names in a directory to disk: everything that was created, renamed or deleted in
    it."""
    if _IS_POSIX:
        _fsync(path, os.O_RDONLY | os.O_DIRECTORY)


def durable_rename(source: str | os.PathLike[str], target: str | os.PathLike[str]) -> None:
    """Rename a complete file, replacing any existing one, and sync it to disk.

    When this returns, the file survives a power failure. If there is one before that, either the
    old file or the complete new one exists.
    """
    # Without this, the name could reach the disk before the content, which would leave an empty
    # file.
    _fsync(source, os.O_RDONLY if _IS_POSIX else os.O_RDWR)
    os.replace(source, target)
    fsync_directory(os.path.dirname(target) or ".")


def _fsync(path: str | os.PathLike[str], flags: int) -> None:
    fd = os.open(path, flags)
    try:
        os.fsync(fd)
    finally:
        os.close(fd)
