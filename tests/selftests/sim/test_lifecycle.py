"""Runs a sample of the simulation of self-forming clusters, and checks that it finds bugs."""

from __future__ import annotations

import os
import subprocess
import sys

import pytest

from harness.user_project import ROOT

pytestmark = pytest.mark.realtime


def simulate(*arguments: str, hash_seed: int = 0) -> str:
    command = [sys.executable, "-m", "sim.lifecycle", "--processes=1", *arguments]
    environment = os.environ | {"PYTHONHASHSEED": str(hash_seed)}
    result = subprocess.run(
        command, cwd=ROOT, env=environment, capture_output=True, text=True, check=False
    )
    assert result.returncode == 0, result.stdout + result.stderr
    return result.stdout


def test_sample_of_seeds() -> None:
    simulate("--seed=1", "--seeds=150")


def test_seed_determines_the_run() -> None:
    assert simulate("--seed=2", "--trace") == simulate("--seed=2", "--trace", hash_seed=1)


@pytest.mark.long
@pytest.mark.timeout(900)
def test_planted_bugs_are_found() -> None:
    simulate("--bugs")
