"""The state of a periodic job, as its key stores it. No I/O."""

from __future__ import annotations

import json
from datetime import UTC, datetime, timedelta
from typing import Final, NamedTuple

from kvorum._common.stored_formats import EVERY
from kvorum.client.backoff import get_retry_delay
from kvorum.client.format_marker import LaterFormat

MAX_ATTEMPTS: Final = 3
"""After this many, a run is given up once the next one is due."""
_FIRST_DELAY_SECONDS: Final = 0.5
_MAX_ERROR_LENGTH: Final = 300


class Schedule(NamedTuple):
    """An attempt counts as a failure from before it starts, because a crash reports nothing."""

    last: datetime
    """When the last run that was finished or given up was due."""
    attempts: int = 0
    """Of the next run."""
    failures: int = 0
    """Since the last finished run."""
    retry_at: float = 0.0
    """In Unix time. 0 until somebody has noticed that the last attempt failed."""
    error: str = ""
    was_interrupted: bool = False
    """Whether one of the failures had no exception."""

    @classmethod
    def parse(cls, text: str) -> Schedule:
        """Raises InvalidRequest if the JSON after the first line has a later ``version``."""
        last, _, rest = text.partition("\n")
        fields = json.loads(rest or "{}")
        if fields.pop("version", 0) > EVERY.version:
            raise LaterFormat.of("the schedule of this leader job")
        return cls(datetime.fromisoformat(last).astimezone(UTC), **fields)

    def format(self) -> str:
        fields = self._asdict()
        last = fields.pop("last").isoformat()
        return f"{last}\n{json.dumps(fields)}" if self.failures else str(last)

    def start_attempt(self) -> Schedule:
        return self._replace(attempts=self.attempts + 1, failures=self.failures + 1, retry_at=0.0)

    def delay(self, now: datetime, period: timedelta, error: Exception | None = None) -> Schedule:
        """Return the state after the last attempt has failed, with an exception or without."""
        seconds = min(get_retry_delay(_FIRST_DELAY_SECONDS, self.failures), period.total_seconds())
        if error is None and not self.was_interrupted:
            seconds = 0  # deployments are normal
        retry_at, next_due = now + timedelta(seconds=seconds), self.last + 2 * period
        if self.attempts >= MAX_ATTEMPTS and now < next_due:
            retry_at = min(retry_at, next_due)
        return self._replace(
            retry_at=retry_at.timestamp(),
            error=self.error if error is None else repr(error)[:_MAX_ERROR_LENGTH],
            was_interrupted=self.was_interrupted or error is None,
        )
