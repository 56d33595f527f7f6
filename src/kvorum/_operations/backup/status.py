"""What the tasks that take backups share: their errors, and the operations that are due."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Final

from kvorum._common.log import get_logger
from kvorum._common.supervision import log_failure
from kvorum._operations.backup.errors import BackupError

# The operations that run when they are due or requested, by their names in error reports.
FULL_BACKUP: Final = "full backup"
TEST: Final = "test"
SURVEY: Final = "listing"

lg = get_logger()


def log_event(text: str, is_warning: bool) -> None:
    (lg.warn if is_warning else lg.info)(text)


class BackupStatus:
    """Times are in seconds since 1970, or 0 for never. ``on_event`` is called with each message for
    users, and with whether it is a warning."""

    def __init__(self, on_event: Callable[[str, bool], None]) -> None:
        self.on_event = on_event
        self.complete_until = 0.0
        """Everything written before this time is in the archive."""
        self.last_verified_at = 0.0
        self.errors: dict[str, str] = {}
        """Why the last attempt of each operation failed. Failed operations are retried."""
        self.corruption = ""
        """Why the newest backup cannot be restored; empty if it can."""
        self.fork = ""
        """Why a restore would not return this cluster's writes; empty if it would."""
        self.requested = set[str]()
        """The operations to run even if they are not due."""
        self.wakeups = {name: asyncio.Event() for name in (FULL_BACKUP, TEST, SURVEY)}

    def request(self, operation: str) -> None:
        self.requested.add(operation)
        self.wakeups[operation].set()

    async def run_and_record_error(
        self, operation: str, work: Callable[[], Awaitable[None]]
    ) -> bool:
        """Run an operation that may fail, and return whether it succeeded."""
        try:
            await work()
        except Exception as error:
            if not isinstance(error, BackupError | OSError):
                log_failure(error, what=operation)
            reason = str(error) or repr(error)
            # The operation is retried every few seconds, so log each cause only once.
            if self.errors.get(operation) != reason:
                lg.warn(
                    "a backup operation has failed and will be retried",
                    what=operation,
                    error=reason,
                )
            self.errors[operation] = reason
            return False
        self.errors.pop(operation, None)
        return True

    def report_unrestorable(self, reason: str) -> None:
        if not self.corruption:
            self.on_event(
                f"The newest backup cannot be restored: {reason}. A new full backup follows.", True
            )
            self.request(FULL_BACKUP)
        self.corruption = reason
