"""How locks, mirrors and recipes wait after a conflict, and while no server responds."""

from __future__ import annotations

import logging
from time import monotonic
from typing import Final

from kvorum._common.backoff import Backoff
from kvorum.client.errors import Error, QuotaExceeded, Unavailable, convert_error

log: Final = logging.getLogger("kvorum.client")

_MIN_BACKOFF_SECONDS: Final = 0.05
_MAX_BACKOFF_SECONDS: Final = 1.0
"""Seconds between two attempts."""
MAX_RETRY_DELAY_SECONDS: Final = 3600


def get_retry_delay(first: float, failures: int) -> float:
    """Return the seconds that work waits after this many failures. They double, up to an hour."""
    return min(first * (1 << min(failures - 1, 32)), MAX_RETRY_DELAY_SECONDS)


def make_conflict_backoff() -> Backoff:
    """Return the delays after conflicts with other clients: random, from 0 to at most 0.2 s."""
    return Backoff(0.0005, 0.1, jitter=1.0)


class OutageBackoff:
    """Computes the delay between attempts, and logs when an outage starts and ends. ``description``
    names the waiter in the log. ``deadline`` is when to give up (monotonic clock); None waits
    indefinitely."""

    def __init__(self, description: str, deadline: float | None = None) -> None:
        self._description = description
        self._deadline = deadline
        self._backoff = Backoff(_MIN_BACKOFF_SECONDS, _MAX_BACKOFF_SECONDS)

    def next_delay(self, error: Error) -> float:
        """Return the seconds until the next attempt. Raises Unavailable if the time is up."""
        remaining = _MAX_BACKOFF_SECONDS if self._deadline is None else self._deadline - monotonic()
        if remaining <= 0:
            raise convert_error(error, Unavailable) from None
        if not self._backoff.failures:
            what = "space" if isinstance(error, QuotaExceeded) else "a server"
            log.warning("%s is waiting for %s: %s", self._description, what, error)
        return min(self._backoff.next_delay(), remaining)

    def reset(self) -> None:
        """Record that a server has responded."""
        if self._backoff.failures:
            log.warning("%s has reached a server again", self._description)
        self._backoff.reset()
