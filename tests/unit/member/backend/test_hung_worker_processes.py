"""Tests that hung worker processes are killed and slow ones are not."""

from __future__ import annotations

import os
import signal
from typing import Any

import pytest

from kvorum.common import worker_processes
from kvorum.common.worker_processes import WorkerProcess, WorkerStalledError, run_worker_process

TIMEIT_ARGS = ("timeit", "-n", "1", "-r", "1")


@pytest.fixture(autouse=True)
def short_poll_interval(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(worker_processes, "POLL_INTERVAL_SECONDS", 0.01)


def test_busy_worker_may_exceed_timeout() -> None:
    result = run_worker_process(*TIMEIT_ARGS, "sum(range(10_000_000))", stall_timeout=0.02)
    assert result.code == 0
    assert b"loop" in result.output


def test_worker_without_progress_is_killed() -> None:
    with pytest.raises(WorkerStalledError, match="timeit has made no progress"):
        run_worker_process(*TIMEIT_ARGS, "import time; time.sleep(1000)", stall_timeout=1.0)


def test_failed_worker_reports_reason() -> None:
    result = run_worker_process(*TIMEIT_ARGS, "raise ValueError('because')")
    assert result.code == 1
    assert result.reason == "ValueError: because"


def test_member_shutdown_kills_worker() -> None:
    assert (
        run_worker_process(
            *TIMEIT_ARGS, "import time; time.sleep(1000)", should_stop=lambda: True
        ).code
        < 0
    )


def test_worker_that_stops_reading_is_killed(monkeypatch: pytest.MonkeyPatch) -> None:
    """The data is larger than the pipe buffer, so the write blocks."""
    monkeypatch.setattr(worker_processes, "STALL_TIMEOUT_SECONDS", 0.5)
    worker = WorkerProcess(*TIMEIT_ARGS, "import time; time.sleep(1000)")
    with pytest.raises(WorkerStalledError):
        worker.write(bytes(1 << 20))
    worker.close()


def test_output_reaches_eof_when_worker_exits() -> None:
    worker = WorkerProcess(*TIMEIT_ARGS, "1")
    assert b"loop" in worker.output.read()
    worker.close()
    worker.close()


def test_timeout_excludes_time_spent_suspended(monkeypatch: pytest.MonkeyPatch) -> None:
    """The timeout is based on how many times the worker has been polled. Elapsed time would be
    misleading, because it includes periods in which both the parent and the worker were suspended.
    """
    polls: list[Any] = []

    def fake_progress(pid: int) -> object:
        polls.append(pid)
        return len(polls) < 5 and len(polls)

    monkeypatch.setattr(worker_processes, "_read_process_activity", fake_progress)
    worker = WorkerProcess(*TIMEIT_ARGS, "import time; time.sleep(1000)")
    worker._watchdog._stall_timeout = 10 * worker_processes.POLL_INTERVAL_SECONDS
    os.kill(worker.pid, signal.SIGSTOP)
    with pytest.raises(WorkerStalledError):
        worker.output.read()
    assert len(polls) == 15
    worker.close()
