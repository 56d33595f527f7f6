"""Clients that read and write a few keys through any available member and record every
operation."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Sequence
from random import Random
from typing import Final

from harness.async_grpc_client import GrpcChannel
from harness.history import History
from kvorum._common.errors import Code
from kvorum._wire.http2.core import RpcError
from kvorum._wire.pb import etcdserverpb as pb
from kvorum.testing.history import Get, Operation, Request
from kvorum.testing.kv_model import KeyspaceState
from sim import history_proto_conversion
from sim.request_generator import (
    NO_EFFECT_ERRORS,
    RequestGenerator,
)
from tests.e2e.chaos.chaos_member import ChaosMember

REQUEST_TIMEOUT_SECONDS: Final = 3.0
RETRY_DELAY_SECONDS: Final = 0.05
"""How long a client waits after an error before it tries another member."""


class OperationHistory(History):
    """A history that also tracks the clients' progress, for use on an event loop."""

    def __init__(self, initial: KeyspaceState) -> None:
        super().__init__(initial)
        self.revision = 1
        """The highest revision in any response."""
        self.acknowledged = 0
        """The number of acknowledged writes."""
        self.failures: dict[str, int] = {}
        self._changed = asyncio.Event()

    def add(self, operation: Operation) -> None:
        super().add(operation)
        if operation.result is None:
            return
        self.revision = max(self.revision, operation.result.revision)
        if not isinstance(operation.request, Get):
            self.acknowledged += 1
            self._changed.set()

    def record_failure(self, error: RpcError) -> None:
        text = f"{Code(error.code).name}: {error.message[:60]}"
        self.failures[text] = self.failures.get(text, 0) + 1

    async def wait_for_writes(self, count: int, seconds: float) -> bool:
        """Wait for ``count`` more acknowledged writes. Return False on timeout."""
        goal = self.acknowledged + count
        try:
            async with asyncio.timeout(seconds):
                while self.acknowledged < goal:
                    self._changed.clear()
                    await self._changed.wait()
        except TimeoutError:
            return False
        return True


class MemberChannelPool:
    """Holds a client's channels to the members. The pool switches to another member after an error,
    and also at random from time to time."""

    def __init__(self, members: Sequence[ChaosMember], rng: Random) -> None:
        self.members = members
        self.rng = rng
        self._channels: dict[str, GrpcChannel] = {}
        self._current_member = rng.choice(members)

    def get_channel(self) -> GrpcChannel:
        if self.rng.random() < 0.02:
            self.switch_member()
        member = self._current_member
        if member.name not in self._channels:
            self._channels[member.name] = member.open_channel()
        return self._channels[member.name]

    @property
    def current_member(self) -> ChaosMember:
        """The member that currently receives this client's requests."""
        return self._current_member

    def switch_member(self) -> None:
        """Switch to another member, preferably a running one."""
        others = [
            member
            for member in self.members
            if member is not self._current_member and member.running
        ]
        self._current_member = self.rng.choice(others or list(self.members))

    async def close(self) -> None:
        for channel in self._channels.values():
            await channel.close()


class WorkloadClient:
    """Sends random requests, one at a time, until it is stopped."""

    def __init__(
        self,
        name: str,
        members: Sequence[ChaosMember],
        history: OperationHistory,
        rng: Random,
        key_count: int,
    ) -> None:
        self.name = name
        self.stopped = False
        self.mean_think_seconds = 0.03
        self._history = history
        self._rng = rng
        self._pool = MemberChannelPool(members, rng)
        self._requests = RequestGenerator(rng, key_count, self._make_unique_value)
        self._value_count = 0

    async def run(self) -> None:
        try:
            while not self.stopped:
                await self._send_request(self._requests.next_request())
                await asyncio.sleep(self._rng.expovariate(1 / self.mean_think_seconds))
        finally:
            await self._pool.close()

    async def _send_request(self, request: Request) -> None:
        path, message = history_proto_conversion.encode_request(request)
        start = time.monotonic()
        try:
            channel = self._pool.get_channel()
            response = await channel.unary(path, message, timeout=REQUEST_TIMEOUT_SECONDS)
        except RpcError as error:
            self._history.record_failure(error)
            if not _was_not_applied(error):
                self._history.record_unknown(self.name, request, start)
            self._pool.switch_member()
            await asyncio.sleep(RETRY_DELAY_SECONDS)
            return
        operation = self._history.record(self.name, request, start, response)
        self._requests.record_mod_revisions(operation)

    def _make_unique_value(self) -> bytes:
        self._value_count += 1
        padding = self._rng.choice([0, 0, 20, 200])
        return f"{self.name}.{self._value_count}.".encode() + b"x" * padding


class CompactionClient:
    """Requests compactions at random intervals. The target revision is at most 100 below the latest
    revision that clients have seen."""

    def __init__(
        self,
        members: Sequence[ChaosMember],
        history: OperationHistory,
        rng: Random,
        interval: float,
    ) -> None:
        self.stopped = False
        self.compact_revision = 0
        self._history = history
        self._rng = rng
        self._interval = interval
        self._pool = MemberChannelPool(members, rng)

    async def run(self) -> None:
        try:
            while not self.stopped:
                await asyncio.sleep(self._rng.expovariate(1 / self._interval))
                revision = self._history.revision - self._rng.randint(0, 100)
                if revision > max(1, self.compact_revision):
                    await self._compact(revision)
        finally:
            await self._pool.close()

    async def _compact(self, revision: int) -> None:
        request = pb.CompactionRequest(revision=revision, physical=self._rng.random() < 0.3)
        try:
            channel = self._pool.get_channel()
            await channel.unary(
                history_proto_conversion.COMPACT,
                request.SerializeToString(),
                timeout=REQUEST_TIMEOUT_SECONDS,
            )
        except RpcError as error:
            self._history.record_failure(error)
            self._pool.switch_member()
        else:
            self.compact_revision = revision


def _was_not_applied(error: RpcError) -> bool:
    """Return whether the error guarantees that the write was not applied and never will be."""
    if error.message in NO_EFFECT_ERRORS:
        return True
    return error.message.startswith("cannot connect to ") or "Connection refused" in error.message
