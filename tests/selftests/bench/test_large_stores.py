"""Run every step of ``--large`` and ``--cold`` on a tiny store."""

from __future__ import annotations

import json
import os
from pathlib import Path

import pytest

from bench import __main__ as command
from bench.large.machine import find_device, find_own_cgroup, has_cgroups
from bench.large.steps import STEPS
from bench.round_metrics import METRICS
from harness.prerequisites import skip_unless

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]


def run_all_steps(mode: str, directory: Path) -> None:
    path = directory / "report.json"
    arguments = [f"--{mode}", "--quick", "--gigabytes=0.01", "--server=kvorum", f"--json={path}"]
    # The exit code is not checked, because a busy machine can cause an election.
    command.main([*arguments, f"--data-root={directory / 'data'}"])
    steps = json.loads(path.read_text())["workloads"]
    assert [step["name"] for step in steps] == [step.name for step in STEPS[mode]]
    for step in steps:
        assert step["errors"] == {}
        (sample,) = step["samples"]["kvorum"]
        assert {"seconds", "peak_anonymous_mib"} <= set(sample) <= set(METRICS)
        assert not sample.get("lost")
    assert not any((directory / "data").iterdir())


def test_large_runs_all_steps(tmp_path: Path) -> None:
    run_all_steps("large", tmp_path)


@pytest.mark.root
def test_cold_runs_all_steps_and_removes_its_cgroups(tmp_path: Path) -> None:
    skip_unless(has_cgroups(), "requires root and cgroup v1")
    skip_unless(find_device(tmp_path).exists(), "requires a block device")
    run_all_steps("cold", tmp_path)
    for parent in map(find_own_cgroup, ("memory", "blkio")):
        assert parent is not None
        assert not any(parent.glob(f"bench-{os.getpid()}-*"))
