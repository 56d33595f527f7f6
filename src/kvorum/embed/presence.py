"""Notices when the files of a running member are deleted.

Linux keeps a deleted file usable for as long as it is open. The member would continue to
acknowledge writes, and all of them would be gone at its next start.
"""

from __future__ import annotations

import os
from typing import Final

from kvorum.common.config import ServerConfig
from kvorum.common.config.paths import absolute
from kvorum.member.backend import FILE_NAME, Backend

INTERVAL: Final = 1.0
"""Seconds between two checks."""


class Presence:
    """Remembers the directories of a member that has opened its files. Raises OSError.

    Defragmentation, snapshots and repairs rename a new database over the old one, so its path
    always exists. Only a start replaces the directories themselves.
    """

    def __init__(self, config: ServerConfig, backend: Backend) -> None:
        self._backend = backend
        self._database = absolute(os.path.join(config.snap_dir, FILE_NAME))
        self._log = absolute(config.wal_path)
        self._seen = {path: os.stat(path) for path in (os.path.dirname(self._database), self._log)}

    def loss(self) -> FileNotFoundError | None:
        """Return the error with which the member must stop; None if its files still exist."""
        try:
            missing = self._missing()
        except (FileNotFoundError, NotADirectoryError) as error:
            missing = error.filename
        except OSError:  # for example, too many open files, which says nothing about these
            return None
        if not missing:
            return None
        return FileNotFoundError(
            f"{missing} was deleted or moved while the member was running, so the next start would"
            " not find its data"
        )

    def _missing(self) -> str:
        for path, before in self._seen.items():
            now = os.stat(path)
            if not os.path.samestat(now, before):
                return path
            # Unlike `stat`, listing a directory may have to wait for the disk, so do it rarely.
            is_changed_log = path == self._log and now.st_mtime_ns != before.st_mtime_ns
            if is_changed_log and not any(name.endswith(".wal") for name in os.listdir(path)):
                return f"the log in {path}"
            self._seen[path] = now
        return self._database if self._backend.was_replaced(self._database) else ""
