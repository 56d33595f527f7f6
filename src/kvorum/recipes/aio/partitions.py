"""Partitions that are shared among workers that come and go."""

from __future__ import annotations

import random
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from functools import partial
from typing import Any, Final

from kvorum.client import (
    AsyncClient,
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
from kvorum.recipes.places import Partition

_MOST_PARTITIONS: Final = 1024
"""Every call of `AsyncShare.rebalance` reads one key for each partition."""
_BATCH: Final = 64
"""Partitions per transaction. By default, etcd allows 128 operations."""


class AsyncPartitions:
    """Divides the partitions 0 to ``count - 1`` evenly among the workers that are running. Each
    partition belongs to at most one worker at a time.
    ::

        async with AsyncPartitions(db, "orders", count=16).join() as share:
            while True:
                for partition in await share.rebalance():
                    process(partition.number)

    A running worker gives up partitions only in `AsyncShare.rebalance`, so a handover never
    interrupts its work. Partitions move only when that makes the shares more even. If a worker
    dies, its partitions become free after ``ttl`` seconds.

    A worker that freezes for longer than ``ttl`` may continue without its partitions; `Place`
    explains how to prevent late writes. All workers must use the same `count`, which can be up to
    1,024. Do not create other keys that start with ``name + "/"``.
    """

    def __init__(self, db: AsyncClient[Any], name: str, count: int) -> None:
        self._db = checked(db)
        self._name = label("name", name)
        self._count = whole("count", count, 1, _MOST_PARTITIONS)

    @asynccontextmanager
    async def join(
        self,
        *,
        ttl: int = 10,
        timeout: float | None = None,  # noqa: ASYNC109
        on_lost: Callable[[], object] | None = None,
    ) -> AsyncIterator[AsyncShare]:
        """Be one of the workers while the ``async with`` block runs. Its end releases all of this
        worker's partitions.

        During an outage, this waits for up to `timeout` seconds; by default, indefinitely. If no
        server can be reached for `ttl` seconds during the block, the partitions are lost: `on_lost`
        is called, and the end of the block raises Lost. Join again to continue.

        Raises ValueError if a running worker uses a different `count`.
        """
        waiting = Waiting(self._db, f"a share of {self._name!r}", timeout)

        async def enroll(lease: Lease) -> AsyncShare:
            prefix = f"{self._name}/workers/"
            await waiting.enroll(f"{prefix}{lease.id:x}", lease, str(self._count))
            workers = (await waiting.commit(Get(prefix=prefix))).found.values()
            for worker in sorted(workers, key=lambda entry: entry.create_revision):
                if worker.lease == lease.id:
                    break  # later workers check for themselves
                if worker.text != str(self._count):
                    raise ValueError(
                        f"a running worker of {self._name!r} uses count={worker.text}, not"
                        f" {self._count}: stop all workers before you change the count"
                    )
            return AsyncShare(self._db, self._name, self._count, lease)

        async with waiting.holding(enroll, ttl, on_lost) as share:
            yield share


class AsyncShare:
    """One worker's share of the partitions. Only one thread or task at a time may use it."""

    def __init__(self, db: AsyncClient[Any], name: str, count: int, lease: Lease) -> None:
        self._db = db
        self._name = name
        self._count = count
        self._lease = lease
        self._tokens: dict[int, int] = {}
        """The token of each partition that the program may work on."""
        self._leaving: list[Entry] = []
        """Partitions whose release may have been sent. Until a server has confirmed it, the request
        can still take effect, so they cannot be kept even if the share has grown again."""

    async def rebalance(self, *, timeout: float | None = None) -> list[Partition]:  # noqa: ASYNC109
        """Release the partitions that exceed this worker's share, take free ones up to that share,
        and return those that it now has, in order. Call this regularly, between units of work,
        because new workers get no partitions until the others have called it.

        If the worker has no partition, this waits for one, and raises Busy after `timeout` seconds;
        by default, it waits indefinitely. Raises Lost if the worker's lease was lost. After an
        error, continue only with partitions that are still ``held``.
        """
        waiting = Waiting(self._db, f"a partition of {self._name!r}", timeout, self._lease)
        while True:
            await self._release(waiting)
            seen = await waiting.commit(Get(prefix=f"{self._name}/"))
            owners = {n: seen.found.get(self._key(n)) for n in range(self._count)}
            own = {
                n: entry for n, entry in owners.items() if entry and entry.lease == self._lease.id
            }
            free = [number for number, entry in owners.items() if entry is None]
            share = self._share(seen)
            kept = dict(list(own.items())[:share])
            self._keep(kept)
            if len(own) > share:
                self._leaving = list(own.values())[share:]
            elif len(own) < share and free:
                await self._claim(free, share - len(own), waiting)
            elif own:
                return [Partition(self._lease, own[n], n, self._tokens) for n in own]
            else:
                with suppress(Compacted):
                    await waiting.persist(partial(self._change, seen.revision, waiting))

    def _key(self, number: int) -> Key:
        return Key(f"{self._name}/owners/{number}")

    def _share(self, seen: Committed) -> int:
        """Return how many partitions this worker should have. The oldest workers get the
        remainder. Raises Lost if it is no longer one of the workers."""
        workers = [e for key, e in seen.found.items() if key.startswith(f"{self._name}/workers/")]
        # A worker with a different count is about to be rejected.
        workers = [entry for entry in workers if entry.text == str(self._count)]
        leases = [entry.lease for entry in sorted(workers, key=lambda e: e.create_revision)]
        if not self._lease.held or self._lease.id not in leases:
            self._keep({})
            raise Lost(f"this worker has lost its partitions of {self._name!r}")
        each, remainder = divmod(self._count, len(leases))
        return each + (leases.index(self._lease.id) < remainder)

    def _keep(self, kept: dict[int, Entry]) -> None:
        """Update the tokens in place, because the program's `Partition` objects refer to them."""
        for number in self._tokens.keys() - kept.keys():
            del self._tokens[number]
        self._tokens.update({number: entry.mod_revision for number, entry in kept.items()})

    async def _release(self, waiting: Waiting) -> None:
        while batch := self._leaving[:_BATCH]:
            await waiting.commit(*(Delete(entry.key) for entry in batch), when=batch)
            del self._leaving[:_BATCH]

    async def _claim(self, free: list[int], wanted: int, waiting: Waiting) -> None:
        # At random, so that workers that claim at the same time rarely choose the same ones.
        keys = [self._key(n) for n in random.sample(free, min(wanted, len(free), _BATCH))]
        puts = [Put(key, "", lease=self._lease) for key in keys]
        if not await waiting.commit(*puts, when=[key.missing for key in keys]):
            await waiting.back_off()

    async def _change(self, after: int, waiting: Waiting) -> None:
        """Wait until a worker has come or gone, or a partition has changed hands."""
        async with waiting.db.watch(prefix=f"{self._name}/", after=after) as changes:
            await waiting.next(changes)
