"""Tests for calls that wait for the member to catch up before their caller is refused."""

from __future__ import annotations

import asyncio
from collections.abc import Coroutine
from unittest.mock import Mock

from harness.embedded_member import async_test
from kvorum._common.types import UNAUTHENTICATED_PRINCIPAL
from kvorum._member.api.method_table import MethodAccessLevel, StreamingKind
from kvorum._member.api.rpc.auth_interceptor import AuthInterceptor
from kvorum._wire.http2.core import frames
from kvorum._wire.http2.server import GrpcMethod
from kvorum._wire.http2.server.memory_budget import MemoryBudget
from tests.integration.wire.http2.connection_driver import InMemoryHttp2Client


@async_test
async def test_waiting_calls_are_limited_only_by_memory_and_can_be_canceled() -> None:
    tasks: list[asyncio.Task[None]] = []

    def spawn(_: object, coroutine: Coroutine[None, None, None]) -> asyncio.Task[None]:
        tasks.append(asyncio.create_task(coroutine))
        return tasks[-1]

    server, budget = Mock(), MemoryBudget(64 << 20)
    server.tasks.spawn_request_handler = spawn
    server.authn.authenticator.identify_caller.return_value = UNAUTHENTICATED_PRINCIPAL
    spec = Mock(access=MethodAccessLevel.ROLES, kind=StreamingKind.UNARY)
    methods = {"/t.S/Now": GrpcMethod(AuthInterceptor(server).wrap_handler(spec, Mock()))}
    drivers = [InMemoryHttp2Client(methods, budget=budget) for _ in range(8)]
    sids = range(1, 1000, 2)
    for driver in drivers:
        for sid in sids:
            driver.send(driver.build_request(sid))
    assert 2000 < len(tasks) < 4000
    assert budget.requests == 0
    for driver in drivers:
        driver.send(b"".join(frames.encode_rst_stream(sid, 8) for sid in sids))
    await asyncio.wait(tasks)
    assert budget.retained == 0
