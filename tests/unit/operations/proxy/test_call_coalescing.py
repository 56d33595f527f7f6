"""Tests for calls to the cluster that several clients of the proxy share."""

from __future__ import annotations

import asyncio

import pytest

from harness.async_runner import async_test, poll_until
from kvorum._common.futures import shield
from kvorum._operations.proxy.call_coalescing import CallCoalescer, WaiterSet, cancel_waiters


@pytest.mark.parametrize("has_started", [False, True])
@async_test
async def test_call_ends_with_its_last_waiter(has_started: bool) -> None:
    coalescer, tasks = CallCoalescer(0), asyncio.all_tasks()
    response: asyncio.Future[bytes] = asyncio.Future()

    async def send() -> bytes:
        return await shield(response)

    first: WaiterSet = set()
    second: WaiterSet = set()
    for key in range(10):
        coalescer.join_next_call(key, send, first)
    shared = coalescer.join_next_call(0, send, second)
    if has_started:
        await asyncio.sleep(0)
    cancel_waiters(first)
    await poll_until(lambda: len(asyncio.all_tasks() - tasks) == 1)
    later = coalescer.join_next_call(1, send, second)
    response.set_result(b"ok")
    assert await asyncio.gather(shared, later) == [b"ok", b"ok"]
