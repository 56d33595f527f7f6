"""Clients that read and write a few keys at whichever member answers, and write everything down."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from random import Random
from typing import Final

from kvorum.common.errors import Code
from kvorum.common.h2.core import RpcError
from kvorum.common.pb import etcdserverpb as pb
from kvorum.testing.history import Get, Operation, Request
from sim import words
from sim.workload import (
    NO_EFFECT,
    RequestGenerator,
)
from tests.e2e.chaos.members import ChaosMember
from tests.harness.channels import Channel

TIMEOUT: Final = 3.0
PATIENCE: Final = 0.05
"""Seconds until a client that was refused looks for another member."""


class Records:
    """What all clients asked, and what they were told."""

    def __init__(self) -> None:
        self.operations: list[Operation] = []
        self.revision = 1
        """The newest that anybody was told of."""
        self.acknowledged = 0
        """How many writes were."""
        self.failures: dict[str, int] = {}
        self._changed = asyncio.Event()

    def add(self, operation: Operation) -> None:
        self.operations.append(operation)
        if operation.result is None:
            return
        self.revision = max(self.revision, operation.result.revision)
        if not isinstance(operation.request, Get):
            self.acknowledged += 1
            self._changed.set()

    def failed(self, error: RpcError) -> None:
        text = f"{Code(error.code).name}: {error.message[:60]}"
        self.failures[text] = self.failures.get(text, 0) + 1

    async def progress(self, count: int, seconds: float) -> bool:
        """Whether so many more writes are acknowledged within some time."""
        goal = self.acknowledged + count
        try:
            async with asyncio.timeout(seconds):
                while self.acknowledged < goal:
                    self._changed.clear()
                    await self._changed.wait()
        except TimeoutError:
            return False
        return True


class Connections:
    """One client's channels to the members, of which it uses one until it has a reason not to."""

    def __init__(self, members: Sequence[ChaosMember], chance: Random) -> None:
        self.members = members
        self.chance = chance
        self._channels: dict[str, Channel] = {}
        self._at = chance.choice(members)

    def channel(self) -> Channel:
        if self.chance.random() < 0.02:
            self.move()
        at = self._at
        if at.name not in self._channels:
            self._channels[at.name] = at.channel()
        return self._channels[at.name]

    @property
    def at(self) -> ChaosMember:
        """Where the last channel leads."""
        return self._at

    def move(self) -> None:
        """Go to another member."""
        others = [each for each in self.members if each is not self._at and each.running]
        self._at = self.chance.choice(others or list(self.members))

    async def close(self) -> None:
        for channel in self._channels.values():
            await channel.close()


class Client:
    """Sends one request after the other until it is stopped."""

    def __init__(
        self, name: str, members: Sequence[ChaosMember], records: Records, chance: Random, keys: int
    ) -> None:
        self.name = name
        self.stopped = False
        self.think = 0.03
        self._records = records
        self._chance = chance
        self._connections = Connections(members, chance)
        self._requests = RequestGenerator(chance, keys, self._value)
        self._written = 0

    async def run(self) -> None:
        try:
            while not self.stopped:
                await self._ask(self._requests.next())
                await asyncio.sleep(self._chance.expovariate(1 / self.think))
        finally:
            await self._connections.close()

    async def _ask(self, request: Request) -> None:
        path, message = words.encode(request)
        loop = asyncio.get_running_loop()
        start = loop.time()
        try:
            channel = self._connections.channel()
            answer = await channel.unary(path, message, timeout=TIMEOUT)
        except RpcError as error:
            self._records.failed(error)
            if not isinstance(request, Get) and not _was_not_done(error):
                self._records.add(Operation(self.name, request, start, loop.time()))
            self._connections.move()
            await asyncio.sleep(PATIENCE)
            return
        operation = Operation(self.name, request, start, loop.time(), words.decode(request, answer))
        self._records.add(operation)
        self._requests.remember(operation)

    def _value(self) -> bytes:
        self._written += 1
        padding = self._chance.choice([0, 0, 20, 200])
        return f"{self.name}.{self._written}.".encode() + b"x" * padding


class Compactor:
    """Compacts now and then, some revisions behind what was last heard of."""

    def __init__(
        self, members: Sequence[ChaosMember], records: Records, chance: Random, interval: float
    ) -> None:
        self.stopped = False
        self.compacted = 0
        self._records = records
        self._chance = chance
        self._interval = interval
        self._connections = Connections(members, chance)

    async def run(self) -> None:
        try:
            while not self.stopped:
                await asyncio.sleep(self._chance.expovariate(1 / self._interval))
                revision = self._records.revision - self._chance.randint(0, 100)
                if revision > max(1, self.compacted):
                    await self._compact(revision)
        finally:
            await self._connections.close()

    async def _compact(self, revision: int) -> None:
        request = pb.CompactionRequest(revision=revision, physical=self._chance.random() < 0.3)
        try:
            channel = self._connections.channel()
            await channel.unary(words.COMPACT, request.SerializeToString(), timeout=TIMEOUT)
        except RpcError as error:
            self._records.failed(error)
            self._connections.move()
        else:
            self.compacted = revision


def _was_not_done(error: RpcError) -> bool:
    """Whether the error says for certain that a write had no effect, and never will."""
    if error.message in NO_EFFECT:
        return True
    return error.message.startswith("cannot connect to ") or "Connection refused" in error.message
