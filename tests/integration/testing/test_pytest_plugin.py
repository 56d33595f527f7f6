"""Tests that run the plugin as a user would, by letting pytest discover it in a project that has no
configuration."""

from __future__ import annotations

import os
import shutil
import signal
from pathlib import Path

import pytest

from harness.polling import wait_for
from harness.user_project import TempUserProject, parse_pytest_summary
from kvorum._common.current_process import read_proc_stat

SAMPLES_DIR = Path(__file__).parent / "programs"


def run_sample_tests(
    project: TempUserProject, *samples: str, arguments: tuple[str, ...] = ()
) -> str:
    """Copy sample test modules into the project, run pytest and return its output."""
    for sample in samples:
        shutil.copy(SAMPLES_DIR / f"{sample}.py", project.directory / f"test_{sample}.py")
    return project.run_pytest(*arguments)


@pytest.mark.slow
def test_every_test_gets_empty_store(project: TempUserProject) -> None:
    """The fixtures work in synchronous tests, with any event loop scope, and in every xdist worker.

    This test also checks that their type annotations match their runtime behavior.
    """
    output = run_sample_tests(
        project, "store_isolation", "event_loop_scopes", "fixture_typing", arguments=("-n2",)
    )
    assert parse_pytest_summary(output) == "10 passed", output
    assert list(project.temp_dir.glob("kvorum-*")) == []


@pytest.mark.slow
def test_members_do_not_outlive_killed_pytest(project: TempUserProject) -> None:
    """Members exit even if pytest cannot clean up and a forked child of pytest keeps running.

    The same run first checks that the plugin imports almost nothing if its fixtures are unused.
    """
    output = run_sample_tests(
        project,
        "lazy_imports",
        "killed_pytest_run",
        arguments=("test_lazy_imports.py", "test_killed_pytest_run.py"),
    )
    assert "test_lazy_imports.py::test_plugin_imports_few_modules PASSED" in output, output
    child_pid, *pids = map(int, (project.directory / "pids").read_text().split())
    try:
        assert len(pids) == 4
        for pid in pids:
            wait_for_process_exit(pid)
        assert list(project.temp_dir.glob("kvorum-*")) == []
    finally:
        os.kill(child_pid, signal.SIGKILL)


def wait_for_process_exit(pid: int) -> None:
    wait_for(lambda: read_proc_stat(pid)[:1] in ([], ["Z"]), f"exit of process {pid}", timeout=30)
