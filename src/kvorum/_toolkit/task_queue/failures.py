"""Counts the messages that have failed, because they leave no other trace in their queue."""

from __future__ import annotations

import asyncio
import time
from collections import Counter
from functools import partial
from secrets import token_hex
from typing import Final, NoReturn

from kvorum._toolkit.aio.call_context import RecipeCallContext
from kvorum._toolkit.layouts.task_queues import FAILURES
from kvorum._toolkit.lowlevel import Batches
from kvorum._toolkit.task_queue.session import log
from kvorum.client import AsyncClient, Error, Key, Put, QuotaExceeded

_DESCRIPTION: Final = "the count of failed tasks"
_HOUR_SECONDS: Final = 3600
_KEPT_SECONDS: Final = 24 * _HOUR_SECONDS
_PAUSE_SECONDS: Final = 5.0
"""After each write, so that a flood of failures does not become one of writes."""


class FailureCounter:
    """One consumer's counts, with a key for each queue and hour that expires after a day. No other
    consumer writes these keys, so a repeated request counts nothing twice."""

    def __init__(self, db: AsyncClient) -> None:
        self._db, self._name = db, token_hex(8)
        self._hour = 0
        self._saved_at = 0
        """The revision of the latest response."""
        self._counts = Counter[str]()
        """By key, for this hour."""
        self._unsaved: dict[str, int] = {}
        self._has_failures = asyncio.Event()

    def add(self, queue: str) -> None:
        if (hour := int(time.time()) // _HOUR_SECONDS) > self._hour:
            self._hour, self._counts = hour, Counter()
        key = f"{FAILURES}{queue}/{self._hour}-{self._name}"
        self._counts[key] += 1
        self._unsaved[key] = self._counts[key]
        self._has_failures.set()

    async def run(self) -> NoReturn:
        while True:
            await self._has_failures.wait()
            self._has_failures.clear()
            await self._save(RecipeCallContext(self._db, _DESCRIPTION, None), QuotaExceeded)
            await asyncio.sleep(_PAUSE_SECONDS)

    async def close(self) -> None:
        await self._save(RecipeCallContext.without_waiting(self._db, _DESCRIPTION, None))

    async def _save(self, context: RecipeCallContext, *also: type[Error]) -> None:
        """The counts must never keep a consumer from its work."""
        try:
            for batch in (batches := Batches(list(self._unsaved.items()))):
                with batches.shrink_if_refused(batch):
                    save = partial(self._save_batch, context, dict(batch))
                    await context.retry_while_unavailable(save, *also)
        except Error as error:
            log.warning("The number of failed tasks cannot be stored yet: %s", error)

    async def _save_batch(self, context: RecipeCallContext, counts: dict[str, int]) -> None:
        puts = [Put(key, str(count), ttl=_KEPT_SECONDS) for key, count in counts.items()]
        is_saved = False
        while not is_saved:
            # A request that arrives late must not replace a higher count.
            unchanged = [Key(key).mod_revision < self._saved_at + 1 for key in counts]
            result = await context.commit(*puts, when=unchanged)
            is_saved, self._saved_at = result.succeeded, result.revision
        for key, count in counts.items():
            if self._unsaved[key] == count:
                del self._unsaved[key]
