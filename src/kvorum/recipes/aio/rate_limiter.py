"""Rate limits that apply to several processes together.

Each call writes its own key (see `RateLimiterKeys`), on the condition that too few others have come
since the last count to reach the limit. If that fails or is likely to, the key is written
regardless, and the same transaction counts again, so that quicker processes cannot starve a caller.
Only such a call can turn out to be above the limit, and is then taken back.
"""

from __future__ import annotations

from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from math import ceil, inf
from time import time
from typing import Any, Final

from kvorum._toolkit.aio.call_context import RecipeCallContext, check_client_type
from kvorum._toolkit.layouts.rate_limiter import MAX_CALLS_PER_VERSION, RateLimiterKeys
from kvorum._toolkit.lowlevel import (
    Batches,
    check_int,
    check_nonempty_str,
    check_seconds,
    convert_error,
    refuse_if_later,
)
from kvorum._toolkit.recent_state import RecentState
from kvorum._toolkit.space import OVERHEAD_BYTES, Level, make_full_error, plan_has_room
from kvorum.client import (
    AsyncClient,
    CommitResult,
    Condition,
    Delete,
    Get,
    LeaseLost,
    OutcomeUnknown,
    Put,
    QuotaExceeded,
    RateLimited,
    Unavailable,
    WaitTimeout,
)

_WAITER_TTL_SECONDS: Final = 5
"""How long a waiting process that dies can delay the others."""
_RECOUNT_SECONDS: Final = 5.0
"""How often the first waiter counts at least, because calls can be taken back."""
_MAX_SCANNED_CALLS: Final = 100
"""How many calls are read to find out when the next is allowed. Beyond that, they are counted."""
_PRECISION_SECONDS: Final = 0.001
_MAX_DELAY_SHARE: Final = 0.1
_MIN_DELAY_SECONDS: Final = 0.1
"""A permit is stale if it takes longer than both this and that share of the period to arrive."""


@dataclass
class _Count:
    """What an object knows about the calls. It only chooses the kind of write, which the server
    then checks, so an update that threads lose does no harm."""

    room: int
    """How many more calls were allowed when they were counted."""
    period_created_at: int
    period_version: int
    started: int = 1
    """How many calls the object has tried to add since then."""
    added: int = 0
    """How many of them are known to have written ``period``."""


