"""Backup errors."""

from __future__ import annotations

from collections.abc import Sequence

from kvorum._common.redact import redact_text
from kvorum._operations.backup.object_names import BackupObject


class BackupError(Exception):
    """Raised when a backup cannot be created, found or read. The message is meant for users, and
    may contain the archive's URL."""

    def __init__(self, message: str) -> None:
        super().__init__(redact_text(message))


class ArchiveAccessError(BackupError):
    """Raised when the archive does not respond, or refuses a request."""


class DiskSpaceError(BackupError):
    """Raised when this machine cannot hold a temporary file."""


class InconclusiveTestError(BackupError):
    """Raised when a backup cannot be compared with the cluster at the moment."""


class NoMatchingBackupError(BackupError):
    """Raised when no backup contains the requested revision or time. ``alternative`` is a nearby
    revision that can be restored, if one is known."""

    def __init__(self, reason: str, *, alternative: int = 0) -> None:
        super().__init__(f"{reason}. Try --at {alternative}" if alternative else reason)
        self.has_alternative = bool(alternative)

    def with_advice(self, advice: str) -> NoMatchingBackupError:
        """Return this error with more sentences, if ``advice`` has any."""
        error = NoMatchingBackupError(f"{self}. {advice}" if advice else str(self))
        error.has_alternative = self.has_alternative
        return error


class EmptyArchiveError(NoMatchingBackupError):
    """Raised when an archive has no backups at all."""


class VerificationError(BackupError):
    """Raised when verification finds that these objects cannot be used for a restore."""

    def __init__(self, message: str, backups: Sequence[BackupObject]) -> None:
        super().__init__(message)
        self.backups = backups


class CorruptBackupError(BackupError):
    """Raised when an object is missing, or does not match the digest in its name."""

    def __init__(self, backup: BackupObject, reason: str) -> None:
        super().__init__(f"{backup.display_name} is damaged: {reason}")
        self.backup = backup
