"""Test fair scheduling between clients. The tests use a fake clock that advances by one second per
step."""

from __future__ import annotations

import asyncio

import pytest

from harness.async_runner import async_test
from kvorum._common import scheduler as module
from kvorum._common.scheduler import FairScheduler


class FakeFairSchedulerJob:
    """A client's job with a fixed number of steps. If `fails` is set, the last step raises an
    exception."""

    def __init__(
        self, client: str, steps: int, step_log: list[str], *, fails: bool = False
    ) -> None:
        self.client = client
        self.remaining = steps
        self.step_log = step_log
        self.fails = fails
        self.error: Exception | None = None

    def step(self) -> bool:
        self.step_log.append(self.client)
        self.remaining -= 1
        if not self.remaining and self.fails:
            raise RuntimeError("broken")
        return self.remaining > 0

    def fail(self, error: Exception) -> None:
        self.error = error


@pytest.fixture
def step_log(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """Return a list that records which client each step belonged to. The fake clock uses the length
    of this list as the current time."""
    step_log: list[str] = []
    monkeypatch.setattr(module, "perf_counter", lambda: float(len(step_log)))
    monkeypatch.setattr(module, "TIME_SLICE_SECONDS", 3.0)
    return step_log


@async_test
async def test_scheduler_alternates_clients_and_yields_to_event_loop(step_log: list[str]) -> None:
    scheduler = FairScheduler(asyncio.get_running_loop())
    for _ in range(5):
        scheduler.add("a", FakeFairSchedulerJob("a", 4, step_log))
    scheduler.add("b", FakeFairSchedulerJob("b", 2, step_log))
    totals = [0]
    while totals[-1] < 22:
        await asyncio.sleep(0)
        totals.append(len(step_log))
    assert totals == [*range(0, 22, 3), 22]
    assert step_log[:4] == ["a", "b", "a", "b"]


@async_test
async def test_failing_job_does_not_block_other_clients(step_log: list[str]) -> None:
    scheduler = FairScheduler(asyncio.get_running_loop())
    failing = FakeFairSchedulerJob("a", 1, step_log, fails=True)
    scheduler.add("a", failing)
    scheduler.add("b", FakeFairSchedulerJob("b", 5, step_log))
    while len(step_log) < 6:  # noqa: ASYNC110 - waits for event loop iterations
        await asyncio.sleep(0)
    assert isinstance(failing.error, RuntimeError)
