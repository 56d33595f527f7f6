"""Tests that acknowledged writes survive a power loss under load, no matter which unsynced disk
writes are lost.

etcd cannot be tested this way, because the simulation intercepts C library calls and Go programs
bypass the C library.
"""

from __future__ import annotations

import random
from pathlib import Path

import pytest

from tests.e2e.crash.crash_runner import CrashRunner
from tests.e2e.crash.power_loss import simulate_power_loss
from tests.e2e.crash.preload_shims import WAL_SYNC_MODES, build_shims
from tests.e2e.crash.workload import Epoch
from tests.harness.grpc_client import RpcFailedError
from tests.harness.member_process import MemberFactory, MemberProcess
from tests.harness.prerequisites import require_prerequisite
from tests.harness.server_binaries import is_kvorum_binary

DEFAULT_CRASH_CYCLES = 2
MAX_EXTRA_CYCLES = 30
"""A simulated power loss does not always revert a write. If none has been reverted yet, the test
keeps trying for up to this many extra cycles."""
MEMBER_FLAGS = ["--log-level=warn", "--snapshot-count=200"]


@pytest.fixture(scope="module")
def shim_libraries(tmp_path_factory: pytest.TempPathFactory) -> str:
    return build_shims(tmp_path_factory.mktemp("shim"), "refuse_shim", "power_shim")


def make_shim_env(shim_libraries: str, journal: Path, match: str) -> dict[str, str]:
    return {
        "LD_PRELOAD": shim_libraries,
        "POWER_SHIM_JOURNAL": str(journal),
        "POWER_SHIM_MATCH": match,
    }


class PowerLossSimulator:
    """Ends an epoch by killing the server and reverting its unsynced writes."""

    def __init__(self, runner: CrashRunner, journal: Path, seed: int) -> None:
        self.runner = runner
        self.journal = journal
        self.rng = random.Random(seed)
        self.reverted_writes = 0

    def __call__(self, epoch: Epoch) -> None:
        self.runner.kill_at_random_time(epoch)
        self.reverted_writes += simulate_power_loss(
            self.journal, self.runner.member.data_dir, self.rng
        )


def make_power_loss_runner(
    member: MemberProcess, shim_libraries: str, seed: int
) -> tuple[CrashRunner, PowerLossSimulator]:
    journal = member.directory / "journal"
    member.env |= make_shim_env(shim_libraries, journal, "/member/")
    member.env["POWER_SHIM_SYNC_MICROSECONDS"] = "4000"
    runner = CrashRunner(member, seed)
    return runner, PowerLossSimulator(runner, journal, seed)


@pytest.mark.timeout(7200)
@pytest.mark.parametrize("sync_mode", ["aio", "aio-missing"])
def test_acknowledged_writes_survive_power_loss(
    members: MemberFactory,
    kvorum: Path,
    shim_libraries: str,
    seed: int,
    sync_mode: str,
    pytestconfig: pytest.Config,
) -> None:
    require_prerequisite(
        is_kvorum_binary(kvorum), "the shim works on dynamically linked programs only"
    )
    runner, power_loss = make_power_loss_runner(
        members(kvorum, flags=MEMBER_FLAGS, env=WAL_SYNC_MODES[sync_mode]), shim_libraries, seed
    )
    for _ in range(pytestconfig.getoption("crash_cycles") or DEFAULT_CRASH_CYCLES):
        runner.run_crash_cycle(power_loss)
    for _ in range(MAX_EXTRA_CYCLES):
        if not power_loss.reverted_writes:
            runner.run_crash_cycle(power_loss)
    print(f"{runner.acked} acknowledged writes, {power_loss.reverted_writes} disk writes reverted")
    assert power_loss.reverted_writes > 0, "the shim recorded no unsynced writes"


def test_server_without_fsync_is_detected(
    members: MemberFactory, kvorum: Path, shim_libraries: str
) -> None:
    """Verify that the simulation really loses data: with --unsafe-no-fsync, the checks must
    fail."""
    require_prerequisite(
        is_kvorum_binary(kvorum), "the shim works on dynamically linked programs only"
    )
    runner, power_loss = make_power_loss_runner(
        members(kvorum, flags=[*MEMBER_FLAGS, "--unsafe-no-fsync"]), shim_libraries, 3
    )
    power_loss.rng.choice = max
    runner.run_crash_cycle(runner.kill_at_random_time)
    with pytest.raises((AssertionError, RpcFailedError)) as failure:
        runner.run_crash_cycle(power_loss)
    # The member may also notice the loss itself, and refuse to start or to read.
    assert failure.type is not AssertionError or failure.match("lost: ")
