"""Runs jobs in parallel, prints their progress, and resumes interrupted runs."""

from __future__ import annotations

import asyncio
import json
import os
import shutil
import time
from collections.abc import Iterator
from pathlib import Path

from tests.suites.conformance.outcomes import (
    ExpectedFailure,
    Outcome,
    evaluate_output,
    get_report_name,
)
from tests.suites.conformance.sandbox import get_reports_dir, run_in_sandbox
from tests.suites.conformance.suites import Job, check_by_revision


class ConformanceRun:
    """Runs a list of jobs, and stores their logs and progress in ``directory``.

    If the directory contains an interrupted run, the jobs that already finished are skipped,
    whether they passed or failed. If there is no run to resume, the directory is emptied first.
    """

    def __init__(self, directory: Path, jobs: list[Job], expected: list[ExpectedFailure]) -> None:
        self.outcomes: dict[str, Outcome] = {}
        self._directory = directory
        self._jobs = jobs
        self._expected = expected
        self._progress_path = directory / "progress.json"
        if self._progress_path.exists():
            saved = json.loads(self._progress_path.read_text())
            self.outcomes = {name: Outcome(*fields) for name, fields in saved.items()}
            print(f"Resuming after {len(saved)} tests. To start over, delete {directory}.")
        else:
            shutil.rmtree(directory, ignore_errors=True)
            directory.mkdir(parents=True)

    def get_log_path(self, job_name: str) -> Path:
        return self._directory / f"{job_name.replace('/', '-')}.log"

    def list_reports(self) -> list[Path]:
        """Return the directories in which failed robustness scenarios have left their histories."""
        return sorted({path.parent for path in self._directory.glob("*.reports/*/*/client-*")})

    async def execute(self, bin_dir: Path, workers: int, *, fail_fast: bool) -> None:
        """Run the remaining jobs. ``bin_dir`` contains a subdirectory of executables for each
        suite."""

        async def work(queue: Iterator[Job]) -> None:
            for job in queue:
                if fail_fast and any(outcome.problems for outcome in self.outcomes.values()):
                    return
                await self._run_job(job, bin_dir / job.suite)

        remaining = [job for job in self._jobs if job.name not in self.outcomes]
        # Otherwise, the kernel writes back the build's files during a test, and delays its syncs.
        os.sync()
        await work(job for job in remaining if job.is_timing_sensitive)
        shared_queue = (job for job in remaining if not job.is_timing_sensitive)
        async with asyncio.TaskGroup() as tasks:
            for _ in range(workers):
                tasks.create_task(work(shared_queue))
        self._progress_path.unlink()

    async def _run_job(self, job: Job, bin_dir: Path) -> None:
        started_at = time.monotonic()
        log_path = self.get_log_path(job.name)
        reports_dir = get_reports_dir(log_path)
        shutil.rmtree(reports_dir, ignore_errors=True)  # of an interrupted run
        exit_code = await run_in_sandbox(job, bin_dir, log_path)
        output = log_path.read_text(errors="replace")
        verdicts = {
            report.parent.name: await asyncio.to_thread(check_by_revision, report)
            for report in reports_dir.glob("*/*")
        }
        outcome = evaluate_output(job.test, output, exit_code, self._expected, verdicts)
        for test, status in outcome.statuses.items():
            if status in ("PASS", "TIMEOUT") and get_report_name(test) in verdicts:
                shutil.rmtree(reports_dir / get_report_name(test))  # it has the members' files
        self.outcomes[job.name] = outcome
        self._save_progress()
        position = f"{len(self.outcomes):3}/{len(self._jobs)}"
        seconds = time.monotonic() - started_at
        print(f"{position} {outcome.result:16} {seconds:4.0f} s  {job.name}", flush=True)

    def _save_progress(self) -> None:
        partial = self._progress_path.with_suffix(".new")
        partial.write_text(json.dumps(self.outcomes))
        partial.replace(self._progress_path)
