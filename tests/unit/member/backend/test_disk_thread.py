from __future__ import annotations

import asyncio
import threading
from typing import Any

import pytest

from harness.async_runner import async_test
from harness.polling import HANG_SECONDS
from kvorum._member.backend.disk_thread import DiskThread


class DiskJobResultCollector:
    """A callback that collects results in order and signals when all of them have arrived."""

    def __init__(self, expected_count: int) -> None:
        self.results: list[Any] = []
        self._expected_count = expected_count
        self._complete = asyncio.Event()
        self._thread = threading.get_ident()

    def __call__(self, result: Any) -> None:
        assert threading.get_ident() == self._thread, "callback ran outside the event loop"
        self.results.append(result)
        if len(self.results) == self._expected_count:
            self._complete.set()

    async def wait(self) -> list[Any]:
        async with asyncio.timeout(HANG_SECONDS):
            await self._complete.wait()
        return self.results


@async_test
async def test_jobs_run_in_order_on_one_thread_with_callbacks_on_loop() -> None:
    disk = DiskThread("test-disk", asyncio.get_running_loop())
    results = DiskJobResultCollector(50)
    threads = set()

    def record_thread(number: int) -> int:
        threads.add(threading.current_thread().name)
        return number

    for number in range(50):
        disk.submit(lambda number=number: record_thread(number), results)
    assert await results.wait() == list(range(50))
    assert threads == {"test-disk"}
    disk.close()


@pytest.mark.parametrize("error", [OSError("disk"), SystemExit(3), KeyboardInterrupt()])
@async_test
async def test_job_exception_becomes_result_and_next_job_runs(
    error: BaseException,
) -> None:
    disk = DiskThread("test-disk", asyncio.get_running_loop())
    results = DiskJobResultCollector(2)

    def raise_error() -> None:
        raise error

    disk.submit(raise_error, results)
    disk.submit(lambda: "after", results)
    assert await results.wait() == [error, "after"]
    disk.close()


@async_test
async def test_close_finishes_submitted_jobs() -> None:
    disk = DiskThread("test-disk", asyncio.get_running_loop())
    done: list[int] = []
    gate = threading.Event()
    disk.submit(gate.wait, lambda result: None)
    for number in range(3):
        disk.submit(lambda number=number: done.append(number), lambda result: None)
    gate.set()
    disk.close()
    assert done == [0, 1, 2]
