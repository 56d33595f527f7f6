"""Partitions that are shared among workers that come and go."""

from __future__ import annotations

import random
import threading
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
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
)
from kvorum.client.lock_keys import check_has_lease
from kvorum.recipes.claim_types import Partition

_MAX_PARTITIONS: Final = 1024
"""Every call of `AsyncPartitionAssignment.rebalance` reads one key for each partition."""
_MAX_BATCH_OPS: Final = 64
"""Partitions per transaction. By default, etcd allows 128 operations."""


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
        self._name = check_nonempty_str("name", name)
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
        context = RecipeCallContext.without_waiting(self._db, f"a share of {self._name!r}", timeout)

        async def register_worker(lease: Lease) -> AsyncPartitionAssignment:
            key = _make_worker_key(self._name, lease.id)
            about = make_about_put(self._name, lease, Kind.PARTITIONS, self._count)
            await context.create_leased_key(key, lease, b"%d" % self._count, about)
            state = await context.commit(Get(prefix=f"{self._name}/workers/"))
            for worker in _list_workers(self._name, state):
                if worker.lease == lease.id:
                    break  # later workers check for themselves
                if worker.text != str(self._count):
                    raise ValueError(
                        f"a running worker of {self._name!r} uses count={worker.text}, not"
                        f" {self._count}: stop all workers before you change the count"
                    )
            return AsyncPartitionAssignment(self._db, self._name, self._count, lease)

        async with context.hold_lease(register_worker, ttl, on_lost) as assignment:
            yield assignment


class AsyncPartitionAssignment:
    """One worker's share of the partitions. Only one thread or task at a time can use it."""

    def __init__(self, db: AsyncClient[Any], name: str, count: int, lease: Lease) -> None:
        self._db = db
        self._name = name
        self._count = count
        self._lease = lease
        self._in_use = threading.Lock()
        self._partitions: dict[int, Partition] = {}
        """The partitions that the process may work on."""
        self._releasing: list[Entry] = []
        """Partitions whose release may have been sent. Until a server has confirmed it, the request
        can still take effect, so they cannot be kept even if the share has grown again."""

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
        context = RecipeCallContext(
            self._db, f"a partition of {self._name!r}", timeout, self._lease
        )
        while True:
            await self._release_excess(context)
            state = await context.commit(
                Get(prefix=f"{self._name}/owners/"), Get(prefix=f"{self._name}/workers/")
            )
            owners = {n: state.found.get(self._make_owner_key(n)) for n in range(self._count)}
            for owner in filter(None, owners.values()):
                check_has_lease(owner, self._name)
            owned = {
                n: entry for n, entry in owners.items() if entry and entry.lease == self._lease.id
            }
            free = [number for number, entry in owners.items() if entry is None]
            share = self._compute_share(state)
            retained = dict(list(owned.items())[:share])
            self._update_partitions(retained)
            if len(owned) > share:
                self._releasing = list(owned.values())[share:]
            elif len(owned) < share and free:
                await self._claim_partitions(free, share - len(owned), context)
            elif owned:
                return [self._partitions[number] for number in owned]
            else:
                with suppress(Compacted):
                    await context.retry_while_unavailable(
                        partial(self._wait_for_change, state.revision, context)
                    )

    def _make_owner_key(self, number: int) -> Key:
        return Key(f"{self._name}/owners/{number}")

    def _compute_share(self, state: CommitResult) -> int:
        """Return how many partitions this worker should have. The oldest workers get the
        remainder. Raises LeaseLost if it is no longer one of the workers."""
        workers = _list_workers(self._name, state)
        # A worker with a different count is about to be rejected.
        leases = [entry.lease for entry in workers if entry.text == str(self._count)]
        if not self._lease.held or self._lease.id not in leases:
            self._update_partitions({})
            raise LeaseLost(f"this worker has lost its partitions of {self._name!r}")
        per_worker, remainder = divmod(self._count, len(leases))
        return per_worker + (leases.index(self._lease.id) < remainder)

    def _update_partitions(self, retained: dict[int, Entry]) -> None:
        """Update the dictionary in place, because each `Partition` looks itself up in it."""
        partitions = self._partitions
        for number in partitions.keys() - retained.keys():
            del partitions[number]
        for number, entry in retained.items():
            if number not in partitions or partitions[number].entry != entry:
                partitions[number] = Partition(self._lease, entry, number, partitions)

    async def _release_excess(self, context: RecipeCallContext) -> None:
        while batch := self._releasing[:_MAX_BATCH_OPS]:
            await context.commit(*(Delete(entry.key) for entry in batch), when=batch)
            del self._releasing[:_MAX_BATCH_OPS]

    async def _claim_partitions(
        self, free: list[int], count: int, context: RecipeCallContext
    ) -> None:
        # At random, so that workers that claim at the same time rarely choose the same ones.
        keys = [
            self._make_owner_key(n)
            for n in random.sample(free, min(count, len(free), _MAX_BATCH_OPS))
        ]
        puts = [Put(key, "", lease=self._lease) for key in keys]
        if not await context.commit(*puts, when=[key.missing for key in keys]):
            await context.back_off()

    async def _wait_for_change(self, after: int, context: RecipeCallContext) -> None:
        """Wait until a worker has joined or left, or a partition has changed hands."""
        async with context.db.watch(prefix=f"{self._name}/", after=after) as changes:
            await context.wait_for_event(changes)


def _make_worker_key(name: str, lease_id: int) -> str:
    return f"{name}/workers/{lease_id:x}"


def _list_workers(name: str, state: CommitResult) -> list[Entry]:
    """Return the workers' keys, oldest first, without any data that has the same prefix."""
    leased = [entry for entry in state.found.values() if entry.lease]
    workers = [entry for entry in leased if entry.key == _make_worker_key(name, entry.lease)]
    return sorted(workers, key=lambda entry: entry.create_revision)
