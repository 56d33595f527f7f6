"""How locks, mirrors and recipes wait while no server responds."""

from __future__ import annotations

import logging
from time import monotonic
from typing import Final

from kvorum.client.errors import Error, Unavailable

log: Final = logging.getLogger("kvorum.client")

_FIRST_PAUSE: Final = 0.05
_LONGEST_PAUSE: Final = 1.0
"""Seconds between two attempts."""


class Outage:
    """Decides how long ``what`` pauses between attempts, and logs when an outage starts and ends.
    ``until`` is the time on the monotonic clock at which to give up; None waits indefinitely."""

    def __init__(self, what: str, until: float | None = None) -> None:
        self._what = what
        self._until = until
        self._pause = 0.0

    def pause(self, error: Error) -> float:
        """Return the seconds until the next attempt. Raises Unavailable if the time is up."""
        left = _LONGEST_PAUSE if self._until is None else self._until - monotonic()
        if left <= 0:
            raise recast(error, Unavailable) from None
        if not self._pause:
            log.warning("%s is waiting for a server: %s", self._what, error)
        self._pause = min(self._pause * 2 or _FIRST_PAUSE, _LONGEST_PAUSE)
        return min(self._pause, left)

    def end(self) -> None:
        """Note that a server has responded."""
        if self._pause:
            log.warning("%s has reached a server again", self._what)
        self._pause = 0.0


def recast(error: Error, kind: type[Error]) -> Error:
    """Return the same failure as another exception, because it means something else to the caller
    than it did for a single request."""
    other = kind(error.message, error.code)
    other.endpoint = error.endpoint
    return other
