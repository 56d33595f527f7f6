"""Tests that timers and tasks stop when the server stops."""

from __future__ import annotations

import asyncio

from harness.async_runner import async_test
from kvorum._member.server.task_manager import TaskManager


@async_test
async def test_all_timers_with_same_callback_are_canceled() -> None:
    loop = asyncio.get_running_loop()
    called: list[str] = []
    tasks = TaskManager(loop)

    def record_call() -> None:
        called.append("work")

    tasks.call_later(0, record_call)
    tasks.call_later(0, record_call)
    tasks.cancel_timers()
    tasks.call_later(0, record_call)  # simulates a disk operation that completes during shutdown
    barrier = loop.create_future()
    loop.call_later(0, barrier.set_result, None)
    await barrier
    assert called == []

    tasks = TaskManager(loop)
    tasks.call_later(0, record_call)
    tasks.call_later(0, record_call)
    barrier = loop.create_future()
    loop.call_later(0, barrier.set_result, None)
    await barrier
    assert called == ["work", "work"]


@async_test
async def test_tasks_spawned_after_stop_do_not_run() -> None:
    tasks = TaskManager(asyncio.get_running_loop())
    started: list[str] = []

    async def record_start(name: str) -> None:
        started.append(name)

    await tasks.spawn(record_start("before"))
    await tasks.stop()
    await asyncio.wait([tasks.spawn(record_start("after"))])
    assert started == ["before"]
