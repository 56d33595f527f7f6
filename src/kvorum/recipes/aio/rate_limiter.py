"""Rate limits that apply to several processes together.

Each call has a key ``calls/TIME-RANDOM``. It is written without a condition, and the same
transaction counts the calls of the period. So nobody has to start over, and only a call that turns
out to be above the limit is taken back. Callers that have to wait do so at the lock ``waiting``.

Version 1 of the format has ``calls/NUMBER`` with the time as its value, and the next number in
``next``. Those calls are copied, and ``copied`` has the revision up to which that is done. The
originals are left to expire, because a process that still uses them would otherwise have no limit.
For ``format``, see `kvorum.client.format_marker`.
"""

from __future__ import annotations

from contextlib import suppress
from math import ceil, inf
from os import urandom
from time import time
from typing import Any, Final, NamedTuple

from kvorum._toolkit.aio.call_context import RecipeCallContext, check_client_type
from kvorum._toolkit.aio.turns import Callers
from kvorum._toolkit.lowlevel import (
    FORMAT_KEY,
    Scan,
    check_int,
    check_nonempty_str,
    check_seconds,
    refuse_if_later,
)
from kvorum._toolkit.recent_state import RecentState
from kvorum.client import (
    AsyncClient,
    CommitResult,
    Condition,
    Delete,
    Error,
    Get,
    InvalidRequest,
    Key,
    LeaseLost,
    OutcomeUnknown,
    Put,
    RateLimited,
    Unavailable,
    WaitTimeout,
)
from kvorum.client.operations.kv import shrink_refused_batch
from kvorum.client.txn_ops import EQUAL, LESS

_MAX_BATCH: Final = 32
"""How many permits a caller takes at once, for itself and for those behind it. Other processes
rely on this limit, so raising it changes the format."""
_PAGE: Final = 1000
"""How many calls of an earlier release are read at once."""
_WAITER_TTL_SECONDS: Final = 5
"""How long a waiting process that dies can delay the others."""
_MICROSECONDS: Final = 1_000_000
_MAX_SCANNED_CALLS: Final = 100
"""How many calls are read to find out when the next is allowed. Beyond that, they are counted."""
_SEARCH_PRECISION_SECONDS: Final = 0.001
_MAX_DELAY_SHARE: Final = 0.1
"""The part of the period after which a response is too late."""


class _Counted(NamedTuple):
    """The calls that this object has counted or made, and the key ``period`` without any others."""

    calls: int
    period_created_at: int
    period_version: int
    numbered_at: int
    """The revision of the last call in version 1 of the format, or 0."""


