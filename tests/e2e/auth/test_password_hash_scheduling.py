"""Tests that password hashing jobs are scheduled fairly among clients. The tests control when each
job finishes."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Callable
from threading import Event

import pytest

from harness.async_runner import async_test
from kvorum._common import errors
from kvorum._member.server.authn.password_hashing import PasswordHasher

CPU_COUNT = os.cpu_count() or 1


class GatedPasswordHasher:
    """Runs fake hashing jobs, each of which blocks until the test sets its event in ``gates``. When
    a job finishes, the name of its client is appended to ``completed``."""

    def __init__(self, budget_bytes: int = 1 << 28) -> None:
        self.completed: list[str] = []
        self.backpressure_events: list[bool] = []
        self.gates: list[Event] = []
        self.loop = asyncio.get_running_loop()
        self.passwords = PasswordHasher(
            4, self.loop, budget_bytes=budget_bytes, on_busy_change=self.backpressure_events.append
        )

    def submit_job(self, client: str) -> asyncio.Task[None]:
        return asyncio.ensure_future(self.passwords._run_in_thread(self._make_job(client), client))

    def _make_job(self, client: str) -> Callable[[], None]:
        gate = Event()

        def run_job() -> None:
            self.loop.call_soon_threadsafe(self.gates.append, gate)
            gate.wait()
            self.completed.append(client)

        return run_job

    async def wait_until_started(self, count: int) -> None:
        """Wait until ``count`` jobs have started on a thread."""
        while len(self.gates) < count:  # noqa: ASYNC110 - worker threads add the gates
            await asyncio.sleep(0)

    def open_all_gates(self) -> None:
        for gate in self.gates:
            gate.set()


@async_test
async def test_hashing_threads_are_shared_fairly_between_clients() -> None:
    hasher = GatedPasswordHasher()
    flood = [hasher.submit_job("many") for _ in range(50)]
    await hasher.wait_until_started(CPU_COUNT)
    normal_job = hasher.submit_job("one")
    # Release the jobs one at a time. Otherwise, many of them could finish while the thread that
    # runs ``normal_job`` is still waiting for a CPU.
    while not normal_job.done() and len(hasher.completed) <= 3 * CPU_COUNT:
        started = len(hasher.gates)
        hasher.gates[started - CPU_COUNT].set()
        await hasher.wait_until_started(started + 1)
    assert len(hasher.completed) <= 3 * CPU_COUNT
    while not all(task.done() for task in flood):
        hasher.open_all_gates()
        await asyncio.sleep(0)
    assert hasher.backpressure_events == [True, False]
    hasher.passwords.close()


@async_test
async def test_canceling_jobs_does_not_gain_extra_threads() -> None:
    hasher = GatedPasswordHasher()
    for _ in range(5):
        canceled = [hasher.submit_job("many") for _ in range(CPU_COUNT)]
        await hasher.wait_until_started(CPU_COUNT)
        for task in canceled:
            task.cancel()
        await asyncio.sleep(0)
    assert len(hasher.gates) == CPU_COUNT
    hasher.open_all_gates()
    await asyncio.wait(canceled)
    hasher.passwords.close()


@async_test
async def test_queue_limit_rejects_only_the_flooding_client() -> None:
    hasher = GatedPasswordHasher(budget_bytes=256 << 10)  # enough for two waiting jobs
    flood = [hasher.submit_job("many") for _ in range(CPU_COUNT + 3)]
    await hasher.wait_until_started(CPU_COUNT)
    normal_job = hasher.submit_job("one")
    with pytest.raises(errors.MemoryBudgetExhausted):
        await flood.pop()
    for number in range(CPU_COUNT, CPU_COUNT + 4):
        hasher.open_all_gates()
        await hasher.wait_until_started(min(number + 1, CPU_COUNT + 3))
    hasher.open_all_gates()
    await asyncio.wait([*flood, normal_job])
    assert sorted(hasher.completed) == ["many"] * (CPU_COUNT + 2) + ["one"]
    hasher.passwords.close()
