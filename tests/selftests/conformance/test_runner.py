"""Tests for interrupting and resuming a conformance run."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from pathlib import Path
from unittest.mock import patch

from tests.suites.conformance import runner
from tests.suites.conformance.suites import Job

JOBS = [Job("e2e/TestGood"), Job("e2e/TestBad"), Job("e2e/TestGood", round=2)]


def run_jobs(
    directory: Path, *, interrupt_at: Job | None = None, fail_fast: bool = False
) -> tuple[list[Job], list[str]]:
    """Start or resume a run. Return the jobs that finished during this call, and the results of all
    jobs that have finished so far."""
    finished = []

    async def run_fake_test(job: Job, bin_dir: Path, log_path: Path) -> int:
        if job == interrupt_at:
            for task in asyncio.all_tasks():
                task.cancel()
        await asyncio.sleep(0)
        finished.append(job)
        fails = job.test == "e2e/TestBad"
        output = "--- FAIL: TestBad (1s)" if fails else "--- PASS: TestGood (1s)"
        await asyncio.to_thread(log_path.write_text, output)
        return int(fails)

    run = runner.ConformanceRun(directory, JOBS, [])
    with patch.object(runner, "run_in_sandbox", run_fake_test), suppress(asyncio.CancelledError):
        asyncio.run(run.execute(directory, 1, fail_fast=fail_fast))
    return finished, [outcome.result for outcome in run.outcomes.values()]


def test_resumed_run_keeps_failures_and_their_logs(tmp_path: Path) -> None:
    assert run_jobs(tmp_path, interrupt_at=JOBS[2]) == (JOBS[:2], ["passed", "failed"])
    assert run_jobs(tmp_path) == (JOBS[2:], ["passed", "failed", "passed"])
    assert len(list(tmp_path.glob("*.log"))) == len(JOBS)


def test_finished_run_is_not_resumed(tmp_path: Path) -> None:
    for _ in range(2):
        assert run_jobs(tmp_path)[0] == JOBS


def test_fail_fast_stops_after_first_failure(tmp_path: Path) -> None:
    assert run_jobs(tmp_path, fail_fast=True) == (JOBS[:2], ["passed", "failed"])
