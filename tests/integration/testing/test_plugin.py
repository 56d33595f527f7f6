"""The plugin as its users have it: found by pytest itself, in a folder without configuration."""

from __future__ import annotations

import os
import shutil
import signal
from pathlib import Path

import pytest

from kvorum.common.process import read_proc_stat
from tests.harness.project import TempUserProject, parse_pytest_summary
from tests.harness.wait import wait_for

SAMPLES_DIR = Path(__file__).parent / "programs"


def run_sample_tests(
    project: TempUserProject, *samples: str, arguments: tuple[str, ...] = ()
) -> str:
    """What pytest says of some of the programs."""
    for sample in samples:
        shutil.copy(SAMPLES_DIR / f"{sample}.py", project.directory / f"test_{sample}.py")
    return project.run_pytest(*arguments)


@pytest.mark.slow
def test_every_test_gets_empty_store(project: TempUserProject) -> None:
    """With any loop or none, and in each process of xdist. And what `make check` reads of the types
    is true."""
    output = run_sample_tests(project, "stores", "loops", "typed", arguments=("-n2",))
    assert parse_pytest_summary(output) == "10 passed", output
    assert list(project.temp_dir.glob("kvorum-*")) == []


@pytest.mark.slow
def test_members_do_not_outlive_killed_pytest(project: TempUserProject) -> None:
    """Not even when pytest has no time to end anything, and a fork of it goes on. Before that, next
    to nothing is imported for a test that wants no etcd."""
    output = run_sample_tests(
        project, "nothing", "killed", arguments=("test_nothing.py", "test_killed.py")
    )
    assert "test_nothing.py::test_nothing PASSED" in output, output
    child_pid, *pids = map(int, (project.directory / "pids").read_text().split())
    try:
        assert len(pids) == 4
        for pid in pids:
            wait_for_process_exit(pid)
        assert list(project.temp_dir.glob("kvorum-*")) == []
    finally:
        os.kill(child_pid, signal.SIGKILL)


def wait_for_process_exit(pid: int) -> None:
    wait_for(lambda: read_proc_stat(pid)[:1] in ([], ["Z"]), f"end of process {pid}", timeout=30)
