"""What an application does with redis-py in place of each call in `bench.api.kvorum_calls`."""

from __future__ import annotations

import json
from collections.abc import Awaitable
from contextlib import ExitStack
from typing import Any, Final

from bench.api.workload import Call, Profile, Workload, expect

_LOCK_OPTIONS: Final = {"timeout": 10, "sleep": 0.001}
"""By default, a waiter would only look ten times per second."""


class Calls:
    def __init__(self, db: Any, workload: Workload, stack: ExitStack) -> None:
        self._db, self._stack = db, stack
        self._name, self._value, self._pairs = workload

    def get(self) -> Call:
        self._db.set(self._name, self._value)
        return lambda: expect(self._db.get(self._name), self._value)

    mirror = get

    def put(self) -> Call:
        return lambda: self._db.set(self._name, self._value)

    def put_with_ttl(self) -> Call:
        return lambda: self._db.set(self._name, self._value, ex=600)

    def delete(self) -> Call:
        return lambda: (self._db.set(self._name, self._value), self._db.delete(self._name))

    def range(self) -> Call:
        if not self._db.exists(self._name):
            self._db.hset(self._name, mapping=self._pairs)
        return lambda: expect(len(self._db.hgetall(self._name)), len(self._pairs))

    def put_many(self) -> Call:
        return lambda: self._db.mset(self._pairs)

    def transact(self) -> Call:
        def rewrite(pipe: Any) -> None:
            pipe.get(self._name)
            pipe.multi()
            pipe.set(self._name, self._value)

        return lambda: self._db.transaction(rewrite, self._name)

    def watch(self) -> Call:
        channel = self._stack.enter_context(self._db.pubsub())
        channel.subscribe(self._name)
        messages = channel.listen()
        next(messages)

        def call() -> None:
            pipe = self._db.pipeline(transaction=False)
            pipe.set(self._name, self._value).publish(self._name, self._value).execute()
            expect(next(messages)["data"], self._value)

        return call

    def typed_get(self) -> Call:
        self.typed_put()()
        profile = Profile(1, self._value.decode())
        return lambda: expect(Profile(**json.loads(self._db.get(self._name))), profile)

    def typed_put(self) -> Call:
        profile = Profile(1, self._value.decode())
        return lambda: self._db.set(self._name, json.dumps(vars(profile)))

    def lock(self) -> Call:
        def call() -> None:
            with self._db.lock(self._name, **_LOCK_OPTIONS):
                pass

        return call

    semaphore = read_lock = barrier = lock

    def partitions(self) -> Call:
        self._db.sadd(self._name, "worker")
        return lambda: self._db.smembers(self._name)

    def counter(self) -> Call:
        return lambda: self._db.incr(self._name)

    def rate_limiter(self) -> Call:
        return lambda: self._db.pipeline().incr(self._name).expire(self._name, 60).execute()

    def queue(self) -> Call:
        def call() -> None:
            self._db.lpush(self._name, self._value)
            self._take()

        return call

    def backlog(self) -> Call:
        def call() -> None:
            for _ in range(self._db.lpush(self._name, *self._pairs.values())):
                self._take()

        return call

    def _take(self) -> None:
        taken = f"{self._name}/taken"
        job = self._db.blmove(self._name, taken, 0, "RIGHT", "LEFT")
        expect(job, self._value)
        self._db.lrem(taken, 1, job)


class AsyncCalls:
    def __init__(self, db: Any, workload: Workload) -> None:
        self._db = db
        self._name, self._value, self._pairs = workload

    async def get(self) -> None:
        expect(await self._db.get(self._name), self._value)

    def put(self) -> Awaitable[object]:
        return self._db.set(self._name, self._value)  # type: ignore[no-any-return]

    async def range(self) -> None:
        expect(len(await self._db.hgetall(self._name)), len(self._pairs))

    async def put_many(self) -> None:
        await self._db.mset(self._pairs)

    async def lock(self) -> None:
        async with self._db.lock(self._name, **_LOCK_OPTIONS):
            pass

    async def counter(self) -> None:
        await self._db.incr(self._name)

    async def rate_limiter(self) -> None:
        await self._db.pipeline().incr(self._name).expire(self._name, 60).execute()

    async def queue(self) -> None:
        taken = f"{self._name}/taken"
        await self._db.lpush(self._name, self._value)
        job = await self._db.blmove(self._name, taken, 0, "RIGHT", "LEFT")
        expect(job, self._value)
        await self._db.lrem(taken, 1, job)
