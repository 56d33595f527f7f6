"""One watch for all quiet queues of a consumer, because even an idle watch causes some load."""

from __future__ import annotations

from asyncio import Event
from contextlib import suppress
from typing import NoReturn

from kvorum._toolkit.layouts.task_queues import QUEUES
from kvorum._toolkit.task_queue.session import Session
from kvorum._toolkit.task_queue.tickets import get_base_queue
from kvorum.client import Get
from kvorum.client.errors import Compacted


class Lookout:
    def __init__(self, session: Session) -> None:
        self._session = session
        self.is_running = False
        self._started_at = 0
        """The revision after which it has seen every message."""
        self._arrivals: dict[str, int] = {}
        """For each queue, the revision of the latest message."""
        self._sleepers: dict[str, Event] = {}

    async def run(self) -> NoReturn:
        while True:
            with suppress(Compacted):
                await self._session.context.retry_while_unavailable(self._watch)

    async def _watch(self) -> None:
        session = self._session
        self._started_at = (await session.commit(Get(session.alive_key))).revision
        self._arrivals.clear()
        self.is_running = True
        for sleeper in self._sleepers.values():  # it may have missed their messages
            sleeper.set()
        async with session.context.db.watch(prefix=QUEUES, after=self._started_at) as changes:
            async for change in changes:
                if change.entry is not None:
                    queue = get_base_queue(change.key)
                    self._arrivals[queue] = change.revision
                    if queue in self._sleepers:
                        self._sleepers[queue].set()

    async def wait_for_message(self, queue: str, after: int) -> None:
        """Return when the queue may have received a message after this revision."""
        if self._arrivals.get(queue, self._started_at) > after:
            return
        sleeper = self._sleepers[queue] = Event()
        try:
            await sleeper.wait()
        finally:
            if self._sleepers.get(queue) is sleeper:
                del self._sleepers[queue]
