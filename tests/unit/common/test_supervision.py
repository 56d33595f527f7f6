"""Tests that failures of tasks and threads are logged, and reach their owners."""

from __future__ import annotations

import asyncio
import inspect
import json
from unittest.mock import AsyncMock, Mock

import pytest

from harness.async_runner import async_test
from kvorum._common import supervision
from kvorum._common.supervision import BackgroundTasks


def fail() -> None:
    raise KeyError("injected")


@async_test
async def test_owner_handles_failure_before_anything_else_runs(
    capfd: pytest.CaptureFixture[str],
) -> None:
    events: list[str] = []

    async def leave_change_half_done() -> None:
        asyncio.get_running_loop().call_soon(events.append, "commit")
        fail()

    await BackgroundTasks(on_failure=lambda _: events.append("stop")).spawn(
        leave_change_half_done()
    )
    assert events == ["stop", "commit"]
    entry = json.loads(capfd.readouterr().err)
    assert entry["error"] == "KeyError('injected')"
    assert "leave_change_half_done" in entry["stacktrace"]


@async_test
async def test_cancellation_is_not_a_failure(capfd: pytest.CaptureFixture[str]) -> None:
    on_failure, late = Mock(), asyncio.sleep(0)
    tasks = BackgroundTasks(on_failure=on_failure)
    running = tasks.spawn(asyncio.Event().wait())
    await asyncio.sleep(0)
    await tasks.stop()
    await asyncio.wait([never_started := tasks.spawn(late)])
    assert running.cancelled()
    assert never_started.cancelled()
    assert inspect.getcoroutinestate(late) == inspect.CORO_CLOSED
    assert not on_failure.called
    assert not capfd.readouterr().err


@async_test
async def test_failure_in_task_group_is_logged_with_its_own_traceback(
    capfd: pytest.CaptureFixture[str],
) -> None:
    async def run_child() -> None:
        fail()

    async def run_group() -> None:
        async with asyncio.TaskGroup() as group:
            group.create_task(run_child())

    await BackgroundTasks(on_failure=supervision.keep_running).spawn(run_group())
    assert "run_child" in json.loads(capfd.readouterr().err)["stacktrace"]


def test_thread_failure_reaches_its_owner(capfd: pytest.CaptureFixture[str]) -> None:
    errors: list[BaseException] = []
    supervision.start_thread("example", fail, on_failure=errors.append).join()
    assert [type(error) for error in errors] == [KeyError]
    assert json.loads(capfd.readouterr().err)["thread"] == "example"


@async_test
async def test_work_is_restarted_until_it_returns(
    monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(supervision, "RESTART_DELAY_SECONDS", 0)
    results = [KeyError(), OSError(), "done"]
    assert await supervision.run_with_restarts(AsyncMock(side_effect=results)) == "done"
    supervision.start_thread_with_restarts("example", work := Mock(side_effect=results)).join()
    assert work.call_count == 3
    assert capfd.readouterr().err.count("a background task failed") == 4
