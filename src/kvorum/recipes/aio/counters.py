"""Counters that several processes can change at the same time."""

from __future__ import annotations

from secrets import token_hex
from typing import Any

from kvorum.client import AsyncClient, CommitResult, Get, Key, Put
from kvorum.client.validation import INT64_MIN, check_int, check_nonempty_str
from kvorum.recipes.aio.call_context import RecipeCallContext, check_client_type


class AsyncCounter:
    """An integer that processes on several hosts can add to. It starts at 0.
    ::

        invoices = AsyncCounter(db, "invoices")
        number = await invoices.add()  # 1, 2, 3, ...: no other process gets the same number

    Each addition takes effect exactly once, even if a server fails in the meantime. Additions
    happen one after another and need two requests each, so a counter is made for up to a few
    hundred per second.

    The number is stored as text in the key ``name + "/value"``, which you can watch. The counter
    also writes ``name + "/writer"``.
    """

    def __init__(self, db: AsyncClient[Any], name: str) -> None:
        self._db = check_client_type(db)
        self._description = f"the counter {check_nonempty_str('name', name)!r}"
        self._value_key = Key(f"{name}/value")
        self._writer_key = f"{name}/writer"
        """Identifies the latest addition, so that a caller can find its own in the history."""

    async def add(self, amount: int = 1, *, timeout: float | None = None) -> int:  # noqa: ASYNC109
        """Add `amount`, which may be negative, and return the new value.

        This takes up to `timeout` seconds; by default, the client's timeout. It then raises
        WaitTimeout if other processes were always quicker, Unavailable if no server responded, or
        OutcomeUnknown if it could not find out whether the amount was added.
        """
        amount = check_int("amount", amount, INT64_MIN)
        context = RecipeCallContext.without_waiting(self._db, self._description, timeout)
        async with context.take_turn():
            return await self._add(amount, context)

    async def _add(self, amount: int, context: RecipeCallContext) -> int:
        writer_key = self._writer_key
        while True:
            state = await context.commit(Get(self._value_key), Get(writer_key))
            total = self._parse_value(state) + amount
            puts = [Put(writer_key, token_hex(8).encode()), Put(self._value_key, b"%d" % total)]
            unchanged = state.found.get(self._value_key) or self._value_key.missing
            if await context.write_at_most_once(
                puts, state=state, fence=writer_key, prefix=writer_key, when=[unchanged]
            ):
                return total
            await context.back_off()

    async def get(self, *, timeout: float | None = None) -> int:  # noqa: ASYNC109
        """Return the current value. Raises Unavailable after `timeout` seconds; by default, the
        client's timeout."""
        context = RecipeCallContext.without_waiting(self._db, self._description, timeout)
        return self._parse_value(await context.commit(Get(self._value_key)))

    def _parse_value(self, state: CommitResult) -> int:
        entry = state.found.get(self._value_key)
        return 0 if entry is None else int(entry.value)
