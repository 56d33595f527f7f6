"""Keep the temporary files of backups from taking the disk space that a running member needs."""

from __future__ import annotations

import shutil
from pathlib import Path
from typing import Final

from kvorum._common.gocompat.text_format import format_byte_size
from kvorum._operations.backup.errors import DiskSpaceError

HEADROOM_RATIO: Final = 0.25
"""The space that a file must leave free, relative to its size. The member has already allocated the
next file of its log. But the larger a backup is, the more the member writes until it is done."""
MAX_BACKLOG_BYTES: Final = 1 << 30
MAX_BACKLOG_RATIO: Final = 0.1
"""The size of the changes that may wait for their upload, relative to the free space. They can stay
for hours, while the log and the database grow."""


def check_free_space(directory: Path, size: int, written: int = 0) -> None:
    """Raise DiskSpaceError unless a file that has ``written`` bytes may grow by ``size``."""
    needed = size + int(HEADROOM_RATIO * (written + size))
    if shutil.disk_usage(directory).free < needed:
        total = format_byte_size(written + needed)
        raise DiskSpaceError(f"not enough disk space in {directory}: at least {total} must be free")


def get_backlog_limit(directory: Path) -> float:
    """Return how many bytes of changes may wait in a directory for their upload. Later changes are
    read from the database, unless they are compacted by then."""
    return min(MAX_BACKLOG_BYTES, MAX_BACKLOG_RATIO * shutil.disk_usage(directory).free)
