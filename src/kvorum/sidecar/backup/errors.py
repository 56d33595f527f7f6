"""Errors of backups."""

from __future__ import annotations

from collections.abc import Sequence

from kvorum.common.masking import without_secrets
from kvorum.sidecar.backup.names import Backup


class BackupError(Exception):
    """Raised when a backup cannot be created, found or read. The message is meant for people, and
    may contain the archive's URL."""

    def __init__(self, text: str) -> None:
        super().__init__(without_secrets(text))


class ArchiveError(BackupError):
    """Raised when the archive does not respond, or refuses a request."""


class NotCovered(BackupError):
    """Raised when no backup contains the requested revision or time."""


class FailedTest(BackupError):
    """Raised when a test finds that these objects cannot be used for a restore."""

    def __init__(self, text: str, backups: Sequence[Backup]) -> None:
        super().__init__(text)
        self.backups = backups


class DamagedBackup(BackupError):
    """Raised when an object is missing, or does not match the checksums in its name."""

    def __init__(self, backup: Backup, why: str) -> None:
        super().__init__(f"{backup.label} is damaged: {why}")
        self.backup = backup
