"""The errors of the backend. Clients never receive them directly."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from kvorum._common.errors import FatalCorruptionError

WRONG_CHECKSUM_REASON: Final = "a row has a wrong checksum"


class BackendError(Exception):
    """The base class of all backend errors."""


class DatabaseOpenError(BackendError):
    """Raised when the database file cannot be opened.

    The message contains the path and the reason.
    """


class DatabaseLockedError(DatabaseOpenError):
    """Raised when another process has the database file open. The caller can retry later."""


class DatabaseFormatError(DatabaseOpenError):
    """Raised when the file is from an earlier or a later release. It must not be repaired."""


class CorruptDatabaseError(DatabaseOpenError, FatalCorruptionError):
    """Raised when the file is corrupt or is not a database."""


class BadPageError(CorruptDatabaseError):
    """Raised when a page cannot be read, or the pages do not add up. A process that has the file
    open cannot check this without the risk of crashing."""


class UnreadablePageError(BadPageError):
    """Raised when the disk fails a read. Nothing wrong was read, and the next read may succeed."""


class CorruptRecordError(BackendError):
    """Raised when the records of some ``revisions`` have wrong checksums.

    This must never become an `EtcdError` while an entry is applied: the other members do not see
    the corruption, so the entry would have a different result here.
    """

    def __init__(self, revisions: Sequence[bytes]) -> None:
        main = int.from_bytes(revisions[0][:8], "big")
        suffix = f" and {len(revisions) - 1} more are" if len(revisions) > 1 else " is"
        super().__init__(f"the record of revision {main}{suffix} damaged")
        self.revisions = revisions


class CommitError(BackendError):
    """Raised when a commit failed or was refused.

    No further commits are possible, and the member must stop.
    """


class CommitCorruptionError(CommitError, CorruptDatabaseError):
    """Raised when a commit failed because the database is corrupt."""


class DefragError(BackendError):
    """Raised when a defragmentation failed or was canceled. The database has not changed."""


class CorruptIndexFileError(BackendError, FatalCorruptionError):
    """Raised when the index file is corrupt. The file has been deleted, and the member must stop.
    The next start rebuilds the file.

    ``is_harmless`` is true if a checksum detected the corruption, so that no wrong row can have
    been used. Other symptoms, such as rows out of order, may indicate a stale page.
    """

    def __init__(self, message: str, reason: str) -> None:
        super().__init__(f"{message}: {reason}")
        self.is_harmless = reason == WRONG_CHECKSUM_REASON


class ViewClosedError(BackendError):
    """Raised when a read view ends too early, because the backend was closed or had to grow."""
