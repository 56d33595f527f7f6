"""Partitions that are shared among workers that come and go."""

from __future__ import annotations

import random
import threading
from collections.abc import AsyncIterator, Callable, Mapping
from contextlib import asynccontextmanager, suppress
from functools import partial
from typing import Any, Final

from kvorum._toolkit.aio.call_context import RecipeCallContext, check_client_type
from kvorum._toolkit.descriptions import Kind
from kvorum._toolkit.layouts.locks import LockKeys, make_lease_key
from kvorum._toolkit.lowlevel import Batches, check_int, check_nonempty_str
from kvorum.client import (
    AsyncClient,
    Compacted,
    Delete,
    Entry,
    Get,
    InvalidRequest,
    Key,
    Lease,
    LeaseLost,
    Put,
    TxnGuard,
)
from kvorum.recipes.claim_types import Partition

_MAX_PARTITIONS: Final = 1024
"""Every call of `AsyncPartitionAssignment.rebalance` reads one key for each partition."""


class AsyncPartitions:
    """Divides the partitions 0 to ``count - 1`` evenly among the workers that are running. Each
    partition belongs to at most one worker at a time.
    ::

        async with AsyncPartitions(db, "orders", count=16).join() as share:
            while True:
                for partition in await share.rebalance():
                    process(partition.number)

    A running worker gives up partitions only in `AsyncPartitionAssignment.rebalance`, so a handover
    never interrupts its work. Partitions move only when that makes the shares more even. If a
    worker dies, its partitions become free after ``ttl`` seconds.

    A worker that freezes for longer than ``ttl`` may continue without its partitions; `Claim`
    explains how to prevent late writes. All workers must use the same `count`, which can be up to
    1,024.
    """

    def __init__(self, db: AsyncClient[Any], name: str, count: int) -> None:
        self._db = check_client_type(db)
        self._keys = LockKeys(check_nonempty_str("name", name))
        self._count = check_int("count", count, 1, _MAX_PARTITIONS)

    @asynccontextmanager
    async def join(
        self,
        *,
        ttl: int = 10,
        timeout: float | None = None,  # noqa: ASYNC109
        on_lost: Callable[[], object] | None = None,
    ) -> AsyncIterator[AsyncPartitionAssignment]:
        """Be one of the workers while the ``async with`` block runs. Its end releases all of this
        worker's partitions.

        Raises Unavailable if joining takes more than `timeout` seconds; by default, the client's
        timeout. If no server can be reached for `ttl` seconds during the block, the partitions are
        lost: `on_lost` is called, and the end of the block raises LeaseLost. Join again to
        continue.

        Raises ValueError if a running worker uses a different `count`.
        """
        keys = self._keys
        context = RecipeCallContext.without_waiting(self._db, f"a share of {keys.name!r}", timeout)

        async def register_worker(lease: Lease) -> AsyncPartitionAssignment:
            key, read = (
                make_lease_key(keys.workers.prefix, lease.id),
                Get(prefix=keys.workers.prefix),
            )
            put = Put(key, b"%d" % self._count, lease=lease)
            about = keys.make_about_put(lease, Kind.PARTITIONS, self._count)
            state = await context.commit(put, about, read, when=key.missing, otherwise=read)
            for worker in keys.select_workers(state.found.values()):
                if worker.lease == lease.id:
                    break  # later workers check for themselves
                if worker.text != str(self._count):
                    raise ValueError(
                        f"a running worker of {keys.name!r} uses count={worker.text}, not"
                        f" {self._count}: stop all workers before you change the count"
                    )
            return AsyncPartitionAssignment(self._db, keys, self._count, lease)

        async with context.hold_lease(register_worker, ttl, on_lost) as assignment:
            yield assignment


