"""The calls of Kvorum's clients. Each method prepares its data, and returns what is timed."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import ExitStack
from typing import Any

from bench.api.workload import NO_LIMIT, Call, Profile, Workload, expect
from kvorum import AsyncClient, Client, Transaction, recipes


class Calls:
    def __init__(self, db: Client, workload: Workload, stack: ExitStack) -> None:
        self._db, self._stack = db, stack
        self._name, self._value, self._pairs = workload

    def get(self) -> Call:
        self._db.put(self._name, self._value)
        return lambda: expect(self._db.get(self._name).value, self._value)  # type: ignore[union-attr]

    def put(self) -> Call:
        return lambda: self._db.put(self._name, self._value)

    def put_with_ttl(self) -> Call:
        return lambda: self._db.put(self._name, self._value, ttl=600)

    def delete(self) -> Call:
        return lambda: (self._db.put(self._name, self._value), self._db.delete(self._name))

    def range(self) -> Call:
        if not self._db.count(prefix=f"{self._name}/"):
            self._db.put_many(self._pairs)

        def call() -> None:
            found = {entry.key: entry.value for entry in self._db.range(prefix=f"{self._name}/")}
            expect(len(found), len(self._pairs))

        return call

    def put_many(self) -> Call:
        return lambda: self._db.put_many(self._pairs)

    def transact(self) -> Call:
        def rewrite(tx: Transaction) -> None:
            tx.get(self._name)
            tx.put(self._name, self._value)

        return lambda: self._db.transact(rewrite)

    def watch(self) -> Call:
        changes = self._stack.enter_context(self._db.watch(self._name))
        return lambda: expect(self._db.put(self._name, self._value), next(changes).revision)

    def typed_get(self) -> Call:
        typed, profile = self._db.typed(Profile), Profile(1, self._value.decode())
        typed.put(self._name, profile)
        return lambda: expect(typed.get(self._name).value, profile)  # type: ignore[union-attr]

    def typed_put(self) -> Call:
        typed, profile = self._db.typed(Profile), Profile(1, self._value.decode())
        return lambda: typed.put(self._name, profile)

    def mirror(self) -> Call:
        self._db.put(self._name, self._value)
        mirror = self._stack.enter_context(self._db.mirror(prefix=self._name))
        return lambda: expect(mirror[self._name].value, self._value)

    def lock(self) -> Call:
        return _hold(lambda: self._db.lock(self._name))

    def semaphore(self) -> Call:
        return _hold(recipes.Semaphore(self._db, self._name, 5).take)

    def read_lock(self) -> Call:
        return _hold(recipes.ReadWriteLock(self._db, self._name).read)

    def barrier(self) -> Call:
        return recipes.Barrier(self._db, self._name, 1).wait

    def partitions(self) -> Call:
        partitions = recipes.Partitions(self._db, self._name, count=4)
        return self._stack.enter_context(partitions.join()).rebalance

    def counter(self) -> Call:
        return recipes.Counter(self._db, self._name).add

    def rate_limiter(self) -> Call:
        return recipes.RateLimiter(self._db, self._name, NO_LIMIT, per=60).wait

    def queue(self) -> Call:
        queue = recipes.Queue(self._db, self._name)

        def call() -> None:
            queue.put(self._value)
            with queue.take() as job:
                expect(job.value, self._value)

        return call

    def backlog(self) -> Call:
        queue = recipes.Queue(self._db, self._name)

        def call() -> None:
            for _ in range(queue.put_many(self._pairs.values())):
                with queue.take() as job:
                    expect(job.value, self._value)

        return call


def _hold(make_context: Callable[[], Any]) -> Call:
    def call() -> None:
        with make_context():
            pass

    return call


class AsyncCalls:
    """Each method is the call itself. The blocking client has prepared its data."""

    def __init__(self, db: AsyncClient, workload: Workload) -> None:
        self._db = db
        self._name, self._value, self._pairs = workload
        self._queue = recipes.AsyncQueue(db, self._name)
        self.counter = recipes.AsyncCounter(db, self._name).add
        self.rate_limiter = recipes.AsyncRateLimiter(db, self._name, NO_LIMIT, per=60).wait

    async def get(self) -> None:
        expect((await self._db.get(self._name)).value, self._value)  # type: ignore[union-attr]

    def put(self) -> Awaitable[object]:
        return self._db.put(self._name, self._value)

    async def range(self) -> None:
        found = {entry.key: entry.value async for entry in self._db.range(prefix=f"{self._name}/")}
        expect(len(found), len(self._pairs))

    def put_many(self) -> Awaitable[object]:
        return self._db.put_many(self._pairs)

    async def lock(self) -> None:
        async with self._db.lock(self._name):
            pass

    async def queue(self) -> None:
        await self._queue.put(self._value)
        async with self._queue.take() as job:
            expect(job.value, self._value)
