from __future__ import annotations

import asyncio

import pytest

from kvorum._common import errors
from kvorum._member.server.job_limiter import JobLimiter
from tests.unit.member.server.membership_harness import run_in_new_loop


class JobLimiterHarness:
    """A job limiter whose jobs keep running until the test tells them to finish. ``started`` lists
    the jobs in the order in which they started."""

    def __init__(self, max_running: int, max_waiting: int = 100) -> None:
        self.limiter = JobLimiter(max_running, max_waiting)
        self.started: list[str] = []
        self._finish_events: dict[str, asyncio.Event] = {}

    async def submit_job(self, name: str) -> asyncio.Task[None]:
        """Submit a job. The first letter of ``name`` identifies the client."""
        self._finish_events[name] = asyncio.Event()

        async def run_job() -> None:
            async with self.limiter.acquire_slot(name[0]):
                self.started.append(name)
                await self._finish_events[name].wait()

        task = asyncio.ensure_future(run_job())
        await asyncio.sleep(0)
        return task

    async def finish_job(self, name: str) -> None:
        self._finish_events[name].set()
        for _ in range(3):
            await asyncio.sleep(0)


@run_in_new_loop
async def test_clients_are_scheduled_fairly() -> None:
    harness = JobLimiterHarness(2)
    for name in ("a1", "a2", "a3", "a4", "b1", "c1"):
        await harness.submit_job(name)
    assert harness.started == ["a1", "a2"]
    for name in ("a2", "a1", "a3", "b1", "c1", "a4"):
        await harness.finish_job(name)
    assert harness.started == ["a1", "a2", "b1", "a3", "c1", "a4"]
    await harness.submit_job("d1")
    await harness.submit_job("d2")
    assert harness.started[6:] == ["d1", "d2"]


@run_in_new_loop
async def test_client_cannot_monopolize_wait_queue() -> None:
    harness = JobLimiterHarness(1, max_waiting=4)
    for number in range(5):
        await harness.submit_job(f"a{number}")
    with pytest.raises(errors.RequestTooManyRequests):
        await (await harness.submit_job("a5"))
    others = [await harness.submit_job(f"b{number}") for number in range(2)]
    assert not any(task.done() for task in others)
    with pytest.raises(errors.RequestTooManyRequests):
        await (await harness.submit_job("b2"))


@run_in_new_loop
async def test_canceled_or_expired_waiter_does_not_leak_slot() -> None:
    harness = JobLimiterHarness(1)
    await harness.submit_job("a1")
    waiting = await harness.submit_job("b1")
    waiting.cancel()
    await harness.finish_job("a1")
    await harness.submit_job("d1")
    assert harness.started == ["a1", "d1"]


@run_in_new_loop
async def test_canceled_waiters_leave_the_queue() -> None:
    harness = JobLimiterHarness(1)
    await harness.submit_job("a1")
    waiting = [await harness.submit_job(name) for name in ("b1", "c1", "c2", "c3")]
    for task in reversed(waiting):
        assert harness.limiter.has_waiters
        task.cancel()
        await asyncio.wait([task])
    assert not harness.limiter.has_waiters


@run_in_new_loop
async def test_slot_granted_to_canceled_waiter_goes_to_next_waiter() -> None:
    harness = JobLimiterHarness(1)
    await harness.submit_job("a1")
    canceled = await harness.submit_job("b1")
    await harness.submit_job("c1")
    harness.limiter._release_slot()  # hand a1's slot to b1, which has not woken up yet
    canceled.cancel()
    for _ in range(3):
        await asyncio.sleep(0)
    assert harness.started == ["a1", "c1"]
