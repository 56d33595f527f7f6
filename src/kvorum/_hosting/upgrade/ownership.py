"""Keeps the owner and the mode of files. A service could not open what root has converted."""

from __future__ import annotations

import os
import stat
from collections.abc import Iterable
from pathlib import Path


def copy_owner_and_mode(original: Path, converted: Path) -> None:
    """Raises OSError."""
    found = original.stat()
    if os.geteuid() == 0:
        os.chown(converted, found.st_uid, found.st_gid, follow_symlinks=False)
    converted.chmod(stat.S_IMODE(found.st_mode))


def give_to_owner_of(directory: Path, paths: Iterable[Path]) -> None:
    """Give files that root has created to the owner of a directory. Raises OSError."""
    owner = directory.stat()
    for path in paths:
        if os.geteuid() == 0 == path.lstat().st_uid != owner.st_uid:
            os.chown(path, owner.st_uid, owner.st_gid, follow_symlinks=False)
