"""Locks that several processes can hold at the same time."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable
from contextlib import AbstractAsyncContextManager, asynccontextmanager, nullcontext, suppress
from functools import partial
from math import inf
from typing import Any, Final

from kvorum._toolkit.aio.call_context import RecipeCallContext, check_client_type
from kvorum._toolkit.descriptions import Kind, describe_process
from kvorum._toolkit.layouts.locks import LockKeys, make_lease_key
from kvorum._toolkit.lowlevel import Scan, check_int, check_nonempty_str
from kvorum.client import AsyncClient, CommitResult, Compacted, Entry, Get, Lease, LeaseLost, Put
from kvorum.recipes.claim_types import Claim

_WATCHING_WAITERS: Final = 8
_POLL_SECONDS_PER_KEY: Final = 0.2
"""A predecessor may be frozen, or have other permits. So the waiters further back also read the
keys, about five times a second between them."""


class AsyncSemaphore:
    """Like `threading.Semaphore`, but for processes on several hosts. A limited number of processes
    can hold a permit at a time.
    ::

        licenses = AsyncSemaphore(db, "licenses", permits=5)
        async with licenses.take(timeout=60):
            render()

    Permits are granted in the order in which the callers join the queue. Those that share a client
    join it one at a time, so they cannot crowd out the others. If a holder dies, its permit
    becomes free after ``ttl`` seconds.

    Each process applies its own number of `permits` to all holders, so you can change it at any
    time. A holder that freezes for longer than ``ttl`` may continue without its permit; `Claim`
    explains how to prevent late writes.
    """

    def __init__(self, db: AsyncClient[Any], name: str, permits: int) -> None:
        self._db = check_client_type(db)
        self._keys = LockKeys(check_nonempty_str("name", name))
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

        Locks, elections and read-write locks with the same name count as holders too.
        """
        position = _Position(self._keys, self._keys.prefix, self._keys.prefix, self._permits)
        return position.hold(self._db, ttl, timeout, on_lost)


class AsyncReadWriteLock:
    """A lock for any number of readers, or a single writer.
    ::

        files = AsyncReadWriteLock(db, "files")
        async with files.read():
            ...
        async with files.write(timeout=60) as claim:
            await db.commit(Put("newest-file", "7"), when=claim)

    Processes get the lock in the order in which they requested it, so readers cannot keep a writer
    waiting forever. If a holder dies, its lock is released after ``ttl`` seconds. Go's ``RWMutex``
    for etcd uses the same keys, and respects these locks.

    A holder that freezes for longer than ``ttl`` may continue without the lock; `Claim` explains
    how to prevent late writes. A reader that also requests the write lock waits for itself.
    """

    def __init__(self, db: AsyncClient[Any], name: str) -> None:
        self._db = check_client_type(db)
        self._keys = LockKeys(check_nonempty_str("name", name))

    def read(
        self,
        *,
        ttl: int = 10,
        timeout: float | None = None,
        on_lost: Callable[[], object] | None = None,
    ) -> AbstractAsyncContextManager[Claim]:
        """Wait until no writer is ahead in the queue, and hold the lock for reading while the
        ``async with`` block runs. The arguments and errors are those of `AsyncSemaphore.take`."""
        position = _Position(self._keys, self._keys.readers.prefix, self._keys.writers.prefix)
        return position.hold(self._db, ttl, timeout, on_lost)

    def write(
        self,
        *,
        ttl: int = 10,
        timeout: float | None = None,
        on_lost: Callable[[], object] | None = None,
    ) -> AbstractAsyncContextManager[Claim]:
        """Wait until nobody is ahead in the queue, and hold the lock for writing while the
        ``async with`` block runs. The arguments and errors are those of `AsyncSemaphore.take`."""
        position = _Position(self._keys, self._keys.writers.prefix, self._keys.prefix)
        return position.hold(self._db, ttl, timeout, on_lost)


