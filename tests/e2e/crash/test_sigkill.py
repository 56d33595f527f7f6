"""Repeatedly kills a busy server with SIGKILL, and checks that all acknowledged writes survive and
that every write is atomic."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from harness.member_process import MemberFactory
from tests.e2e.crash.crash_runner import CrashRunner

DEFAULT_CRASH_CYCLES = 3
MEMBER_FLAGS = ["--log-level=warn", "--snapshot-count=400"]


@pytest.fixture
def crash_cycles(pytestconfig: pytest.Config) -> int:
    configured = pytestconfig.getoption("crash_cycles") or os.environ.get("KVORUM_CRASH_CYCLES")
    return int(configured or DEFAULT_CRASH_CYCLES)


@pytest.mark.timeout(7200)
def test_sigkill_under_load_loses_no_data(
    members: MemberFactory, kvorum: Path, seed: int, crash_cycles: int
) -> None:
    print(f"crash run: --seed {seed} --crash-cycles {crash_cycles}")
    runner = CrashRunner(members(kvorum, flags=MEMBER_FLAGS), seed)
    for number in range(crash_cycles):
        runner.run_crash_cycle(runner.kill_at_random_time)
        if number % 3 == 2:
            runner.kill_while_starting()
    print(f"{runner.acked} acknowledged writes, {runner.state.revision} revisions")
    assert runner.state.revision > crash_cycles