class AsyncPartitionAssignment:
    """One worker's share of the partitions. Only one thread or task at a time can use it."""

    def __init__(self, db: AsyncClient[Any], keys: LockKeys, count: int, lease: Lease) -> None:
        self._db = db
        self._keys = keys
        self._count = count
        self._lease = lease
        self._in_use = threading.Lock()
        self._partitions: dict[int, Partition] = {}
        """The partitions that the process may work on."""
        self._releasing: list[Entry] = []
        """Partitions whose release may have been sent. Until a server has confirmed it, the request
        can still take effect, so they cannot be kept even if the share has grown again."""
        self._claimed_with: Entry | None = None
        """The worker's own entry in the condition of the last claim. Until that entry changes, a
        late request can take partitions."""

    async def rebalance(self, *, timeout: float | None = None) -> list[Partition]:  # noqa: ASYNC109
        """Release the partitions that exceed this worker's share, take free ones up to that share,
        and return those that it now has, in order. Call this regularly, between units of work,
        because new workers get no partitions until the others have called it.

        If the worker has no partition, this waits for one, and raises WaitTimeout after `timeout`
        seconds; by default, it waits indefinitely. Raises LeaseLost if the worker's lease was lost.
        After an error, continue only with partitions that are still ``held``. Raises RuntimeError
        while another call is running, and InvalidRequest if data occupies a partition's key, such
        as ``name + "/owners/0"``.
        """
        if self._in_use.locked():
            raise RuntimeError("another thread or task is rebalancing: let each one call join()")
        with self._in_use:
            return await self._rebalance(timeout)

    async def _rebalance(self, timeout: float | None) -> list[Partition]:  # noqa: ASYNC109
        keys = self._keys
        context = RecipeCallContext(self._db, f"a partition of {keys.name!r}", timeout, self._lease)
        while True:
            await self._release_excess(context)
            state = await context.commit(
                Get(prefix=keys.owners.prefix), Get(prefix=keys.workers.prefix)
            )
            owned, free = self._find_partitions(state.found)
            worker, share = self._compute_share(keys.select_workers(state.found.values()))
            self._update_partitions(dict(list(owned.items())[:share]))
            if len(owned) > share:
                self._releasing = list(owned.values())[share:]
            elif len(owned) < share and free:
                # At random, so that workers that claim at once rarely choose the same ones.
                await self._claim(
                    context, worker, random.sample(free, min(share - len(owned), len(free)))
                )
            elif worker == self._claimed_with:
                await context.commit(_rewrite(worker), when=worker)
            elif owned:
                return [self._partitions[number] for number in owned]
            else:
                with suppress(Compacted):
                    await context.retry_while_unavailable(
                        partial(self._wait_for_change, state.revision, context)
                    )

    def _find_partitions(self, found: Mapping[str, Entry]) -> tuple[dict[int, Entry], list[Key]]:
        """Return this worker's partitions by their numbers, and the keys of the free ones."""
        owned, free = {}, []
        for number in range(self._count):
            if (entry := found.get(key := f"{self._keys.owners.prefix}{number}")) is None:
                free.append(Key(key))
            elif entry.lease == self._lease.id:
                owned[number] = entry
            elif not entry.lease:
                raise InvalidRequest(f"the key {key!r} occupies a partition: move or delete it")
        return owned, free

    def _compute_share(self, workers: list[Entry]) -> tuple[Entry, int]:
        """Return this worker's entry, and how many partitions it should have. The oldest workers
        get the remainder. Raises LeaseLost if it is no longer one of them."""
        # A worker with a different count is about to be rejected.
        workers = [entry for entry in workers if entry.text == str(self._count)]
        for index, worker in enumerate(workers):
            if worker.lease == self._lease.id and self._lease.held:
                per_worker, remainder = divmod(self._count, len(workers))
                return worker, per_worker + (index < remainder)
        self._update_partitions({})
        raise LeaseLost(f"this worker has lost its partitions of {self._keys.name!r}")

    def _update_partitions(self, retained: dict[int, Entry]) -> None:
        """Update the dictionary in place, because each `Partition` looks itself up in it."""
        partitions = self._partitions
        for number in partitions.keys() - retained.keys():
            del partitions[number]
        for number, entry in retained.items():
            if number not in partitions or partitions[number].entry != entry:
                partitions[number] = Partition(self._lease, entry, number, partitions)

    async def _release_excess(self, context: RecipeCallContext) -> None:
        for batch in (batches := Batches(self._releasing)):
            with batches.shrink_if_refused(batch):
                await context.commit(*(Delete(entry.key) for entry in batch), when=batch)
        self._releasing = []

    async def _claim(self, context: RecipeCallContext, worker: Entry, keys: list[Key]) -> None:
        """Try to take as many of these partitions as fit into one transaction."""
        self._claimed_with = worker
        for batch in (batches := Batches(keys, other_ops=1)):
            with batches.shrink_if_refused(batch):
                puts = [Put(key, "", lease=self._lease) for key in batch]
                when: list[TxnGuard] = [worker, *(key.missing for key in batch)]
                if not await context.commit(_rewrite(worker), *puts, when=when):
                    await context.back_off()
                return

    async def _wait_for_change(self, after: int, context: RecipeCallContext) -> None:
        """Wait until a worker has joined or left, or a partition has changed hands."""
        async with context.db.watch(prefix=self._keys.prefix, after=after) as changes:
            await context.wait_for_event(changes)


def _rewrite(entry: Entry) -> Put:
    return Put(entry.key, entry.raw, lease=entry.lease)
