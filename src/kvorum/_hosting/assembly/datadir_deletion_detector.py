"""Detects when the files of a running member are deleted.

Linux keeps a deleted file usable for as long as it is open. The member would continue to
acknowledge writes, and all of them would be gone at its next start.
"""

from __future__ import annotations

import os
from typing import Final

from kvorum._member.backend import DB_FILE_NAME, Backend
from kvorum._member.config import ServerConfig
from kvorum._member.config.absolute_paths import make_path_absolute

CHECK_INTERVAL_SECONDS: Final = 1.0
"""Seconds between two checks."""


class DataDirLossDetector:
    """Remembers the directories of a member that has opened its files. Raises OSError.

    Defragmentation, snapshots and repairs rename a new database over the old one, so its path
    always exists. Only a start replaces the directories themselves.
    """

    def __init__(self, config: ServerConfig, backend: Backend) -> None:
        self._backend = backend
        self._db_path = make_path_absolute(os.path.join(config.snap_dir, DB_FILE_NAME))
        self._wal_dir = make_path_absolute(config.wal_path)
        self._last_stats = {
            path: os.stat(path) for path in (os.path.dirname(self._db_path), self._wal_dir)
        }

    def detect_data_loss(self) -> FileNotFoundError | None:
        """Return the error with which the member must stop; None if its files still exist."""
        try:
            missing = self._find_missing_path()
        except (FileNotFoundError, NotADirectoryError) as error:
            missing = error.filename
        except OSError:  # such as too many open files, which does not mean data loss
            return None
        if not missing:
            return None
        return FileNotFoundError(
            f"{missing} was deleted or moved while the member was running, so the next start would"
            " not find its data"
        )

    def _find_missing_path(self) -> str:
        for path, previous in self._last_stats.items():
            current = os.stat(path)
            if not os.path.samestat(current, previous):
                return path
            # Unlike `stat`, listing a directory may have to wait for the disk, so do it rarely.
            is_wal_changed = path == self._wal_dir and current.st_mtime_ns != previous.st_mtime_ns
            if is_wal_changed and not any(name.endswith(".wal") for name in os.listdir(path)):
                return f"the log in {path}"
            self._last_stats[path] = current
        return self._db_path if self._backend.was_file_replaced(self._db_path) else ""
