"""Barriers: programs wait until all of them have arrived."""

from __future__ import annotations

from contextlib import suppress
from functools import partial
from typing import Any, Final

from kvorum.client import (
    AsyncClient,
    Busy,
    Committed,
    Compacted,
    Delete,
    Entry,
    Get,
    Key,
    Lease,
    Lost,
    Put,
)
from kvorum.client.arguments import label, whole
from kvorum.recipes.aio.waiting import Waiting, checked

_MOST_PARTIES: Final = 128
"""A single transaction releases all parties. This is etcd's default for --max-txn-ops."""
_WAITS: Final = b""
"""The value of a party's key while it is waiting. When it is released, the value is its number."""
_LEFT: Final = b"left"
"""The value of a key that a party has given up, because its lease was lost."""


class AsyncBarrier:
    """Like `threading.Barrier`, but for programs on several hosts. `wait` returns once the number
    of waiting programs has reached ``parties``.
    ::

        barrier = AsyncBarrier(db, "import/loaded", parties=3)
        load()
        if await barrier.wait(timeout=600) == 0:  # true for one of the three
            switch()
        await barrier.wait()  # it can be used again

    Either all parties are released together, or none. If a party dies while it waits, it stops
    counting after ``ttl`` seconds, and another can take its place.

    A party can also die just after it was released. The others do not notice, so use a ``timeout``
    when you wait for it later. A barrier can have up to 128 parties. Do not create other keys that
    start with ``name + "/"``.
    """

    def __init__(self, db: AsyncClient[Any], name: str, parties: int) -> None:
        if not 1 <= whole("parties", parties) <= _MOST_PARTIES:
            raise ValueError(f"parties must be 1 to {_MOST_PARTIES}, not {parties}")
        self._db = checked(db)
        self._name = label("name", name)
        self._parties = parties

    async def wait(self, *, ttl: int = 10, timeout: float | None = None) -> int:  # noqa: ASYNC109
        """Wait for the other parties. Return a number from 0 to ``parties - 1``, which is different
        for each party.

        Raises Busy, which is a TimeoutError, if they have not all arrived within `timeout` seconds;
        by default, this waits indefinitely. This party then does not count.

        This keeps waiting through outages. After one that lasts longer than `ttl`, it checks
        whether it was released in the meantime, and otherwise arrives again. It may have counted
        if it raises Lost, because that history was compacted, or Unavailable.
        """
        waiting = Waiting(self._db, f"barrier {self._name!r}", timeout)
        arrivals: list[tuple[str, int]] = []

        async def arrive(lease: Lease) -> int:
            number = await self._missed(*arrivals[-1], waiting, ttl) if arrivals else None
            if number is not None:
                return number
            own = f"{self._name}/{lease.id:x}"
            arrivals[:] = [(own, await waiting.persist(waiting.db.revision))]
            await waiting.enroll(own, lease)
            return await self._released(own, waiting)

        try:
            # If the lease is lost after the release, the party has still passed the barrier.
            with suppress(Lost):
                async with waiting.holding(arrive, ttl) as number:
                    pass
        except Compacted:
            raise Lost(f"the place at barrier {self._name!r} was lost in an outage") from None
        return number

    async def _missed(self, own: str, after: int, waiting: Waiting, ttl: int) -> int | None:
        """Give up a key whose lease was lost. Return its number if it was released before that."""
        values = await waiting.history(own, Put(own, _LEFT, ttl=ttl), own, after)
        return next((int(value) for value in values if value.isdigit()), None)

    async def _released(self, own: str, waiting: Waiting) -> int:
        """Wait until this party is released, and return its number."""
        while True:
            seen = await self._let_go(waiting)
            try:
                return await waiting.persist(partial(self._called, seen, own, waiting))
            except Compacted:
                continue
            except Busy:
                left = await waiting.commit(
                    Delete(own), when=Key(own).value == _WAITS, otherwise=Get(own)
                )
                if left:
                    raise
                return _number(left.found.get(own), own)  # just in time

    async def _let_go(self, waiting: Waiting) -> Committed:
        """If enough parties are waiting, release those that came first. The last one to arrive
        always notices that there are enough. Return the state of the keys after that."""
        while True:
            seen = await waiting.commit(Get(prefix=f"{self._name}/"))
            ready = [entry for entry in seen.found.values() if entry.value == _WAITS]
            if len(ready) < self._parties:
                return seen
            first = sorted(ready, key=lambda entry: entry.create_revision)[: self._parties]
            # Each key keeps its lease. Otherwise, it would remain when its owner dies.
            numbered = [Put(e.key, str(number), lease=e.lease) for number, e in enumerate(first)]
            # Several parties may notice at the same time that enough are waiting. Only the first
            # can number the keys, because they have then changed for the others.
            await waiting.commit(*numbered, when=first)

    async def _called(self, seen: Committed, own: str, waiting: Waiting) -> int:
        """Wait until this party's key has a number."""
        entry = seen.found.get(own)
        async with waiting.db.watch(own, after=seen.revision) as changes:
            while entry is not None and entry.value == _WAITS:
                entry = (await waiting.next(changes)).entry
        return _number(entry, own)


def _number(entry: Entry | None, what: str) -> int:
    if entry is None:
        raise Lost(f"the place at the barrier was lost: {what}")
    return int(entry.value)