class _Position:
    """A place in the queue, with a key in ``own_prefix``. It waits until fewer than ``permits``
    contenders in ``blockers`` are older. A lock has no permits, and waits until there is none.

    Only the first waiters watch all keys. The others watch the one before their own, which is
    deleted, or written again when its owner has advanced far enough.
    """

    def __init__(self, keys: LockKeys, own_prefix: str, blockers: str, permits: int = 0) -> None:
        self._keys, self._own_prefix, self._blockers = keys, own_prefix, blockers
        self._permits, self._max_older = permits, max(permits - 1, 0)
        self._value = describe_process(Kind.SEMAPHORE if permits else Kind.READ_WRITE_LOCK, permits)
        self._front = permits + _WATCHING_WAITERS if permits > 1 else 0
        """With up to this many older keys, a waiter watches all. With a single permit, nobody has
        to: its predecessor is the last to leave."""
        self._limit = self._front + 3
        """How many of the newest keys to read, or 0 for all. Besides the front, these are this
        waiter's key, one more, and the key that may describe that one."""

    @asynccontextmanager
    async def hold(
        self,
        db: AsyncClient[Any],
        ttl: int,
        seconds: float | None,
        on_lost: Callable[[], object] | None,
    ) -> AsyncIterator[Claim]:
        context = RecipeCallContext(db, f"a queue position in {self._own_prefix!r}", seconds)
        self._context = context
        # Without turns, a thousand tasks would each renew a lease while they wait.
        async with (
            context.take_turn(self._permits) if self._permits else nullcontext(),
            context.hold_lease(self._wait, ttl, on_lost) as claim,
        ):
            yield claim

    async def _wait(self, lease: Lease) -> Claim:
        context, key = self._context, make_lease_key(self._own_prefix, lease.id)
        put, read = Put(key, self._value, lease=lease), Get(key)
        state = await context.commit(put, *self._scan(0), read, when=key.missing, otherwise=read)
        self._entry, self._must_signal = state.found[key], False
        is_current = state.succeeded
        while True:
            created = self._entry.create_revision
            if not is_current:
                state = await context.commit(*self._scan(created), read)
            if key not in state.found or state.found[key].create_revision != created:
                raise LeaseLost(f"the queue position was lost: {key}")
            self._entry, is_current = state.found[key], False
            contenders = self._keys.select_contenders(state.found.values())
            if 0 < self._limit <= len(state.found) != len(contenders):
                self._limit = 0  # the keys of other recipes may have hidden some contenders
                continue
            older = {one.key: one for one in reversed(contenders) if one.create_revision < created}
            self._must_signal |= 0 < self._front <= len(older)
            with suppress(Compacted):  # some keys may have been deleted: check again
                if await context.retry_while_unavailable(partial(self._advance, older, state)):
                    return Claim(lease, self._entry)

    def _scan(self, created_by: int) -> list[Scan]:
        keys = self._keys
        scan = partial(
            Scan,
            limit=self._limit,
            reverse=True,
            by_creation=True,
            created_by=created_by,
            with_values=True,
        )
        if self._limit or self._blockers != keys.prefix:
            return [scan(self._blockers)]
        start, end = keys.lease_range
        return [
            scan("", start=start, end=end),
            scan(keys.readers.prefix),
            scan(keys.writers.prefix),
        ]

    async def _advance(self, older: dict[str, Entry], state: CommitResult) -> bool:
        """Return True when it is this waiter's turn, or False if the keys must be read again."""
        context, after = self._context, state.revision
        await self._signal(len(older))
        if len(older) <= self._max_older:
            return True
        context.check_deadline()
        if len(older) > self._front:
            predecessor = next(iter(older))
            async with context.db.watch(predecessor, after=after) as changes:
                seconds = sum(state.counts[:-1]) * _POLL_SECONDS_PER_KEY if self._front else inf
                await context.poll_event(changes, seconds)
            return False
        async with context.db.watch(prefix=self._blockers, after=after) as changes:
            while len(older) > self._max_older:
                change = await context.wait_for_event(changes)
                # New keys are behind this one in the queue, so they do not matter.
                if change.entry is None or not change.entry.lease:
                    if change.key == self._entry.key:
                        return False
                    older.pop(change.key, None)
                    await self._signal(len(older))
        return True

    async def _signal(self, older: int) -> None:
        """Tell the next waiter that it is among the first."""
        if self._must_signal and older < self._front:
            key, read = self._entry.key, Get(self._entry.key)
            put = Put(key, self._value, lease=self._entry.lease)
            state = await self._context.commit(put, read, when=self._entry, otherwise=read)
            if key not in state.found:
                raise LeaseLost(f"the queue position was lost: {key}")
            self._entry, self._must_signal = state.found[key], False
