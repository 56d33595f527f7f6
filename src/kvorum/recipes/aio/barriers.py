"""Barriers: processes wait until all of them have arrived."""

from __future__ import annotations

from contextlib import suppress
from functools import partial
from typing import Any, Final

from kvorum._toolkit.aio.call_context import RecipeCallContext, check_client_type
from kvorum._toolkit.descriptions import Kind, make_about_put
from kvorum._toolkit.lowlevel import check_int, check_nonempty_str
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
    WaitTimeout,
)

_MAX_PARTIES: Final = 128
"""A single transaction releases all parties. This is etcd's default for --max-txn-ops."""
_WAITING_VALUE: Final = b""
"""The value of a party's key while it is waiting. When it is released, the value is its number."""
_ABANDONED_VALUE: Final = b"left"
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
        self._name = check_nonempty_str("name", name)
        self._parties = parties

    async def wait(self, *, ttl: int = 10, timeout: float | None = None) -> int:  # noqa: ASYNC109
        """Wait for the other parties. Return a number from 0 to ``parties - 1``, which is different
        for each party.

        Raises WaitTimeout, which is a TimeoutError, if they have not all arrived within `timeout`
        seconds; by default, this waits indefinitely. This party then does not count.

        This keeps waiting through outages. After one that lasts longer than `ttl`, it checks
        whether it was released in the meantime, and otherwise arrives again. It may have been
        counted if it raises LeaseLost, because that history was compacted, or Unavailable.
        """
        context = RecipeCallContext(self._db, f"barrier {self._name!r}", timeout)
        arrivals: list[tuple[str, int]] = []

        async def join_and_wait(lease: Lease) -> int:
            number = (
                await self._find_missed_release(*arrivals[-1], context, ttl) if arrivals else None
            )
            if number is not None:
                return number
            key = self._make_key(lease.id)
            arrivals[:] = [(key, await context.retry_while_unavailable(context.db.revision))]
            about = make_about_put(self._name, lease, Kind.BARRIER, self._parties)
            await context.create_leased_key(key, lease, _WAITING_VALUE, about)
            return await self._wait_for_release(key, context)

        try:
            # If the lease is lost after the release, the party has still passed the barrier.
            with suppress(LeaseLost):
                async with context.hold_lease(join_and_wait, ttl) as number:
                    pass
        except Compacted:
            raise LeaseLost(f"the slot at barrier {self._name!r} was lost in an outage") from None
        return number

    async def _find_missed_release(
        self, key: str, after: int, context: RecipeCallContext, ttl: int
    ) -> int | None:
        """Give up a key whose lease was lost. Return its number if it was released before that."""
        values = await context.fence_and_read_history(
            key, Put(key, _ABANDONED_VALUE, ttl=ttl), key, after
        )
        return next((int(value) for value in values if value.isdigit()), None)

    async def _wait_for_release(self, key: str, context: RecipeCallContext) -> int:
        """Wait until this party is released, and return its number."""
        while True:
            async with context.take_turn():
                state = await self._release_if_full(context)
            try:
                return await context.retry_while_unavailable(
                    partial(self._wait_for_number, state, key, context)
                )
            except Compacted:
                continue
            except WaitTimeout:
                withdrawal = await context.commit(
                    Delete(key), when=Key(key).value == _WAITING_VALUE, otherwise=Get(key)
                )
                if withdrawal:
                    raise
                return _parse_party_number(withdrawal.found.get(key), key)  # just in time

    async def _release_if_full(self, context: RecipeCallContext) -> CommitResult:
        """If enough parties are waiting, release those that came first. The last one to arrive
        always notices that there are enough. Return the state of the keys after that."""
        while True:
            state = await context.commit(Get(prefix=f"{self._name}/"))
            ready = [entry for entry in state.found.values() if self._is_waiting_party(entry)]
            if len(ready) < self._parties:
                return state
            oldest = sorted(ready, key=lambda entry: entry.create_revision)[: self._parties]
            # Each key keeps its lease. Otherwise, it would remain when its owner dies.
            puts = [Put(e.key, str(number), lease=e.lease) for number, e in enumerate(oldest)]
            # Several parties may notice at the same time that enough are waiting. Only the first
            # can number the keys, because they have then changed for the others.
            await context.commit(*puts, when=oldest)

    def _is_waiting_party(self, entry: Entry) -> bool:
        """Data and barriers with nested names can have keys below the name, too."""
        is_party = entry.lease != 0 and entry.key == self._make_key(entry.lease)
        return is_party and entry.value == _WAITING_VALUE

    def _make_key(self, lease_id: int) -> str:
        return f"{self._name}/{lease_id:x}"

    async def _wait_for_number(
        self, state: CommitResult, key: str, context: RecipeCallContext
    ) -> int:
        """Wait until this party's key has a number."""
        entry = state.found.get(key)
        async with context.db.watch(key, after=state.revision) as changes:
            while entry is not None and entry.value == _WAITING_VALUE:
                entry = (await context.wait_for_event(changes)).entry
        return _parse_party_number(entry, key)


def _parse_party_number(entry: Entry | None, key: str) -> int:
    if entry is None:
        raise LeaseLost(f"the slot at the barrier was lost: {key}")
    return int(entry.value)
