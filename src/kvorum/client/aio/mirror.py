"""Keeps a mirror up to date, in both forms of the client."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable
from contextlib import suppress
from typing import Any, Final

from kvorum.client.aio.copy import Copy
from kvorum.client.aio.keeping import Thing
from kvorum.client.aio.lasting import ended, lasting, log
from kvorum.client.arguments import function, seconds
from kvorum.client.data import Change
from kvorum.client.errors import Error
from kvorum.client.lease import now

_QUESTIONS: Final = 5.0
"""Seconds between checks whether the copy is up to date."""
_PART: Final = 4
"""With a maximum age, there are this many checks within that age, if that is more often."""
_UNDER_WAY: Final = 0.05
"""Seconds to wait for a change before asking the server for it, the first time."""
_LONGEST: Final = 1.0
"""Seconds to wait for a change before asking the server for it, at most."""
_TICK: Final = 0.001
"""The shortest delay of a timer, in seconds."""


class Following(Thing["Following"]):
    """A copy, with the tasks that keep it up to date."""

    def __init__(
        self,
        copy: Copy,
        on_change: Callable[[Any], object] | None,
        *,
        max_age: float | None = None,
        on_stale: Callable[[], object] | None = None,
        on_fresh: Callable[[], object] | None = None,
    ) -> None:
        if max_age is None and (on_stale or on_fresh):
            raise ValueError("on_stale= and on_fresh= require max_age=")
        if max_age is not None:
            seconds("max_age", max_age, some=True)
        function("on_change", on_change)
        function("on_stale", on_stale)
        function("on_fresh", on_fresh)
        self.copy = copy
        self.revision = 0
        """``on_change`` has been called for all changes up to this revision."""
        self.max_age = max_age
        self.proved = -math.inf
        """When the copy was last known to be up to date, by the clock of `now`."""
        self.failure: Exception | None = None
        """The error that stopped the updates, if any."""
        self._on_change = on_change
        self._on_stale = on_stale
        self._on_fresh = on_fresh
        self._is_stale = False
        self._turning: asyncio.TimerHandle | None = None
        self._moved = asyncio.Event()
        self._tasks: list[asyncio.Task[None]] = []

    def __str__(self) -> str:
        return "a mirror"

    async def take(self) -> Following:
        asked = now()
        await self.copy.start()
        self.revision = self.copy.revision
        if not self.copy.view.serializable:  # a majority has confirmed it
            self._prove(asked)
        self._tasks = [lasting(self._follow()), lasting(self._question())]
        return self

    async def close(self) -> None:
        if self._turning is not None:
            self._turning.cancel()
        await ended(self._tasks)
        self.copy.changes.close()

    async def _follow(self) -> None:
        while self.failure is None:
            changes: list[Change] = []
            try:
                changes = await self.copy.next()
            except Exception as error:
                log.error("a mirror is no longer kept up to date: %r", error)
                self.failure = error
            for change in changes:
                self._tell(self._on_change, change)
            self.revision = self.copy.revision
            self._moved.set()
            self._moved = asyncio.Event()

    async def _question(self) -> None:
        """Ask the cluster for its current revision regularly. Only a majority can answer this: the
        member that serves the watch may be cut off from the others, and report that nothing has
        changed. Once the copy has reached that revision, it is known to have been up to date when
        the question was asked."""
        pause = min(_QUESTIONS, (self.max_age or math.inf) / _PART)
        while True:
            await asyncio.sleep(pause)
            asked = now()
            with suppress(Error):  # the age shows it
                await self.reach(await self.copy.ask_newest(), None)
                self._prove(asked)

    def _prove(self, asked: float) -> None:
        self.proved = asked
        if self._is_stale:
            self._is_stale = False
            self._tell(self._on_fresh)
        if self.max_age is not None:
            if self._turning is not None:
                self._turning.cancel()
            self._turn_stale_at(asked + self.max_age)

    def _turn_stale_at(self, moment: float) -> None:
        left = max(moment - now(), _TICK)
        self._turning = asyncio.get_running_loop().call_later(left, self._turn_stale, moment)

    def _turn_stale(self, moment: float) -> None:
        # A timer can be early, by 16 ms on Windows. Reads must already fail when this is reported.
        if now() <= moment:
            self._turn_stale_at(moment)
            return
        self._is_stale = True
        self._tell(self._on_stale)

    def _tell(self, listener: Callable[..., object] | None, *news: object) -> None:
        if listener is not None:
            try:
                listener(*news)
            except Exception:
                log.exception("a callback of a mirror has failed: %r", listener)

    async def reach(self, revision: int, timeout: float | None) -> None:  # noqa: ASYNC109
        """Wait until the copy has reached ``revision``. Raises TimeoutError."""
        pause = _UNDER_WAY
        async with asyncio.timeout(timeout):
            while self.revision < revision:
                if self.failure is not None:
                    raise self.failure
                try:
                    async with asyncio.timeout(pause):
                        await self._moved.wait()
                except TimeoutError:
                    # The revision may only have changed other keys. The watch then reports it only
                    # when asked.
                    await self.copy.changes.ask_progress()
                    pause = min(2 * pause, _LONGEST)
