"""Runs a sample of ``make power-cuts``, in a process that can have its own mount namespace."""

from __future__ import annotations

import random
import subprocess
import sys
from pathlib import Path

import pytest

from harness.prerequisites import skip_unless
from tests.e2e.power import disk, faults, scenarios

ROOT = Path(__file__).parents[3]

pytestmark = pytest.mark.timeout(600)


def cut_power(*arguments: str) -> subprocess.CompletedProcess[str]:
    skip_unless(disk.is_supported(), "power cuts need root, /dev/fuse and loop devices")
    command = [sys.executable, "-m", "tests.e2e.power", "--fs=ext4", *arguments]
    return subprocess.run(
        command, cwd=ROOT, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True
    )


@pytest.mark.etcd
@pytest.mark.parametrize("group", ["EXHAUSTIVE", "SAMPLED"])
def test_power_cut_loses_nothing(group: str, seed: int) -> None:
    scenario = random.Random(seed).choice(getattr(scenarios, group))
    result = cut_power(scenario.__name__, "--starts=3", f"--seed={seed}")
    assert not result.returncode, result.stdout


def test_disk_fault_loses_nothing(seed: int) -> None:
    scenario = random.Random(seed).choice(faults.ALL)
    result = cut_power(scenario.__name__, "--starts=1", f"--seed={seed}")
    assert not result.returncode, result.stdout


def test_server_without_syncs_is_detected() -> None:
    result = cut_power("writes", "--starts=1", "--flag=--unsafe-no-fsync")
    assert result.returncode
    assert "keys are lost" in result.stdout, result.stdout
