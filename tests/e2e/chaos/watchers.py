"""Clients that watch, lose their member, and go on at another one where they were."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from random import Random
from typing import Final

from kvorum.common.h2.client.calls import StreamCall
from kvorum.common.h2.core import RpcError
from kvorum.common.pb import etcdserverpb as pb
from kvorum.testing.watch_guarantees import Watch
from sim import words
from sim.workload import (
    PROGRESS,
    create_request,
    record_response,
    successor,
)
from tests.e2e.chaos.clients import PATIENCE, Connections
from tests.e2e.chaos.members import ChaosMember
from tests.e2e.chaos.serving import Serving

SILENCE: Final = 3.0
"""Seconds without a word after which a watcher asks for progress, and then goes elsewhere."""

ASKED_FOR: Final = -1
"""The watch id of a progress notice for all watches of a stream."""


class Watcher:
    """One range, watched in a chain of watches; ``watches`` has them all, and ``servings`` by
    their names who served them."""

    def __init__(
        self,
        name: str,
        members: Sequence[ChaosMember],
        chance: Random,
        key: bytes,
        end: bytes,
        *,
        start: int,
        prev: bool = False,
    ) -> None:
        self.name = name
        self.stopped = False
        self.watches = [Watch(key, end, start, prev=prev, name=f"{name} #0")]
        self.servings: dict[str, Serving] = {}
        self.errors: list[str] = []
        self._chance = chance
        self._connections = Connections(members, chance)
        self._told = asyncio.Event()

    @property
    def current(self) -> Watch:
        return self.watches[-1]

    async def run(self) -> None:
        try:
            while not self.stopped:
                await self._watch(self.current)
                if not self.stopped:
                    self._connections.move()
                    await asyncio.sleep(PATIENCE)
                    self._succeed()
        finally:
            await self._connections.close()

    async def _watch(self, watch: Watch) -> None:
        """Until the stream ends, or stays silent for too long."""
        try:
            channel = self._connections.channel()
            self.servings[watch.name] = self._connections.at.serving_now()
            stream = await channel.stream(words.WATCH)
            async with stream:
                await stream.send(create_request(watch, self._chance))
                await self._read(stream, watch)
        except RpcError as error:
            self.errors.append(str(error))
        finally:
            self.servings[watch.name].close()

    async def _read(self, stream: StreamCall, watch: Watch) -> None:
        asked = False
        while True:
            try:
                async with asyncio.timeout(SILENCE / 2):
                    message = await stream.recv()
            except TimeoutError:
                if asked:
                    return
                asked = True
                await stream.send(PROGRESS)
                continue
            if message is None or self._take(watch, message):
                return
            asked = False
            if self._chance.random() < 0.002:
                return  # leaves, and comes back

    def _take(self, watch: Watch, message: bytes) -> bool:
        """Write a response down; whether it is the last."""
        made = pb.WatchResponse.FromString(message)
        if made.watch_id == ASKED_FOR and not self.servings[watch.name].orders_notices():
            return False
        if made.canceled:
            self.errors.append(f"canceled: {made.cancel_reason} {made.compact_revision}")
        record_response(watch, made)
        self._told.set()
        return bool(made.canceled)

    def _succeed(self) -> None:
        made = successor(self.current)
        made.name = f"{self.name} #{len(self.watches)}"
        self.watches.append(made)

    def reached(self) -> int:
        """The revision up to which it has been told everything."""
        return max(watch.reached() for watch in self.watches)

    async def reach(self, revision: int, seconds: float) -> bool:
        """Whether it is told of a revision within some time."""
        try:
            async with asyncio.timeout(seconds):
                while self.reached() < revision:
                    self._told.clear()
                    await self._told.wait()
        except TimeoutError:
            return False
        return True
