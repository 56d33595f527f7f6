"""The plugin as its users have it: found by pytest itself, in a folder without configuration."""

from __future__ import annotations

import os
import shutil
import signal
from pathlib import Path

import pytest

from kvorum.common.process import stat_fields
from tests.harness.project import Project, outcome
from tests.harness.wait import wait_for

PROGRAMS = Path(__file__).parent / "programs"


def run(project: Project, *programs: str, arguments: tuple[str, ...] = ()) -> str:
    """What pytest says of some of the programs."""
    for program in programs:
        shutil.copy(PROGRAMS / f"{program}.py", project.folder / f"test_{program}.py")
    return project.test(*arguments)


@pytest.mark.slow
def test_whatever_a_test_is_like_it_has_an_empty_store(project: Project) -> None:
    """With any loop or none, and in each process of xdist. And what `make check` reads of the types
    is true."""
    said = run(project, "stores", "loops", "typed", arguments=("-n2",))
    assert outcome(said) == "10 passed", said
    assert list(project.temporary.glob("kvorum-*")) == []


@pytest.mark.slow
def test_nothing_outlives_tests_that_are_killed(project: Project) -> None:
    """Not even when pytest has no time to end anything, and a fork of it goes on. Before that, next
    to nothing is imported for a test that wants no etcd."""
    said = run(project, "nothing", "killed", arguments=("test_nothing.py", "test_killed.py"))
    assert "test_nothing.py::test_nothing PASSED" in said, said
    fork, *others = map(int, (project.folder / "pids").read_text().split())
    try:
        assert len(others) == 4
        for pid in others:
            wait_until_gone(pid)
        assert list(project.temporary.glob("kvorum-*")) == []
    finally:
        os.kill(fork, signal.SIGKILL)


def wait_until_gone(pid: int) -> None:
    wait_for(lambda: stat_fields(pid)[:1] in ([], ["Z"]), f"end of process {pid}", timeout=30)
