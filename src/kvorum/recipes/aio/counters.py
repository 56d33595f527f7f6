"""Counters that several processes can change at the same time."""

from __future__ import annotations

from os import urandom
from typing import Any, Final, NamedTuple

from kvorum._toolkit.aio.call_context import Fence, RecipeCallContext, check_client_type
from kvorum._toolkit.lowlevel import INT64_MIN, check_int, check_nonempty_str
from kvorum._toolkit.recent_state import RecentState
from kvorum.client import AsyncClient, CommitResult, Condition, Get, Key, Put
from kvorum.client.txn_ops import EQUAL

_REMEMBERED: Final = "+"
"""Starts the writer's name if it has not read the counter first."""


class _State(NamedTuple):
    total: int
    mod_revision: int
    fence: Fence
    has_quick_writer: bool = False


class AsyncCounter:
    """An integer that processes on several hosts can add to. It starts at 0.
    ::

        invoices = AsyncCounter(db, "invoices")
        number = await invoices.add()  # 1, 2, 3, ...: no other process gets the same number

    Each addition takes effect exactly once, even if a server fails in the meantime. Additions
    happen one after another. Each needs two requests, or one if this object has made the last one
    within a second, and no other process has got in its way lately.

    The number is stored as text in the key ``name + "/value"``, which you can watch. The counter
    also writes ``name + "/writer"``.
    """

    def __init__(self, db: AsyncClient[Any], name: str) -> None:
        self._db = check_client_type(db)
        self._description = f"the counter {check_nonempty_str('name', name)!r}"
        self._value_key = Key(f"{name}/value")
        self._writer_key = f"{name}/writer"
        """Identifies the latest addition, so that a caller can find its own in the history."""
        self._recent = RecentState[_State]()

    async def add(self, amount: int = 1, *, timeout: float | None = None) -> int:  # noqa: ASYNC109
        """Add `amount`, which may be negative, and return the new value.

        This takes up to `timeout` seconds; by default, the client's timeout. It then raises
        WaitTimeout if other processes were always quicker, Unavailable if no server responded, or
        OutcomeUnknown if it could not find out whether the amount was added. If hundreds of
        processes compete, allow more time.
        """
        amount = check_int("amount", amount, INT64_MIN)
        context = RecipeCallContext.without_waiting(self._db, self._description, timeout)
        async with context.take_turn():
            return await self._add(amount, context)

    async def _add(self, amount: int, context: RecipeCallContext) -> int:
        state = self._recent.take()
        while True:
            is_remembered = state is not None
            state = state or await self._read_state(context)
            total, fence = state.total + amount, state.fence
            writer = (_REMEMBERED if is_remembered else "") + urandom(8).hex()
            # A process that never reads would always be quicker. After a conflict, it reads again.
            interrupt = (Put(fence.key, ""),) if state.has_quick_writer else ()
            if revision := await context.write_at_most_once(
                [Put(fence.key, writer), Put(self._value_key, b"%d" % total)],
                fence=fence,
                when=[Condition(self._value_key, "mod_revision", EQUAL, state.mod_revision)],
                otherwise=interrupt,
            ):
                fence = Fence(fence.key, fence.prefix, revision, revision)
                self._recent.keep(_State(total, revision, fence))
                return total
            self._recent.record_conflict()
            if not is_remembered:
                await context.back_off()
            state = None

    async def _read_state(self, context: RecipeCallContext) -> _State:
        result = await context.commit(Get(self._value_key), Get(self._writer_key))
        value, writer = map(result.found.get, (self._value_key, self._writer_key))
        return _State(
            self._parse_value(result),
            value.mod_revision if value else 0,
            Fence.read_from(result, self._writer_key, self._writer_key),
            has_quick_writer=writer is not None and writer.raw.startswith(_REMEMBERED.encode()),
        )

    async def get(self, *, timeout: float | None = None) -> int:  # noqa: ASYNC109
        """Return the current value. Raises Unavailable after `timeout` seconds; by default, the
        client's timeout."""
        context = RecipeCallContext.without_waiting(self._db, self._description, timeout)
        return self._parse_value(await context.commit(Get(self._value_key)))

    def _parse_value(self, state: CommitResult) -> int:
        entry = state.found.get(self._value_key)
        return 0 if entry is None else int(entry.value)
