"""Locks that several processes can hold at the same time."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable
from contextlib import AbstractAsyncContextManager, asynccontextmanager, suppress
from functools import partial
from typing import Any

from kvorum.client import AsyncClient, Compacted, Get, Lease, LeaseLost
from kvorum.client.validation import check_int, check_nonempty_str
from kvorum.recipes.aio.call_context import RecipeCallContext, check_client_type
from kvorum.recipes.claim_types import Claim


class AsyncSemaphore:
    """Like `threading.Semaphore`, but for processes on several hosts. A limited number of processes
    can hold a permit at a time.
    ::

        licenses = AsyncSemaphore(db, "licenses", permits=5)
        async with licenses.take(timeout=60):
            render()

    Permits are granted in the order in which they were requested. If a holder dies, its permit
    becomes free after ``ttl`` seconds.

    All processes must use the same number of `permits`. A holder that freezes for longer than
    ``ttl`` may continue without its permit; `Claim` explains how to prevent late writes. Every
    waiting process is notified whenever another one joins or leaves the queue, so no more than a
    few hundred should wait. Do not create other keys that start with ``name + "/"``.
    """

    def __init__(self, db: AsyncClient[Any], name: str, permits: int) -> None:
        self._db = check_client_type(db)
        self._name = check_nonempty_str("name", name)
        self._permits = check_int("permits", permits, 1)

    def take(
        self,
        *,
        ttl: int = 10,
        timeout: float | None = None,
        on_lost: Callable[[], object] | None = None,
    ) -> AbstractAsyncContextManager[Claim]:
        """Wait for a free permit, and hold it while the ``async with`` block runs.

        Raises WaitTimeout if there is none within `timeout` seconds. By default, this waits
        indefinitely; 0 tries once. If the process dies, the permit becomes free after `ttl`
        seconds. If the permit is lost during the block, `on_lost` is called, and the end of the
        block raises LeaseLost.

        This keeps waiting through outages. After one that lasts longer than `ttl`, the process
        continues at the end of the queue.
        """
        prefix = f"{self._name}/"
        return _acquire_in_order(
            self._db,
            prefix,
            prefix,
            permits=self._permits,
            ttl=ttl,
            timeout=timeout,
            on_lost=on_lost,
        )


class AsyncReadWriteLock:
    """A lock for any number of readers, or a single writer.
    ::

        files = AsyncReadWriteLock(db, "files")
        async with files.read():
            ...
        async with files.write(timeout=60) as claim:
            await db.commit(Put("files/newest", "7"), when=claim.entry)

    Processes get the lock in the order in which they requested it, so readers cannot keep a writer
    waiting forever. If a holder dies, its lock is released after ``ttl`` seconds. Go's ``RWMutex``
    for etcd uses the same keys, and respects these locks.

    A holder that freezes for longer than ``ttl`` may continue without the lock; `Claim` explains
    how to prevent late writes. A reader that also requests the write lock waits for itself. Every
    waiting process is notified whenever another one joins or leaves the queue, so no more than a
    few hundred should wait. Do not create other keys that start with ``name + "/"``.
    """

    def __init__(self, db: AsyncClient[Any], name: str) -> None:
        self._db = check_client_type(db)
        self._name = check_nonempty_str("name", name)

    def read(
        self,
        *,
        ttl: int = 10,
        timeout: float | None = None,
        on_lost: Callable[[], object] | None = None,
    ) -> AbstractAsyncContextManager[Claim]:
        """Wait until no writer is ahead in the queue, and hold the lock for reading while the
        ``async with`` block runs. The arguments and errors are those of `AsyncSemaphore.take`."""
        own_prefix, blocker_prefix = f"{self._name}/read/", f"{self._name}/write/"
        return _acquire_in_order(
            self._db, own_prefix, blocker_prefix, ttl=ttl, timeout=timeout, on_lost=on_lost
        )

    def write(
        self,
        *,
        ttl: int = 10,
        timeout: float | None = None,
        on_lost: Callable[[], object] | None = None,
    ) -> AbstractAsyncContextManager[Claim]:
        """Wait until nobody is ahead in the queue, and hold the lock for writing while the
        ``async with`` block runs. The arguments and errors are those of `AsyncSemaphore.take`."""
        own_prefix, blocker_prefix = f"{self._name}/write/", f"{self._name}/"
        return _acquire_in_order(
            self._db, own_prefix, blocker_prefix, ttl=ttl, timeout=timeout, on_lost=on_lost
        )


@asynccontextmanager
async def _acquire_in_order(
    db: AsyncClient[Any],
    own_prefix: str,
    blocker_prefix: str,
    *,
    permits: int = 1,
    ttl: int,
    timeout: float | None,  # noqa: ASYNC109
    on_lost: Callable[[], object] | None,
) -> AsyncIterator[Claim]:
    """Join the queue with a key under the prefix ``own_prefix``, and wait until fewer than
    ``permits`` keys under ``blocker_prefix`` are older than that key."""
    context = RecipeCallContext(db, f"a queue position in {own_prefix!r}", timeout)

    async def enqueue_and_wait(lease: Lease) -> Claim:
        key = f"{own_prefix}{lease.id:x}"
        await context.create_leased_key(key, lease)
        while True:
            queue = await context.commit(Get(key), Get(prefix=blocker_prefix))
            entry = queue.found.get(key)
            if entry is None:
                raise LeaseLost(f"the queue position was lost: {key}")
            own_revision = entry.create_revision
            older = {
                other.key for other in queue.found.values() if other.create_revision < own_revision
            }
            if len(older) < permits:
                return Claim(lease, entry)
            with suppress(Compacted):  # some keys may have been deleted: check again
                await context.retry_while_unavailable(
                    partial(wait_for_predecessors, older, queue.revision)
                )

    async def wait_for_predecessors(older: set[str], after: int) -> None:
        async with context.db.watch(prefix=blocker_prefix, after=after) as changes:
            while len(older) >= permits:
                change = await context.wait_for_event(changes)
                # New keys are behind this one in the queue, so only deletions matter.
                if change.entry is None:
                    older.discard(change.key)

    async with context.hold_lease(enqueue_and_wait, ttl, on_lost) as claim:
        yield claim