class AsyncRateLimiter:
    """Allows at most `limit` calls of `wait` in any period of `per` seconds, for all processes
    together.
    ::

        mails = AsyncRateLimiter(db, "mails", limit=100, per=3600)
        await mails.wait()
        send()

    The calls may come in a burst. Processes that wait take turns, but a new call can get ahead of
    them. A call counts from the moment when its request is sent, so a slow response shortens the
    gap to later calls. If a response is lost, or a call is cancelled, it may count without being
    used. A process that dies while it waits can delay the others by five seconds.

    Each process applies its own `limit` to the calls of all processes, so you can change it at any
    time. The hosts' clocks must agree, because a clock that is a second off can shorten the period
    by a second. Each call leaves a key for `per` seconds. It needs two requests, or one if this
    object has allowed a call within the last second. Do not create other keys that start with
    ``name + "/"``.
    """

    def __init__(self, db: AsyncClient[Any], name: str, limit: int, *, per: float) -> None:
        self._db = check_client_type(db)
        self._name = check_nonempty_str("name", name)
        self._limit = check_int("limit", limit, 1)
        self._period = float(check_seconds("per", per, positive=True))
        self._description = f"the rate limit {name!r}"
        self._calls_prefix, self._period_key = f"{name}/calls/", f"{name}/period"
        self._next_key, self._copied_key = f"{name}/next", f"{name}/copied"
        self._format_key = Key(f"{name}/{FORMAT_KEY}")
        self._max_batch = _MAX_BATCH
        self._recent = RecentState[_Counted]()

    async def wait(self, *, timeout: float | None = None) -> None:  # noqa: ASYNC109
        """Wait until the limit allows one more call, even through outages, and count that call.

        Raises RateLimited, which is a WaitTimeout, if the limit is still reached after `timeout`
        seconds. Its ``retry_after`` says when to try again. By default, this waits indefinitely; 0
        checks once. Raises ValueError while calls with another ``per`` still count.
        """
        context = RecipeCallContext(self._db, self._description, timeout)
        async with context.take_turn(self._limit, self._period) as callers:
            if callers and callers[0] in callers.served:
                return
            delay = await self._take_permits(context, callers)
            while delay and context.get_remaining_seconds():
                delay = await self._wait_in_line(context, callers)
            if delay:
                advice = f"try again in {ceil(delay * 10) / 10} seconds"
                message = f"the rate limit {self._name!r} is reached: {advice}"
                raise RateLimited(message, retry_after=delay)

    async def _wait_in_line(self, context: RecipeCallContext, callers: Callers | None) -> float:
        """Let only one process wait for the next permit. Return what `_take_permits` does."""
        seconds = context.get_remaining_seconds()
        line = context.db.lock(
            f"{self._name}/waiting",
            ttl=_WAITER_TTL_SECONDS,
            timeout=None if seconds == inf else seconds,
        )
        delay = None
        with suppress(LeaseLost, WaitTimeout):
            async with line:
                while delay := await self._take_permits(context, callers):
                    await context.sleep_within_deadline(delay)
        return await self._take_permits(context, callers) if delay is None else delay

    async def _take_permits(self, context: RecipeCallContext, callers: Callers | None) -> float:
        """Return 0 if this call is allowed, or else the seconds until the next one is."""
        callers = callers or Callers()
        if not callers.unused_keys and await self._add_without_counting(context, callers):
            return 0
        while True:
            await self._take_back_unused(context, callers)
            state = await self._read_state(context)
            self._check_period(state)
            if state.counts[0] >= self._limit:
                return await self._get_delay(state, context)
            room = min(self._limit - state.counts[0], self._max_batch)
            last_call = state.found.get(self._next_key)
            numbered_at = last_call.mod_revision if last_call else 0
            try:
                taken, state = await self._add_calls(room, context, callers)
            except LeaseLost:
                continue  # the request took so long that the keys' lease has expired
            except (Unavailable, OutcomeUnknown) as error:
                await context.wait_before_retry(error)
            except InvalidRequest as error:
                self._max_batch = shrink_refused_batch(error, room)
            else:
                calls, period = state.counts[0] + taken, state.found[self._period_key]
                self._remember(_Counted(calls, period.create_revision, period.version, numbered_at))
                return 0 if taken else self._get_expiry(state)

    def _remember(self, counted: _Counted) -> None:
        if counted.calls < self._limit:
            self._recent.keep(counted)

    async def _add_without_counting(self, context: RecipeCallContext, callers: Callers) -> bool:
        """Allow the first callers if the limit is certain to be far enough. Each request of another
        process gives the key ``period`` a new version, and adds at most `_MAX_BATCH` calls."""
        if (recent := self._recent.take()) is None:
            return False
        now, is_allowed = time(), False
        callers.serve(min(self._limit - recent.calls, self._max_batch))
        puts = self._list_puts(now, len(callers.served) or 1)
        calls = recent.calls + len(puts) - 1
        max_version = recent.period_version + (self._limit - calls) // _MAX_BATCH
        when = [
            self._format_key.missing,
            Condition(self._next_key, "mod_revision", EQUAL, recent.numbered_at),
            Condition(self._period_key, "create_revision", EQUAL, recent.period_created_at),
            Condition(self._period_key, "version", LESS, max_version + 1),
        ]
        callers.unused_keys = [put.key for put in puts[:-1]]
        try:
            is_written = bool(await context.db.commit(*puts, when=when))
            callers.unused_keys = ()  # first, so that no interrupt leaves used keys in it
            # A call counts from its request on, so after a stall, its permit would be stale.
            is_allowed = is_written and time() - now < self._period * _MAX_DELAY_SHARE
        except (Unavailable, OutcomeUnknown) as error:
            await context.wait_before_retry(error)
        except (LeaseLost, InvalidRequest):
            pass  # `_take_permits` knows what to do about these
        finally:
            if not is_allowed:
                callers.served = ()
                self._recent.record_conflict()
        if is_allowed:
            self._remember(recent._replace(calls=calls, period_version=recent.period_version + 1))
        return is_allowed

    def _check_period(self, state: CommitResult) -> None:
        if (period := state.found.get(self._period_key)) and float(period.raw) != self._period:
            raise ValueError(
                f"the rate limit {self._name!r} is in use with per={period.text}, not"
                f" {self._period}: use another name"
            )

    async def _read_state(self, context: RecipeCallContext) -> CommitResult:
        """Return the period's calls, including those that an earlier release has counted."""

        async def read() -> CommitResult:
            reads = map(Get, (self._period_key, self._next_key, self._copied_key))
            scan = self._scan_period(time())
            state = await context.commit(scan, *reads, when=self._format_key.missing)
            return refuse_if_later(state, f"the key {self._format_key!r} of {self._description}")

        state = await read()
        last_call, copied = map(state.found.get, (self._next_key, self._copied_key))
        after = int(copied.raw) if copied else 0
        if last_call is None or last_call.mod_revision <= after:
            return state
        await self._copy_numbered_calls(context, after)
        await self._put_all(context, {self._copied_key: str(last_call.mod_revision)})
        return await read()

    async def _copy_numbered_calls(self, context: RecipeCallContext, after: int) -> None:
        """Each call always gets the same key, so any process can repeat this at any time."""
        prefix = self._calls_prefix
        first = Get(f"{prefix}0")  # the only number that sorts before the times
        start = f"{prefix}1"
        while True:
            page = await context.commit(first, Scan(prefix, _PAGE, start=start, with_values=True))
            copies = {
                f"{self._make_key(float(call.raw))}-{key.removeprefix(prefix)}": ""
                for key, call in page.found.items()
                if call.mod_revision > after
            }
            await self._put_all(context, copies)
            if page.counts[1] <= _PAGE:
                return
            start = f"{max(page.found)}\0"

    async def _put_all(self, context: RecipeCallContext, values: dict[str, str]) -> None:
        """Write keys that stay for one period."""
        puts = [Put(key, value, ttl=ceil(self._period)) for key, value in values.items()]
        while batch := puts[: self._max_batch]:
            try:
                await context.commit(*batch)
            except LeaseLost:
                continue  # the request took so long that the keys' lease has expired
            except InvalidRequest as error:
                self._max_batch = shrink_refused_batch(error, len(batch))
            else:
                del puts[: len(batch)]

    def _list_puts(self, now: float, calls: int) -> list[Put]:
        """Return the writes of some calls, and last that of the period."""
        prefix, ttl = f"{self._make_key(now)}-{urandom(8).hex()}", ceil(self._period)
        puts: list[Put] = [Put(f"{prefix}-{number}", b"", ttl=ttl) for number in range(calls)]
        return [*puts, Put(self._period_key, repr(self._period), ttl=ttl)]

    async def _add_calls(
        self, room: int, context: RecipeCallContext, callers: Callers
    ) -> tuple[int, CommitResult]:
        """Add calls for the first callers. Return how many are within the limit, and the scan."""
        now, allowed = time(), 0
        callers.serve(room)
        puts = self._list_puts(now, len(callers.served) or 1)
        keys = [put.key for put in puts[:-1]]
        try:
            state = await context.db.commit(
                self._scan_period(now), *puts, Get(self._period_key), when=self._format_key.missing
            )
            refuse_if_later(state, f"the key {self._format_key!r} of {self._description}")
            allowed = max(min(self._limit - state.counts[0], len(keys)), 0)
        finally:
            callers.served, callers.unused_keys = callers.served[:allowed], keys[allowed:]
        await self._take_back_unused(context, callers)
        return allowed, state

    async def _take_back_unused(self, context: RecipeCallContext, callers: Callers) -> None:
        """Delete calls that were above the limit, or whose request was cancelled or has failed."""
        if callers.unused_keys:
            with suppress(Error):  # they only count for one period
                await context.db.commit(*map(Delete, callers.unused_keys), retry=True)
            callers.unused_keys = ()

    async def _get_delay(self, state: CommitResult, context: RecipeCallContext) -> float:
        """Return the seconds until fewer calls count than the limit."""
        excess = state.counts[0] - self._limit
        if excess >= _MAX_SCANNED_CALLS:  # as after the limit was lowered
            return self._get_seconds_left(await self._search_oldest_within_limit(context))
        if excess:
            state = await context.commit(self._scan_period(time(), excess + 1))
        return self._get_expiry(state)

    async def _search_oldest_within_limit(self, context: RecipeCallContext) -> float:
        """Return the time of the call that has ``limit - 1`` newer ones."""
        now = time()
        if self._limit <= _MAX_SCANNED_CALLS:
            newest = self._scan_period(now, self._limit)
            newest.reverse = True
            return min(self._list_times(await context.commit(newest)), default=0)
        earliest, latest = now - self._period, now + self._period
        while latest - earliest > _SEARCH_PRECISION_SECONDS:
            middle = (earliest + latest) / 2
            newer = await context.commit(self._scan_period(middle + self._period))
            if newer.counts[0] >= self._limit:
                earliest = middle
            else:
                latest = middle
        return latest

    def _get_expiry(self, state: CommitResult) -> float:
        """Return the seconds until the last call in a scan stops counting."""
        return self._get_seconds_left(max(self._list_times(state), default=0))

    def _list_times(self, state: CommitResult) -> list[float]:
        prefix = self._calls_prefix
        names = [key.removeprefix(prefix) for key in state.found if key.startswith(prefix)]
        return [int(name.partition("-")[0], 16) / _MICROSECONDS for name in names]

    def _get_seconds_left(self, called_at: float) -> float:
        """Return how long a call still counts, which is above 0."""
        # If the caller's clock was far ahead, its key expires before that time.
        return min(max(called_at + self._period - time(), 1 / _MICROSECONDS), self._period)

    def _scan_period(self, now: float, limit: int = 1) -> Scan:
        # Times start with a zero, so this leaves out the numbered calls.
        start, end = self._make_key(max(now - self._period, 0)), f"{self._calls_prefix}1"
        return Scan(self._calls_prefix, limit, start=start, end=end)

    def _make_key(self, time: float) -> str:
        return f"{self._calls_prefix}{int(time * _MICROSECONDS):016x}"
