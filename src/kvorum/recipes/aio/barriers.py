"""Barriers: processes wait until all of them have arrived."""

from __future__ import annotations

from contextlib import suppress
from functools import partial
from typing import Any, Final

from kvorum._toolkit.aio.call_context import RecipeCallContext, check_client_type
from kvorum._toolkit.descriptions import Kind
from kvorum._toolkit.layouts.locks import WAITING, LockKeys, make_lease_key
from kvorum._toolkit.lowlevel import check_int, check_nonempty_str, get_view
from kvorum.client import (
    AsyncClient,
    CommitResult,
    Compacted,
    Delete,
    Entry,
    Get,
    Key,
    Lease,
    LeaseLost,
    Put,
    Unavailable,
    WaitTimeout,
)

_MAX_PARTIES: Final = 128
"""A single transaction releases all parties. This is etcd's default for --max-txn-ops."""
_ABANDONED: Final = b"left"
"""The value of a key that a party has given up, because its lease was lost."""


class AsyncBarrier:
    """Like `threading.Barrier`, but for processes on several hosts. `wait` returns once the number
    of waiting processes has reached ``parties``.
    ::

        barrier = AsyncBarrier(db, "import/loaded", parties=3)
        load()
        if await barrier.wait(timeout=600) == 0:  # true for one of the three
            switch()
        await barrier.wait()  # it can be used again

    Either all parties are released together, or none. If a party dies while it waits, it stops
    counting after ``ttl`` seconds, and another can take its place.

    A party can also die just after it was released. The others do not notice, so use a ``timeout``
    when you wait for it later. A barrier can have up to 128 parties.
    """

    def __init__(self, db: AsyncClient[Any], name: str, parties: int) -> None:
        if not 1 <= check_int("parties", parties) <= _MAX_PARTIES:
            raise ValueError(f"parties must be 1 to {_MAX_PARTIES}, not {parties}")
        self._db = check_client_type(db)
        self._keys = LockKeys(check_nonempty_str("name", name))
        self._parties = parties

    async def wait(self, *, ttl: int = 10, timeout: float | None = None) -> int:  # noqa: ASYNC109
        """Wait for the other parties. Return a number from 0 to ``parties - 1``, which is different
        for each party.

        Raises WaitTimeout, which is a TimeoutError, if they have not all arrived within `timeout`
        seconds; by default, this waits indefinitely. This party then does not count.

        This keeps waiting through outages. After one that lasts longer than `ttl`, it checks
        whether it was released in the meantime, and otherwise arrives again. It raises LeaseLost
        if that history was compacted. After any error but WaitTimeout, it may have been counted.
        """
        keys = self._keys
        context = RecipeCallContext(self._db, f"barrier {keys.name!r}", timeout)
        arrivals: list[tuple[str, int]] = []

        async def join_and_wait(lease: Lease) -> int:
            if arrivals:
                find = partial(_find_missed_release, context, *arrivals[-1])
                if (number := await context.retry_while_unavailable(find)) is not None:
                    return number
            key = make_lease_key(keys.prefix, lease.id)
            # The grant travels with this read. With the write, a late request could add a party.
            arrivals[:] = [(key, (await context.commit(Get(key))).revision)]
            about = keys.make_about_put(lease, Kind.BARRIER, self._parties)
            # Unlike the party's own key, its description stays until the lease ends.
            await context.commit(Put(key, WAITING, lease=lease), about, when=Key(about.key).missing)
            return await self._wait_for_release(key, context)

        try:
            # If the lease is lost after the release, the party has still passed the barrier.
            with suppress(LeaseLost):
                async with context.hold_lease(join_and_wait, ttl) as number:
                    pass
        except Compacted:
            raise LeaseLost(f"the slot at barrier {keys.name!r} was lost in an outage") from None
        return number

    async def _wait_for_release(self, key: str, context: RecipeCallContext) -> int:
        """Wait until this party is released, and return its number."""
        while True:
            async with context.take_turn():
                state = await self._release_if_full(context)
            try:
                return await context.retry_while_unavailable(
                    partial(_wait_for_number, state, key, context)
                )
            except Compacted:
                continue
            except WaitTimeout:
                withdrawal = await context.commit(
                    Delete(key), when=Key(key).value == WAITING, otherwise=Get(key)
                )
                if withdrawal:
                    raise
                return _parse_party_number(withdrawal.found.get(key), key)  # just in time

    async def _release_if_full(self, context: RecipeCallContext) -> CommitResult:
        """If enough parties are waiting, release those that came first. The last one to arrive
        always notices that there are enough. Return the state of the keys after that."""
        start, end = self._keys.lease_range
        while True:
            state = await context.commit(Get(start=start, end=end))
            oldest = self._keys.select_waiting_parties(state.found.values())[: self._parties]
            if len(oldest) < self._parties:
                return state
            # Each key keeps its lease. Otherwise, it would remain when its owner dies.
            puts = [Put(e.key, str(number), lease=e.lease) for number, e in enumerate(oldest)]
            # Several parties may notice at the same time that enough are waiting. Only the first
            # can number the keys, because they have then changed for the others.
            await context.commit(*puts, when=oldest)


async def _wait_for_number(state: CommitResult, key: str, context: RecipeCallContext) -> int:
    entry = state.found.get(key)
    if entry is not None and entry.value == WAITING:
        async with context.db.watch(key, after=state.revision) as changes:
            while entry is not None and entry.value == WAITING:
                entry = (await context.wait_for_event(changes)).entry
    return _parse_party_number(entry, key)


async def _find_missed_release(context: RecipeCallContext, key: str, after: int) -> int | None:
    """Give up a key whose lease was lost. Return its number if it was released before that."""
    await context.commit(Put(key, _ABANDONED, lease=context.lease))
    entry, seconds = None, get_view(context.db).timeout
    async with context.db.watch(key, after=after) as changes:
        while entry is None or entry.value == WAITING:
            try:
                entry = (await changes.wait(seconds)).entry
            except TimeoutError:
                raise Unavailable("the server did not send the history in time") from None
    return None if entry.value == _ABANDONED else int(entry.value)


def _parse_party_number(entry: Entry | None, key: str) -> int:
    if entry is None:
        raise LeaseLost(f"the slot at the barrier was lost: {key}")
    return int(entry.value)
