"""Tests how often periodic work wakes the event loop."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

import pytest

from kvorum._common.thread_pool import poll_in_thread
from kvorum._member.server.task_manager import TaskManager


class ManualLoop:
    def __init__(self) -> None:
        self.now = 1234.567
        self.timers: dict[float, Callable[[], None]] = {}

    def time(self) -> float:
        return self.now

    def call_at(self, when: float, callback: Callable[[], None]) -> Any:
        self.timers[when] = callback
        return SimpleNamespace(cancel=lambda: self.timers.pop(when, None))

    def wake_up(self, delay: float = 0.0) -> None:
        (when,) = self.timers
        self.now = when + delay
        self.timers.pop(when)()


@pytest.fixture
def loop() -> ManualLoop:
    return ManualLoop()


@pytest.mark.parametrize("delay", [-0.001, 0.0, 0.03])
def test_jobs_share_wakeups_even_if_they_were_added_later(loop: Any, delay: float) -> None:
    tasks, calls = TaskManager(loop), []
    tasks.call_every(0.1, lambda: calls.append("."))
    loop.now += 0.037
    tasks.call_every(0.3, lambda: calls.append("x"))
    for _ in range(300):
        loop.wake_up(delay)
    assert "".join(calls) == "...x" * 100


def test_missed_calls_are_skipped(loop: Any) -> None:
    started_at, calls = loop.now, []
    TaskManager(loop).call_every(0.1, lambda: calls.append(loop.now - started_at))
    loop.wake_up(0.25)
    loop.wake_up()
    assert calls == pytest.approx([0.35, 0.4])


def test_failing_job_does_not_stop_the_others(loop: Any) -> None:
    tasks = TaskManager(loop)
    tasks.call_every(1, [].pop)
    tasks.call_every(1, tasks.cancel_timers)
    with pytest.raises(IndexError):
        loop.wake_up()
    loop.wake_up()
    assert not loop.timers


@pytest.mark.asyncio
async def test_polling_ends_with_a_result_or_an_error() -> None:
    assert await poll_in_thread(["found", None, False].pop, 0.001) == "found"
    with pytest.raises(IndexError):
        await poll_in_thread([None].pop, 0.001)


@pytest.mark.asyncio
async def test_canceled_polling_ends_its_thread() -> None:
    others = set(threading.enumerate())
    task = asyncio.create_task(poll_in_thread(lambda: None, 3600))
    await asyncio.sleep(0)
    (thread,) = set(threading.enumerate()) - others
    task.cancel()
    await asyncio.to_thread(thread.join, 60)
    assert not thread.is_alive()
