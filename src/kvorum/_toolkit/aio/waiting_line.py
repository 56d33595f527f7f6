"""Lets workers wait for work in turns, so that what a job costs does not depend on their number.

Each has a key on its lease, ``REVISION-LEASE``. Only the first watches for work. The others watch
those ahead of them, and look for work now and then, in case those are frozen.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Final, NamedTuple, TypeVar

from kvorum._toolkit.aio.call_context import RecipeCallContext
from kvorum.client import CommitResult, Compacted, Lease
from kvorum.client.txn_ops import Scan

T = TypeVar("T")

POLL_SECONDS: Final = 0.4
"""The worker behind the first looks this often. The next one looks half as often, and so on."""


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
        return Scan(self._prefix, 1), Scan(self._prefix, self._watched, end=own, reverse=True)

    def locate(self, result: CommitResult, own: str) -> Place:
        workers, position = result.counts[-2:]
        ahead = sorted(key for key in result.found if self._prefix < key < own)
        return Place(result.revision, workers, position, min(ahead[-self._watched :], default=""))

    async def wait(
        self,
        context: RecipeCallContext,
        own: str,
        place: Place,
        wait_for_work: Callable[[], Awaitable[None]],
        poll: Callable[[], Awaitable[T]],
    ) -> T | None:
        """Wait until there may be work, or this worker may have advanced. The first worker calls
        ``wait_for_work``. The others call ``poll``, and return its first true result."""

        async def wait_once() -> T | None:
            if not place.position:
                await wait_for_work()
                return None
            async with context.db.watch(
                start=place.watch_from, end=own, after=place.revision
            ) as changes:
                while not await context.poll_event(changes, place.position * POLL_SECONDS):
                    context.check_deadline()
                    if polled := await poll():
                        return polled
            return None

        context.check_deadline()
        with suppress(Compacted):
            return await context.retry_while_unavailable(wait_once)
        return None
