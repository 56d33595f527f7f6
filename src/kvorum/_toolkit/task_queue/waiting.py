"""How a consumer waits in a queue's line.

The first in line watches the queue. The others watch the one ahead of them, and while there are
messages, they check now and then that those ahead are not frozen. An empty queue is never polled.
"""

from __future__ import annotations

import asyncio
from collections.abc import Coroutine
from contextlib import suppress
from functools import partial
from typing import Any, Final, NamedTuple, TypeVar

from kvorum._toolkit.layouts.task_queues import QUEUES, list_waiting_prefixes
from kvorum._toolkit.task_queue.lookout import Lookout
from kvorum._toolkit.task_queue.session import Session
from kvorum._toolkit.waiting_line import POLL_SECONDS, Place
from kvorum.client import CommitResult, Entry
from kvorum.client.errors import Compacted
from kvorum.client.txn_ops import Scan

T = TypeVar("T")

MAX_CLAIMS: Final = 16
"""Messages per transaction."""
_OVERDUE_SECONDS: Final = 0.05
"""How long the first message of a queue may stay there, while a consumer is ready for it."""
_QUIET_SECONDS: Final = 2.0
"""After this long without a message, a queue is left to the `Lookout`."""


class View(NamedTuple):
    """A consumer's key and place in a queue's line, and the first tickets."""

    own: str
    place: Place
    tickets: list[Entry]
    is_overdue: bool = False
    """Whether those ahead seem to be frozen."""

    def list_own_tickets(self) -> list[Entry]:
        """Each consumer that is ahead may be about to claim a batch."""
        start = 0 if self.is_overdue else self.place.position * MAX_CLAIMS
        return self.tickets[start : start + MAX_CLAIMS]


def scan_queue(queue: str, limit: int) -> list[Scan]:
    return [Scan(prefix, limit) for prefix in list_waiting_prefixes(queue)]


def list_tickets(result: CommitResult) -> list[Entry]:
    """Return what `scan_queue` has found, in the order of priority and age."""
    tickets = (entry for key, entry in result.found.items() if key.startswith(QUEUES))
    return sorted(tickets, key=lambda entry: entry.key.rpartition("/")[2])


class Waiter:
    def __init__(self, session: Session, lookout: Lookout, queue: str) -> None:
        self._session, self._lookout, self._queue = session, lookout, queue
        self._db = session.context.db

    async def wait(self, view: View) -> View | None:
        """Return a view with tickets to claim, or None if the consumer must look again."""
        may_sleep = self._lookout.is_running and not view.tickets
        try:
            async with asyncio.timeout(_QUIET_SECONDS if may_sleep else None):
                attempt = partial(self._wait_in_line, view)
                return await self._session.context.retry_while_unavailable(attempt)
        except TimeoutError:
            await self._lookout.wait_for_message(self._queue, view.place.revision)
        except Compacted:
            pass
        return None

    async def _wait_in_line(self, view: View) -> View | None:
        if view.place.position:
            return await _race(self._wait_to_advance(view), self._wait_until_overdue(view))
        # Claiming the ticket from the watch saves a request.
        return view._replace(tickets=[await self._wait_for_ticket(view.place.revision)])

    async def _wait_for_ticket(self, after: int) -> Entry:
        whole, split = prefixes = list_waiting_prefixes(self._queue)
        # Queues with similar names lie between the two prefixes.
        async with self._db.watch(start=split, end=f"{whole}~", after=after) as changes:
            while True:
                change = await anext(changes)
                if change.entry is not None and change.key.startswith(prefixes):
                    return change.entry

    async def _wait_to_advance(self, view: View) -> None:
        place = view.place
        async with self._db.watch(
            start=place.watch_from, end=view.own, after=place.revision
        ) as ahead:
            await anext(ahead)

    async def _wait_until_overdue(self, view: View) -> View:
        while True:
            await asyncio.sleep(view.place.position * POLL_SECONDS)
            result = await self._session.commit(*scan_queue(self._queue, MAX_CLAIMS))
            if not (tickets := list_tickets(result)):
                await self._wait_for_ticket(result.revision)
                continue
            await asyncio.sleep(_OVERDUE_SECONDS)
            if await self._session.commit(when=tickets[:1]):
                return view._replace(tickets=tickets, is_overdue=True)


async def _race(*coroutines: Coroutine[Any, Any, T]) -> T:
    """Return the result of the first to finish, and cancel the others."""
    tasks = [asyncio.create_task(coroutine) for coroutine in coroutines]
    try:
        done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        return done.pop().result()
    finally:
        for task in tasks:
            if not task.cancel():
                with suppress(asyncio.CancelledError):
                    task.exception()  # or asyncio logs it, if two have failed at once
