"""Lets workers wait for work in turns, so that what a job costs does not depend on their number.

Each has a key on its lease, ``REVISION-LEASE``. Only the first watches for work. The others watch
those ahead of them, and look for work now and then, in case those are frozen.
"""

from __future__ import annotations

from typing import Final, NamedTuple

from kvorum.client import CommitResult, Lease
from kvorum.client.txn_ops import Scan

POLL_SECONDS: Final = 0.4
"""The worker behind the first looks this often. The next one looks half as often, and so on."""
_SHARED_DIGITS: Final = 8
"""A line only has the keys whose revisions start with the same digits, and so no keys of nested
names or of a lock. When those digits change, two lines exist for a while, which is harmless."""


class Place(NamedTuple):
    """Where a worker stood at a revision."""

    revision: int
    workers: int = 0
    position: int = 0
    """How many of those are ahead of this one."""
    watch_from: str = ""
    """The first key of the workers that it watches."""


class WaitingLine:
    """Each worker watches this many of those ahead. With two, a frozen one causes no delay, but
    each turn wakes one more worker."""

    def __init__(self, prefix: str, watched: int) -> None:
        self._prefix, self._watched = prefix, watched

    def make_key(self, revision: int, lease: Lease) -> str:
        """Return a worker's key. With a recent revision, it is at the end of the line."""
        return f"{self._prefix}{revision:016x}-{lease.id:x}"

    def scan(self, own: str) -> tuple[Scan, Scan]:
        """Return the last operations of a transaction for `locate`."""
        line = own[: len(self._prefix) + _SHARED_DIGITS]
        workers = Scan("", 1, start=line, end=f"{line}~")
        return workers, Scan("", self._watched, start=line, end=own, reverse=True)

    def locate(self, result: CommitResult, own: str) -> Place:
        workers, position = result.counts[-2:]
        ahead = sorted(key for key in result.found if self._prefix < key < own)
        return Place(result.revision, workers, position, min(ahead[-self._watched :], default=""))
