"""Locks that several programs can hold at the same time."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable
from contextlib import AbstractAsyncContextManager, asynccontextmanager, suppress
from functools import partial
from typing import Any

from kvorum.client import AsyncClient, Compacted, Get, Lease, Lost
from kvorum.client.arguments import label, whole
from kvorum.recipes.aio.waiting import Waiting, checked
from kvorum.recipes.places import Place


class AsyncSemaphore:
    """Like `threading.Semaphore`, but for programs on several hosts. A limited number of programs
    can hold a place at a time.
    ::

        licenses = AsyncSemaphore(db, "licenses", places=5)
        async with licenses.take(timeout=60):
            render()

    Programs get a place in the order in which they asked for it. If a holder dies, its place
    becomes free after ``ttl`` seconds.

    All programs must use the same number of `places`. A holder that freezes for longer than ``ttl``
    may continue without its place; `Place` explains how to prevent late writes. Every waiting
    program is notified whenever another one joins or leaves the queue, so no more than a few
    hundred should wait. Do not create other keys that start with ``name + "/"``.
    """

    def __init__(self, db: AsyncClient[Any], name: str, places: int) -> None:
        self._db = checked(db)
        self._name = label("name", name)
        self._places = whole("places", places, 1)

    def take(
        self,
        *,
        ttl: int = 10,
        timeout: float | None = None,
        on_lost: Callable[[], object] | None = None,
    ) -> AbstractAsyncContextManager[Place]:
        """Wait for a free place, and hold it while the ``async with`` block runs.

        Raises Busy if there is none within `timeout` seconds. By default, this waits indefinitely;
        0 tries once. If the program dies, the place becomes free after `ttl` seconds. If the place
        is lost during the block, `on_lost` is called, and the end of the block raises Lost.

        This keeps waiting through outages. After one that lasts longer than `ttl`, the program
        continues at the end of the queue.
        """
        line = f"{self._name}/"
        return _turn(
            self._db, line, line, places=self._places, ttl=ttl, timeout=timeout, on_lost=on_lost
        )


class AsyncReadWriteLock:
    """A lock for any number of readers, or a single writer.
    ::

        files = AsyncReadWriteLock(db, "files")
        async with files.read():
            ...
        async with files.write(timeout=60) as place:
            await db.commit(Put("files/newest", "7"), when=place.entry)

    Programs get the lock in the order in which they asked for it, so readers cannot keep a writer
    waiting forever. If a holder dies, its lock is released after ``ttl`` seconds. Go's ``RWMutex``
    for etcd uses the same keys, and respects these locks.

    A holder that freezes for longer than ``ttl`` may continue without the lock; `Place` explains
    how to prevent late writes. A reader that also asks for the write lock waits for itself. Every
    waiting program is notified whenever another one joins or leaves the queue, so no more than a
    few hundred should wait. Do not create other keys that start with ``name + "/"``.
    """

    def __init__(self, db: AsyncClient[Any], name: str) -> None:
        self._db = checked(db)
        self._name = label("name", name)

    def read(
        self,
        *,
        ttl: int = 10,
        timeout: float | None = None,
        on_lost: Callable[[], object] | None = None,
    ) -> AbstractAsyncContextManager[Place]:
        """Wait until no writer is ahead in the queue, and hold the lock for reading while the
        ``async with`` block runs. The arguments and errors are those of `AsyncSemaphore.take`."""
        own, others = f"{self._name}/read/", f"{self._name}/write/"
        return _turn(self._db, own, others, ttl=ttl, timeout=timeout, on_lost=on_lost)

    def write(
        self,
        *,
        ttl: int = 10,
        timeout: float | None = None,
        on_lost: Callable[[], object] | None = None,
    ) -> AbstractAsyncContextManager[Place]:
        """Wait until nobody is ahead in the queue, and hold the lock for writing while the
        ``async with`` block runs. The arguments and errors are those of `AsyncSemaphore.take`."""
        own, others = f"{self._name}/write/", f"{self._name}/"
        return _turn(self._db, own, others, ttl=ttl, timeout=timeout, on_lost=on_lost)


@asynccontextmanager
async def _turn(
    db: AsyncClient[Any],
    own: str,
    others: str,
    *,
    places: int = 1,
    ttl: int,
    timeout: float | None,  # noqa: ASYNC109
    on_lost: Callable[[], object] | None,
) -> AsyncIterator[Place]:
    """Join the queue with a key under the prefix ``own``, and wait until fewer than ``places`` keys
    under ``others`` are older than that key."""
    waiting = Waiting(db, f"a place in {own!r}", timeout)

    async def line_up(lease: Lease) -> Place:
        key = f"{own}{lease.id:x}"
        await waiting.enroll(key, lease)
        while True:
            line = await waiting.commit(Get(key), Get(prefix=others))
            entry = line.found.get(key)
            if entry is None:
                raise Lost(f"the place in the queue was lost: {key}")
            first = entry.create_revision
            older = {other.key for other in line.found.values() if other.create_revision < first}
            if len(older) < places:
                return Place(lease, entry)
            with suppress(Compacted):  # some keys may have been deleted: check again
                await waiting.persist(partial(shorter, older, line.revision))

    async def shorter(older: set[str], after: int) -> None:
        async with waiting.db.watch(prefix=others, after=after) as changes:
            while len(older) >= places:
                change = await waiting.next(changes)
                # New keys are behind this one in the queue, so only deletions matter.
                if change.entry is None:
                    older.discard(change.key)

    async with waiting.holding(line_up, ttl, on_lost) as place:
        yield place
