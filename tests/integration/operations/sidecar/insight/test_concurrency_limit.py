"""The Insight service limits concurrent requests and avoids redundant work."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any

import pytest

from harness.async_runner import poll_until
from harness.auth_enabled_member import run_member_with_auth
from harness.embedded_member import async_test, run_embedded_member
from harness.inprocess_sidecar_accessor import get_sidecar_insight
from kvorum._member.server.sidecar.request_forwarder import (
    MAX_CONCURRENT_REQUESTS,
    MAX_QUEUED_REQUESTS,
)
from kvorum._operations.sidecar.insight.handlers.base import InsightHandler
from kvorum.embed import Member
from tests.integration.operations.sidecar.insight.async_insight_client import (
    QUERY_METHODS,
    call_insight,
    get_insight_rpc,
)

pytestmark = pytest.mark.realtime


class GatedHandler(InsightHandler):
    """A handler that blocks until the test opens its gate, and counts the requests in progress."""

    active = 0

    def __init__(self, original: InsightHandler, response: Any, gate: asyncio.Event) -> None:
        super().__init__(original.insight)
        self.request_type = original.request_type
        self.response, self.gate = response, gate

    async def handle_local(self, request: Any) -> Any:
        GatedHandler.active += 1
        await self.gate.wait()
        GatedHandler.active -= 1
        return self.response()


async def block_handlers(member: Member, *rpcs: Any) -> asyncio.Event:
    """Make the handlers of ``rpcs`` block until the returned event is set."""
    handlers, gate = (await get_sidecar_insight(member))._handlers, asyncio.Event()
    for rpc in rpcs:
        handlers[rpc.name] = GatedHandler(handlers[rpc.name], rpc.response, gate)
    return gate


@async_test
async def test_all_methods_share_one_queue(tmp_path: Path) -> None:
    async with run_embedded_member(tmp_path) as (member, client):
        gate = await block_handlers(member, *QUERY_METHODS)
        calls = [asyncio.create_task(call_insight(client, rpc.name)) for rpc in QUERY_METHODS * 3]
        queue = member.server.insight._limiter._waiting
        await poll_until(lambda: len(queue) + GatedHandler.active == len(calls))
        assert GatedHandler.active == MAX_CONCURRENT_REQUESTS
        gate.set()
        await asyncio.gather(*calls)
        assert GatedHandler.active == 0


@async_test
async def test_requests_beyond_queue_limit_are_rejected(tmp_path: Path) -> None:
    async with run_embedded_member(tmp_path) as (member, client):
        gate = await block_handlers(
            member, next(rpc for rpc in QUERY_METHODS if rpc.name == "Space")
        )
        capacity = MAX_CONCURRENT_REQUESTS + MAX_QUEUED_REQUESTS
        calls = [asyncio.create_task(call_insight(client, "Space")) for _ in range(capacity + 10)]
        await poll_until(lambda: sum(call.done() for call in calls) == 10)
        gate.set()
        results = await asyncio.gather(*calls, return_exceptions=True)
        rejected = [result for result in results if isinstance(result, BaseException)]
        assert len(rejected) == 10
        assert "too many requests" in str(rejected[0])


@async_test
async def test_users_without_roles_share_cached_response(tmp_path: Path) -> None:
    async with run_member_with_auth(tmp_path) as server:
        roleless = await server.login("roleless")
        await roleless.call(get_insight_rpc("Events"))
        service = await get_sidecar_insight(server.member)
        handler: Any = service._handlers["Events"]
        call_count, original = 0, handler.handle_local

        async def counting_handle(request: Any) -> Any:
            nonlocal call_count
            call_count += 1
            return await original(request)

        handler.handle_local = counting_handle
        # Never expire the cache.
        service._public_responses["Events", False]._finished_at = float("inf")
        calls = (roleless.call(get_insight_rpc("Events"), since=number) for number in range(50))
        responses = await asyncio.gather(*calls)
        assert call_count == 0
        assert responses[0].events == responses[-1].events
