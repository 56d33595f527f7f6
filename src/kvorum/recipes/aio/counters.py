"""Counters that several processes can change at the same time.

An addition is a compare-and-swap, so of those that are under way together, all but one are wasted.
Busy processes therefore take turns: one adds without reading, while the others sleep. A caller asks
for its turn by emptying the key ``writer``, which makes the next write of any other process fail.
"""

from __future__ import annotations

from asyncio import sleep
from contextlib import suppress
from os import urandom
from random import uniform
from time import monotonic
from typing import Any, Final, NamedTuple

from kvorum._toolkit.aio.call_context import RecipeCallContext, check_client_type
from kvorum._toolkit.lowlevel import INT64_MIN, check_int, check_nonempty_str
from kvorum._toolkit.once import Fence, Once
from kvorum._toolkit.recent_state import RecentState
from kvorum.client import AsyncClient, Get, Key, OutcomeUnknown, Put, Unavailable

_BUSY_SECONDS: Final = 0.002
"""A caller that comes back within this time continues its turn."""
_LONG_REST_FACTOR: Final = 64
"""How long a busy caller sleeps after its turn. Each change of turns wastes two round trips."""
_SHORT_REST_FACTOR: Final = 3
"""How long a caller sleeps after any other conflict, in multiples of its attempt's duration."""
_MAX_REST_SECONDS: Final = 0.3
_POLITE_ATTEMPTS: Final = 3
"""How often any other caller tries before it asks for a turn."""
_PATIENCE_SECONDS: Final = 0.5
"""How long a call gives way to one that has asked for a turn, and may have died since."""


class _State(NamedTuple):
    text: bytes | None
    written_at: int
    """The revision of the key ``writer``."""
    is_reserved: bool = False
    """Whether another caller has asked for a turn."""


class AsyncCounter:
    """An integer that processes on several hosts can add to. It starts at 0.
    ::

        invoices = AsyncCounter(db, "invoices")
        number = await invoices.add()  # 1, 2, 3, ...: no other process gets the same number

    Each addition takes effect exactly once, even if a server fails in the meantime. Additions
    happen one after another, and processes that compete take turns. Each addition needs two
    requests, or one if this object has made the last one within a second.

    The number is stored as text in the key ``name + "/value"``, which you can watch. The counter
    also writes ``name + "/writer"`` and, after a lost response, ``name + "/writer-fence"``.
    """

    def __init__(self, db: AsyncClient[Any], name: str) -> None:
        self._db = check_client_type(db)
        self._description = f"the counter {check_nonempty_str('name', name)!r}"
        self._value_key = Key(f"{name}/value")
        self._writer_key = Key(f"{name}/writer")
        """Identifies the latest addition, so that a caller can find its own in the history."""
        self._fence = Fence(f"{name}/writer-fence")
        self._recent = RecentState[_State](contended_seconds=_BUSY_SECONDS)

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
            state, attempts = self._recent.take(), _POLITE_ATTEMPTS
            is_busy, sent_at = self._recent.is_contended, monotonic()
            if state and (total := await self._write(context, state, amount)) is not None:
                return total
            if state and is_busy:
                await _rest(context, _LONG_REST_FACTOR, sent_at)
                attempts = 0
            return await self._compete(context, amount, attempts)

    async def _compete(self, context: RecipeCallContext, amount: int, polite_attempts: int) -> int:
        patient_until = monotonic() + min(_PATIENCE_SECONDS, context.get_remaining_seconds() / 4)
        while True:
            sent_at = monotonic()
            state = await self._read_state(context, must_reserve=polite_attempts <= 0)
            if not state.is_reserved or monotonic() >= patient_until:
                if (total := await self._write(context, state, amount)) is not None:
                    return total
                polite_attempts -= 1
            await _rest(context, _SHORT_REST_FACTOR, sent_at)
            await context.back_off()

    async def _read_state(self, context: RecipeCallContext, *, must_reserve: bool) -> _State:
        reads, result = (Get(self._value_key), Get(self._writer_key)), None
        if must_reserve:
            # If this arrives late, it only delays the next addition.
            reserve, is_free = Put(self._writer_key, ""), self._writer_key.value != ""
            with suppress(OutcomeUnknown, Unavailable):
                result = await context.db.commit(reserve, *reads, when=is_free, otherwise=reads)
        is_own = bool(result)
        if result is None:
            result = await context.commit(*reads)
        value, writer = map(result.found.get, (self._value_key, self._writer_key))
        is_reserved = writer is not None and not writer.raw and not is_own
        return _State(
            value.raw if value else None, writer.mod_revision if writer else 0, is_reserved
        )

    async def _write(self, context: RecipeCallContext, state: _State, amount: int) -> int | None:
        """Return the new total, or None after a conflict."""
        value, total = self._value_key, amount + (0 if state.text is None else int(state.text))
        text = b"%d" % total
        when = (
            value.missing if state.text is None else value.value == state.text,
            self._writer_key.mod_revision == state.written_at,
        )
        # Without the plus, processes of the previous release would not ask for a turn.
        witness = Put(self._writer_key, f"+{urandom(8).hex()}")
        once = Once(self._fence, witness, Put(value, text), when=when, witness=witness)
        if not (result := await context.run(once.commit)):
            self._recent.record_conflict()
            return None
        self._recent.keep(_State(text, result.revision))
        return total

    async def get(self, *, timeout: float | None = None) -> int:  # noqa: ASYNC109
        """Return the current value. Raises Unavailable after `timeout` seconds; by default, the
        client's timeout."""
        context = RecipeCallContext.without_waiting(self._db, self._description, timeout)
        entry = (await context.commit(Get(self._value_key))).found.get(self._value_key)
        return 0 if entry is None else int(entry.value)


async def _rest(context: RecipeCallContext, factor: int, started_at: float) -> None:
    """Sleep for about ``factor`` times as long as an attempt has taken."""
    longest = min(2 * factor * (monotonic() - started_at), _MAX_REST_SECONDS)
    await sleep(uniform(0, min(longest, context.get_remaining_seconds() / 4)))
