"""Tests that workers pass on results and errors, and that only hung ones are killed."""

from __future__ import annotations

import asyncio
import itertools
import os
import signal
import time
from collections.abc import Iterator
from typing import Any

import pytest

from harness.embedded_member import async_test
from kvorum._common import worker_processes
from kvorum._common.worker_processes import Worker, WorkerError, WorkerStalledError
from kvorum._member.backend import BackendError, CorruptRecordError
from kvorum._member.mvcc.index.layered_index import IndexMismatchError

pytestmark = pytest.mark.realtime


@pytest.fixture(autouse=True)
def short_poll_interval(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(worker_processes, "POLL_INTERVAL_SECONDS", 0.01)


@pytest.fixture
def worker() -> Iterator[Worker]:
    with Worker(raises=(BackendError,), stall_timeout=0.2, niceness=1) as worker:
        yield worker


def test_results_and_errors_are_passed_on(worker: Worker) -> None:
    large = bytes(3 << 20)
    assert list(worker.iterate(itertools.repeat, large, 2)) == [large, large]
    assert worker.call(print, "this is not a message") is None
    assert worker.call(os.nice, 0) == min(os.nice(0) + 1, 19)
    with pytest.raises(CorruptRecordError, match="revision 1 is damaged") as caught:
        worker.call(
            exec, "import kvorum._member.backend as b; raise b.CorruptRecordError([b'\\1'])"
        )
    assert caught.value.revisions == [b"\1"]
    with pytest.raises(WorkerError, match="ValueError: invalid literal"):
        worker.call(int, "not in `raises`")


def test_crash_has_exit_code(worker: Worker) -> None:
    with pytest.raises(WorkerError, match="has exited") as caught:
        worker.call(os.abort)
    assert caught.value.exit_code == -signal.SIGABRT


def test_compiled_exception_is_passed_on() -> None:
    job = f"import {IndexMismatchError.__module__} as m; raise m.IndexMismatchError('stale')"
    with (
        Worker(raises=(IndexMismatchError,)) as worker,
        pytest.raises(IndexMismatchError, match="stale"),
    ):
        worker.call(exec, job)


@pytest.mark.parametrize(
    ("job", "logged"),
    [
        ("1 / 0", ["ZeroDivisionError", "stacktrace", "<string>:1"]),
        ("import os; os.abort()", ["exited unexpectedly", "Fatal Python error: Aborted"]),
        ("raise SystemExit('more than fits into a pipe ' * 9000 + '!')", ["!"]),
    ],
    ids=["exception", "crash", "long output"],
)
def test_failure_is_logged(job: str, logged: list[str], capfd: pytest.CaptureFixture[str]) -> None:
    with Worker() as worker, pytest.raises(WorkerError):
        worker.call(exec, job)
    output = capfd.readouterr().err
    assert all(text in output for text in logged), output


def test_successful_worker_logs_nothing(capfd: pytest.CaptureFixture[str]) -> None:
    with Worker() as worker:
        worker.call(os.getpid)
    assert not capfd.readouterr().err


def test_only_worker_without_progress_is_killed(worker: Worker) -> None:
    worker.call(exec, "import time\nwhile time.process_time() < 0.6: pass")
    with pytest.raises(WorkerStalledError, match="has made no progress"):
        worker.call(time.sleep, 1000)


def test_worker_that_stops_reading_is_killed(worker: Worker) -> None:
    os.kill(worker.call(os.getpid), signal.SIGSTOP)
    with pytest.raises(WorkerStalledError):
        worker.call(len, bytes(1 << 20))  # more than fits into the pipe


def test_should_stop_kills_worker() -> None:
    deadline = time.monotonic() + 0.1
    with Worker(should_stop=lambda: time.monotonic() > deadline) as worker:
        with pytest.raises(WorkerError, match="was stopped"):
            worker.call(time.sleep, 1000)
        assert worker.process is not None
        assert worker.process.wait() == -signal.SIGKILL


def test_generator_ends_without_its_reader(worker: Worker) -> None:
    assert next(worker.iterate(itertools.count)) == 0
    assert worker.process is not None
    worker._pipes[1].close()  # as if this process had exited
    assert worker.process.wait(60) == 1


@pytest.mark.parametrize("delay", [0, 0.001, 0.05])
@async_test
async def test_cancellation_leaves_no_process(delay: float) -> None:
    worker = Worker()
    task = asyncio.create_task(worker.call_and_close(time.sleep, 1000))
    await asyncio.sleep(delay)
    task.cancel()
    await asyncio.wait([task])
    assert worker.process is None or worker.process.returncode == -signal.SIGKILL


def test_timeout_excludes_time_spent_suspended(
    worker: Worker, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The timeout is based on how many times the worker has been polled. Elapsed time would be
    misleading, because it includes periods in which both the parent and the worker were suspended.
    """
    polls: list[Any] = []

    def fake_progress(pid: int) -> object:
        polls.append(pid)
        return len(polls) < 5 and len(polls)

    monkeypatch.setattr(worker_processes, "_read_process_activity", fake_progress)
    with pytest.raises(WorkerStalledError):
        worker.call(time.sleep, 1000)
    assert len(polls) == 5 + 20
