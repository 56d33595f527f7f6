"""Tests for the limit on how many calls can be waiting for the member to catch up."""

from __future__ import annotations

import asyncio
from collections.abc import Coroutine
from unittest.mock import Mock

from kvorum.common.types import UNAUTHENTICATED_PRINCIPAL
from kvorum.member.api.method_table import MethodAccessLevel, StreamingKind
from kvorum.member.api.rpc.auth_interceptor import MAX_WAITING_CALLS, AuthInterceptor
from tests.harness.embedded_member import async_test


@async_test
async def test_burst_is_limited_and_canceled_calls_free_their_slots() -> None:
    tasks: list[asyncio.Task[None]] = []

    def spawn(_: object, coroutine: Coroutine[None, None, None]) -> asyncio.Task[None]:
        tasks.append(asyncio.create_task(coroutine))
        return tasks[-1]

    server, call = Mock(), Mock()
    server.tasks.spawn_request_handler = spawn
    server.authn.authenticator.identify_caller.return_value = UNAUTHENTICATED_PRINCIPAL
    method = Mock(access=MethodAccessLevel.ROLES, kind=StreamingKind.UNARY)
    handler = AuthInterceptor(server).wrap_handler(method, Mock())
    for _ in range(2):
        tasks.clear()
        for _ in range(MAX_WAITING_CALLS + 1):
            handler(call, b"request")
        for task in tasks:
            task.cancel()
        await asyncio.wait(tasks)
        assert len(tasks) == MAX_WAITING_CALLS
