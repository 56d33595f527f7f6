"""The files with changes that wait for their upload.

Because of them, the cluster never waits for the archive, and changes are not lost if they are
compacted before the upload. They have a size limit, and survive a restart.
"""

from __future__ import annotations

import asyncio
import json
from collections import deque
from collections.abc import Collection
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple

from kvorum._common.fsync import durable_rename
from kvorum._common.thread_pool import run_in_thread_to_completion
from kvorum._operations.backup.disk_space import get_backlog_limit
from kvorum._operations.backup.increment_codec import ChangeBatch, write_increment
from kvorum._operations.backup.lineage import Setting
from kvorum._operations.backup.object_names import BackupObject, parse_object_name
from kvorum._operations.backup.origin import save_json

TIMESTAMP_SLACK_SECONDS: Final = 2.0
"""Maximum seconds between the moment up to which changes are complete and the time in their
name."""
_KEYS_FILE: Final = "public-keys.json"
_RECIPIENT_FILE: Final = "recipient.json"


class PendingUpload(NamedTuple):
    """Together with the files before it, this one contains everything that was written before
    ``complete_until``, which is 0 if more changes were already waiting."""

    backup: BackupObject
    complete_until: float


class Spool:
    """``queue`` has the waiting files, the oldest first, and ``size`` their bytes. All methods
    raise OSError."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.queue: deque[PendingUpload] = deque()
        self.size = 0
        self.has_shrunk = asyncio.Event()

    def recover(self) -> None:
        """Find the files of an earlier run, and delete its temporary ones. This blocks."""
        self.directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        backups = []
        for path in self.directory.iterdir():
            if backup := parse_object_name(path.name.replace("+", "/")):
                backups.append(backup)
            elif path.is_file() and path.name not in (_KEYS_FILE, _RECIPIENT_FILE):
                path.unlink()
        backups.sort(key=lambda backup: backup.sequence)
        self.queue = deque(PendingUpload(b, b.time - TIMESTAMP_SLACK_SECONDS) for b in backups)
        self.size = sum(backup.size for backup in backups)

    def remember_keys(self, keys: Collection[str]) -> list[str]:
        """Add to the public keys that the cluster has used, and return them all in order. Nothing
        in the archive can prove that an earlier key was the cluster's. This blocks."""
        path, known = self.directory / _KEYS_FILE, list[str]()
        with suppress(FileNotFoundError, ValueError):
            known = json.loads(path.read_bytes())
        if added := sorted(set(keys).difference(known)):
            self.directory.mkdir(mode=0o700, exist_ok=True)
            save_json(path, known + added)
        return known + added

    def remember_recipient(self, setting: Setting) -> Setting:
        """Return the latest recipient that this member has seen, including this one. A new archive
        does not show that the backups in the previous one were encrypted. This blocks."""
        path, known = self.directory / _RECIPIENT_FILE, Setting()
        with suppress(FileNotFoundError, TypeError, ValueError):
            number, value = json.loads(path.read_bytes())
            known = Setting(int(number), str(value))
        if setting.number <= known.number:
            return known
        self.directory.mkdir(mode=0o700, exist_ok=True)
        save_json(path, setting)
        return setting

    def is_full(self) -> bool:
        return self.size > get_backlog_limit(self.directory)

    def get_path(self, backup: BackupObject) -> Path:
        return self.directory / backup.name.replace("/", "+")

    async def add(self, backup: BackupObject, batch: ChangeBatch, until: float) -> BackupObject:
        """Write changes to a file. Return the backup with its name and size."""
        backup = await run_in_thread_to_completion(self._write, backup, batch)
        self.queue.append(PendingUpload(backup, until))
        self.size += backup.size
        return backup

    def _write(self, backup: BackupObject, batch: ChangeBatch) -> BackupObject:
        temporary = self.directory / "changes"
        write_increment(temporary, backup.cluster, batch)
        backup = backup._replace(size=temporary.stat().st_size).with_new_name()
        durable_rename(temporary, self.get_path(backup))
        return backup

    def remove_oldest(self) -> None:
        self.get_path(self.queue[0].backup).unlink(missing_ok=True)
        self.size -= self.queue.popleft().backup.size
        self.has_shrunk.set()
