"""Power cuts under load: what was acknowledged had been fsynced, and any half of the rest is fine.

Servers written in Go call the kernel without the C library, so they cannot be tested this way.
"""

from __future__ import annotations

import random
from pathlib import Path

import pytest

from tests.e2e.crash.harness import CrashRun
from tests.e2e.crash.power import cut_power
from tests.e2e.crash.shims import WAYS, build
from tests.e2e.crash.workload import Epoch
from tests.harness.binaries import is_kvorum
from tests.harness.member import Member, MemberFactory
from tests.harness.need import need
from tests.harness.rpc import RpcFailed

CYCLES = 2
MORE_CYCLES = 30
"""At most, until a cut undoes something: one may fall between two writes, or spare them all."""
FLAGS = ["--log-level=warn", "--snapshot-count=200"]


@pytest.fixture(scope="module")
def shim(tmp_path_factory: pytest.TempPathFactory) -> str:
    return build(tmp_path_factory.mktemp("shim"), "refuse_shim", "power_shim")


def shim_env(shim: str, journal: Path, match: str) -> dict[str, str]:
    return {
        "LD_PRELOAD": shim,
        "POWER_SHIM_JOURNAL": str(journal),
        "POWER_SHIM_MATCH": match,
    }


class PowerCut:
    """Ends an epoch with a kill, and takes away what was not on the disk."""

    def __init__(self, run: CrashRun, journal: Path, seed: int) -> None:
        self.run = run
        self.journal = journal
        self.rng = random.Random(seed)
        self.undone = 0

    def __call__(self, epoch: Epoch) -> None:
        self.run.kill(epoch)
        self.undone += cut_power(self.journal, self.run.member.data_dir, self.rng)


def power_run(member: Member, shim: str, seed: int) -> tuple[CrashRun, PowerCut]:
    journal = member.folder / "journal"
    member.env |= shim_env(shim, journal, "/member/")
    member.env["POWER_SHIM_SYNC_MICROSECONDS"] = "4000"
    run = CrashRun(member, seed)
    return run, PowerCut(run, journal, seed)


@pytest.mark.timeout(7200)
@pytest.mark.parametrize("way", ["by the kernel", "not there"])
def test_power_cuts_lose_nothing_acknowledged(
    members: MemberFactory,
    kvorum: Path,
    shim: str,
    seed: int,
    way: str,
    pytestconfig: pytest.Config,
) -> None:
    need(is_kvorum(kvorum), "the shim works on dynamically linked programs only")
    run, cut = power_run(members(kvorum, flags=FLAGS, env=WAYS[way]), shim, seed)
    for _ in range(pytestconfig.getoption("crash_cycles") or CYCLES):
        run.cycle(cut)
    for _ in range(MORE_CYCLES):
        if not cut.undone:
            run.cycle(cut)
    print(f"{run.acked} acknowledged writes, {cut.undone} writes to the disk undone")
    assert cut.undone > 0, "every write was synced at once: the shim sees nothing"


def test_a_server_that_does_not_sync_is_found(
    members: MemberFactory, kvorum: Path, shim: str
) -> None:
    """--unsafe-no-fsync does what it says, and the test above would notice."""
    need(is_kvorum(kvorum), "the shim works on dynamically linked programs only")
    run, cut = power_run(members(kvorum, flags=[*FLAGS, "--unsafe-no-fsync"]), shim, 3)
    cut.rng.choice = max  # type: ignore[method-assign,assignment]
    run.cycle(run.kill)
    with pytest.raises((AssertionError, RpcFailed)):
        run.cycle(cut)