class AsyncRateLimiter:
    """Allows at most `limit` calls of `wait` in any period of `per` seconds, for all processes
    together.
    ::

        mails = AsyncRateLimiter(db, "mails", limit=100, per=3600)
        await mails.wait()
        send()

    The calls may come in a burst. Processes that wait take turns, but a new call can get ahead of
    them. A process that dies while it waits can delay the others by five seconds.

    A call counts from the moment when its request is sent. If the response is lost, or takes longer
    than both 0.1 seconds and a tenth of the period, the call gives its permit back and gets a new
    one. A call that is cancelled, or raises Unavailable, may count without being used.

    Each process applies its own `limit` to the calls of all processes, so you can change it at any
    time. The hosts' clocks must agree, because a clock that is a second off can shorten the period
    by a second. Each call leaves a key for `per` seconds. It needs two requests, or one if this
    object has allowed a call within the last second. Do not store your own data under
    ``name + "/"``.
    """

    def __init__(self, db: AsyncClient[Any], name: str, limit: int, *, per: float) -> None:
        self._db = check_client_type(db)
        self._keys = RateLimiterKeys(check_nonempty_str("name", name))
        self._limit = check_int("limit", limit, 1)
        self._period = float(check_seconds("per", per, positive=True))
        self._ttl = ceil(self._period)
        self._description = f"the rate limit {name!r}"
        self._recent = RecentState[_Count]()

    async def wait(self, *, timeout: float | None = None) -> None:  # noqa: ASYNC109
        """Wait until the limit allows one more call, even through outages, and count that call.

        Raises RateLimited, which is a WaitTimeout, if the limit is still reached after `timeout`
        seconds. Its ``retry_after`` says when to try again. By default, this waits indefinitely; 0
        checks once. Raises ValueError while calls with another ``per`` still count, and
        QuotaExceeded if the store is 90% full.
        """
        context = RecipeCallContext(self._db, self._description, timeout)
        call = await self._get_permit(context)
        delay = time() - self._keys.get_time(call)
        # Only once, because on a slow network, the next permit would be no better.
        if delay > max(self._period * _MAX_DELAY_SHARE, _MIN_DELAY_SECONDS):
            await self._take_back(context, call)
            await self._get_permit(context)

    async def _get_permit(self, context: RecipeCallContext) -> str:
        """Return the key of a new call. Only near the limit do callers write one at a time."""
        async with context.take_turn(self._limit, self._period):
            count = self._recent.peek()
            if count is None or count.started + 1 >= count.room:
                return await self._wait_for_permit(context)
            others, count.started = count.started - count.added, count.started + 1
        if others * MAX_CALLS_PER_VERSION < count.room - count.added:
            call = await self._add_below_limit(context, count)
        else:
            call = await self._add_and_count(context)
        if call:
            return call
        self._recent.take()
        if count.started == 2:  # remembering the count has not saved a single read
            self._recent.record_conflict()
        async with context.take_turn(self._limit, self._period):
            return await self._wait_for_permit(context)

    async def _wait_for_permit(self, context: RecipeCallContext) -> str:
        call, delay = await self._take_permit(context)
        while not call and context.get_remaining_seconds():
            call, delay = await self._wait_in_line(context)
        if not call:
            advice = f"try again in {ceil(delay * 10) / 10} seconds"
            raise RateLimited(f"{self._description} is reached: {advice}", retry_after=delay)
        return call

    async def _wait_in_line(self, context: RecipeCallContext) -> tuple[str, float]:
        """Let only one process wait for the next permit. Return what `_take_permit` does."""
        seconds = context.get_remaining_seconds()
        timeout = None if seconds == inf else seconds
        line = context.db.lock(self._keys.line, ttl=_WAITER_TTL_SECONDS, timeout=timeout)
        call, delay = "", 0.0
        with suppress(LeaseLost, WaitTimeout):
            async with line:
                call, delay = await self._take_permit(context)
                while not call:
                    await context.sleep_within_deadline(min(delay, _RECOUNT_SECONDS))
                    call, delay = await self._take_permit(context)
        return (call, delay) if call or delay else await self._take_permit(context)

    async def _take_permit(self, context: RecipeCallContext) -> tuple[str, float]:
        """Return the key of a new call, or else "" and the seconds until the next is allowed."""
        call, has_lost = "", False
        while not call:
            state = await self._read_state(context)
            if (room := self._limit - state.counts[0]) <= 0:
                return "", await self._get_delay(context, state)
            if has_lost:
                call = await self._add_and_count(context)
            else:
                period = state.found.get(self._keys.period)
                stamp = (period.create_revision, period.version) if period else (0, 0)
                call = await self._add_below_limit(context, _Count(room, *stamp))
            has_lost = True
        return call, 0

    # --- adding a call: each method returns its key, or "" ----------------------------------------

    async def _add_below_limit(self, context: RecipeCallContext, count: _Count) -> str:
        added, period = count.added, self._keys.period
        other_writes = (count.room - added - 1) // MAX_CALLS_PER_VERSION
        max_version = count.period_version + added + other_writes
        when = period.create_revision == count.period_created_at, period.version < max_version + 1
        call, result = await self._write(context, when=when)
        if not result:
            return ""
        count.period_created_at = count.period_created_at or result.revision
        count.added += 1
        self._recent.keep(count)
        return call

    async def _add_and_count(self, context: RecipeCallContext) -> str:
        call, result = await self._write(context, self._keys.scan_calls(time() - self._period))
        if result and result.counts[0] < self._limit:
            return call
        await self._take_back(context, call)
        return ""

    async def _write(
        self, context: RecipeCallContext, *reads: Get, when: tuple[Condition, ...] = ()
    ) -> tuple[str, CommitResult]:
        """Return the key of a new call, and the result of the transaction that writes it."""
        keys, ttl = self._keys, self._ttl

        async def attempt() -> tuple[str, CommitResult]:
            call = keys.make_call_key(time())
            cancelled = keys.get_cancelling_key(call)
            puts = Put(call, "", ttl=ttl), Put(keys.period, repr(self._period), ttl=ttl)
            guards = keys.format.missing, cancelled.missing, *when
            try:
                return call, await context.db.commit(*reads, *puts, when=guards)
            except QuotaExceeded:
                await self._take_back(context, call)  # the write that crosses it takes effect
                raise
            except (OutcomeUnknown, LeaseLost) as error:  # the keys' lease expires in a long stall
                if context.get_remaining_seconds():
                    await self._take_back(context, call, Put(cancelled, "", ttl=ttl))
                raise convert_error(error, Unavailable) from None

        if not await context.run(plan_has_room, Level.RESERVE, OVERHEAD_BYTES):
            raise make_full_error(Level.RESERVE, OVERHEAD_BYTES)
        return await context.retry_while_unavailable(attempt)

    async def _take_back(self, context: RecipeCallContext, call: str, *puts: Put) -> None:
        """No key is used twice, so this does no harm if it arrives late."""
        with suppress(OutcomeUnknown, LeaseLost):  # the call then counts
            await context.commit(Delete(call), *puts)

    # --- counting -------------------------------------------------------------------------------

    async def _read_state(self, context: RecipeCallContext) -> CommitResult:
        """Count the period's calls, including those in version 1 of the format."""
        keys = self._keys
        scan = keys.scan_calls(time() - self._period)
        reads = Get(keys.period), Get(keys.next_number), Get(keys.copied)
        state = await context.commit(scan, *reads, when=keys.format.missing)
        refuse_if_later(state, f"the key {keys.format!r} of {self._description}")
        period, last, copied = map(state.found.get, (keys.period, keys.next_number, keys.copied))
        if period and float(period.raw) != self._period:
            raise ValueError(
                f"{self._description} is in use with per={period.text}, not {self._period}: use"
                " another name"
            )
        if last and last.mod_revision > (int(copied.raw) if copied else 0):
            copy = partial(self._copy_numbered_calls, context.db, last.mod_revision)
            await context.retry_while_unavailable(copy, LeaseLost)
            return await self._read_state(context)
        return state

    async def _copy_numbered_calls(self, db: AsyncClient, revision: int) -> None:
        """Each call always gets the same key, so any process can repeat this at any time."""
        keys, numbered = self._keys, self._keys.numbered_calls
        copies = [
            keys.make_call_key(float(call.raw), numbered.get_leaf(call.key))
            async for call in db.range(prefix=numbered.prefix)
            if numbered.owns(call.key)
        ]
        for batch in (batches := Batches(copies)):
            with batches.shrink_if_refused(batch):
                await db.commit(*(Put(key, "", ttl=self._ttl) for key in batch))
        await db.put(keys.copied, str(revision), ttl=self._ttl)

    async def _get_delay(self, context: RecipeCallContext, state: CommitResult) -> float:
        """Return the seconds until fewer calls count than the limit, which is above 0."""
        since, excess = time() - self._period, state.counts[0] - self._limit
        if excess < _MAX_SCANNED_CALLS:
            if excess:
                state = await context.commit(self._keys.scan_calls(since, excess + 1))
            called_at = max(self._list_times(state), default=0)
        elif self._limit <= _MAX_SCANNED_CALLS:  # as after the limit was lowered
            newest = await context.commit(self._keys.scan_calls(since, self._limit, reverse=True))
            called_at = min(self._list_times(newest), default=0)
        else:
            called_at = await self._search_oldest_within_limit(context, since)
        # If the caller's clock was far ahead, its key expires before that time.
        return min(max(called_at + self._period - time(), _PRECISION_SECONDS), self._period)

    async def _search_oldest_within_limit(self, context: RecipeCallContext, since: float) -> float:
        """Return the time of the call that has ``limit - 1`` newer ones."""
        earliest, latest = since, since + 2 * self._period
        while latest - earliest > _PRECISION_SECONDS:
            middle = (earliest + latest) / 2
            if (await context.commit(self._keys.scan_calls(middle))).counts[0] >= self._limit:
                earliest = middle
            else:
                latest = middle
        return latest

    def _list_times(self, state: CommitResult) -> list[float]:
        return [self._keys.get_time(key) for key in state.found if self._keys.calls.owns(key)]
