"""Counters that several programs can change at the same time."""

from __future__ import annotations

from secrets import token_hex
from typing import Any

from kvorum.client import AsyncClient, Committed, Get, Key, Put
from kvorum.client.arguments import LOWEST, label, whole
from kvorum.recipes.aio.waiting import Waiting, checked


class AsyncCounter:
    """A whole number that programs on several hosts can add to. It starts at 0.
    ::

        invoices = AsyncCounter(db, "invoices")
        number = await invoices.add()  # 1, 2, 3, ...: no other program gets the same number

    Each addition takes effect exactly once, even if a server fails in the meantime. Additions
    happen one after another and need two requests each, so a counter is made for up to a few
    hundred per second.

    The number is stored as text in the key ``name + "/value"``, which you can watch. Do not create
    other keys that start with ``name + "/"``.
    """

    def __init__(self, db: AsyncClient[Any], name: str) -> None:
        self._db = checked(db)
        self._what = f"the counter {label('name', name)!r}"
        self._value = Key(f"{name}/value")
        self._writer = f"{name}/writer"
        """Identifies the latest addition, so that a caller can find its own in the history."""

    async def add(self, amount: int = 1, *, timeout: float | None = None) -> int:  # noqa: ASYNC109
        """Add `amount`, which may be negative, and return the new value.

        This waits for up to `timeout` seconds; by default, indefinitely. It then raises Busy if
        other programs were always quicker, Unavailable if no server responded, or OutcomeUnknown
        if it could not find out whether the amount was added.
        """
        amount = whole("amount", amount, LOWEST)
        waiting = Waiting(self._db, self._what, timeout)
        writer = self._writer
        while True:
            seen = await waiting.commit(Get(self._value), Get(writer))
            total = self._number(seen) + amount
            steps = [Put(writer, token_hex(8).encode()), Put(self._value, b"%d" % total)]
            unchanged = seen.found.get(self._value) or self._value.missing
            if await waiting.once(steps, seen=seen, fence=writer, scope=writer, when=[unchanged]):
                return total
            await waiting.back_off()

    async def get(self, *, timeout: float | None = None) -> int:  # noqa: ASYNC109
        """Return the current value. During an outage, this waits for up to `timeout` seconds, and
        then raises Unavailable."""
        return self._number(await Waiting(self._db, self._what, timeout).commit(Get(self._value)))

    def _number(self, seen: Committed) -> int:
        entry = seen.found.get(self._value)
        return 0 if entry is None else int(entry.value)
