"""Run the chaos workload and its checkers on clusters that mix etcd and Kvorum members."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable, Coroutine
from pathlib import Path
from random import Random
from typing import Any

import pytest
import uvloop

from harness.etcd37_build import can_build_etcd37, ensure_etcd37
from harness.network_namespaces import NamespaceNetwork
from harness.prerequisites import require_prerequisite, skip_unless
from harness.server_binaries import EtcdBinaries, get_etcd_major_minor
from tests.e2e.chaos.chaos_cluster import ELECTION_TIMEOUT_SECONDS, ChaosCluster, SnapshotSettings
from tests.e2e.chaos.chaos_member import ChaosMember
from tests.e2e.chaos.chaos_runner import ChaosRunner, RoundReport
from tests.e2e.chaos.force_log_compaction import force_raft_log_compaction
from tests.e2e.chaos.implementation_switch import (
    replace_member,
    restart_with_binary,
    transfer_leadership,
    wait_until_caught_up,
)
from tests.e2e.chaos.nemesis import NETWORK_FAULTS, PROCESS_FAULTS, Nemesis

SETTINGS = SnapshotSettings(snapshot_count=200, catchup_entries=50)
DURATION_SECONDS = 12.0
MAX_ROUND_SECONDS = 150.0
"""The length of a round is limited because Porcupine's memory usage grows quadratically with the
length of the history."""
MAX_RECOVERY_SECONDS = 3 * ELECTION_TIMEOUT_SECONDS
"""Recovery can take several election timeouts. If an etcd member receives delayed heartbeats from a
leader that has since stepped down, it assumes that the leader is still active. It then rejects vote
requests for a while, even those from the former leader itself."""

pytestmark = pytest.mark.timeout(1200)  # the first test may have to build etcd

Scenario = Callable[[ChaosCluster, ChaosRunner], Coroutine[Any, Any, None]]


@pytest.fixture(params=["3.5", "3.7"])
def etcd(request: pytest.FixtureRequest) -> Path:
    """The etcd binary of each release to test against."""
    if request.param == "3.5":
        reference: EtcdBinaries = request.getfixturevalue("etcd35")
        return reference.etcd
    if not request.config.getoption("long"):
        pytest.skip("etcd 3.7 is only tested with --long")
    skip_unless(can_build_etcd37(), "building etcd 3.7 requires a Go toolchain")
    path, reason = ensure_etcd37()
    require_prerequisite(path is not None, reason)
    assert path is not None
    return path


@pytest.fixture
def scenario_runner(
    tmp_path: Path, network: NamespaceNetwork, seed: int
) -> Callable[[dict[str, Path], Scenario], None]:
    """A function that runs a scenario on a cluster, given the binary that each member should
    run."""
    print(f"--seed {seed}")
    network.limit_tcp_retransmit_timeout()

    async def run_scenario(binaries: dict[str, Path], scenario: Scenario) -> None:
        cluster = ChaosCluster(tmp_path, binaries, network, SETTINGS)
        try:
            await cluster.start()
            # etcd 3.5.1 and later releases disagree about which records survive a compaction, so do
            # not compact if any member runs 3.5.
            compacts = all(get_etcd_major_minor(path) > (3, 5) for path in binaries.values())
            run = ChaosRunner(
                cluster,
                seed,
                clients=6,
                compacts=compacts,
                max_recovery_seconds=MAX_RECOVERY_SECONDS,
            )
            await scenario(cluster, run)
        finally:
            await cluster.close()

    return lambda binaries, scenario: uvloop.run(run_scenario(binaries, scenario))


def _can_kill(member: ChaosMember) -> bool:
    return get_etcd_major_minor(member.binary) > (3, 5)


def assert_no_violations(report: RoundReport, *details: str) -> None:
    print(report, report.failures)
    assert not report.violations, "\n".join([*report.violations, *details])


@pytest.mark.parametrize("kvorum_count", [1, 2])
def test_mixed_cluster_survives_faults(
    scenario_runner: Callable[[dict[str, Path], Scenario], None],
    kvorum: Path,
    etcd: Path,
    kvorum_count: int,
    seed: int,
    pytestconfig: pytest.Config,
) -> None:
    """etcd 3.5.1 members need special treatment in three ways.

    First, they are stopped but never killed, because in 3.5.2 and earlier, a crash under load makes
    a member skip entries and diverge. Second, they are never replaced, because the cluster version
    would rise to 3.7 in their absence and prevent them from rejoining. Third, the duplicate watch
    events that they send after installing a snapshot are ignored (see
    `tests.e2e.chaos.watch_attribution`).
    """
    faults = PROCESS_FAULTS | NETWORK_FAULTS
    if get_etcd_major_minor(etcd) < (3, 6):
        del faults["replace a follower"]
    total_seconds = pytestconfig.getoption("chaos_seconds")
    # Divide the total time among the four variants of this test.
    seconds = total_seconds / 4 if total_seconds else DURATION_SECONDS

    async def scenario(cluster: ChaosCluster, run: ChaosRunner) -> None:
        nemesis = Nemesis(cluster, Random(seed), faults, can_kill=_can_kill)
        rounds = math.ceil(seconds / MAX_ROUND_SECONDS)
        for _ in range(rounds):
            report = await run.run_round_with_faults(nemesis, seconds / rounds)
            assert_no_violations(report, *nemesis.event_log)

    binaries = {name: kvorum if n < kvorum_count else etcd for n, name in enumerate("abc")}
    scenario_runner(binaries, scenario)


def test_leadership_moves_between_kvorum_and_etcd(
    scenario_runner: Callable[[dict[str, Path], Scenario], None], kvorum: Path, etcd: Path
) -> None:
    async def scenario(cluster: ChaosCluster, run: ChaosRunner) -> None:
        report = RoundReport()
        async with run.run_workload(report) as records:
            for name in "abcab":
                await transfer_leadership(cluster, cluster.members[name])
                assert await records.wait_for_writes(30, 20.0), records.failures
        assert_no_violations(report)

    scenario_runner({"a": kvorum, "b": etcd, "c": kvorum}, scenario)


@pytest.mark.parametrize("leader", ["a", "b"])
def test_follower_catches_up_from_snapshot(
    scenario_runner: Callable[[dict[str, Path], Scenario], None],
    kvorum: Path,
    etcd: Path,
    leader: str,
) -> None:
    """A follower is kept down until the leader has compacted its log, so it needs a snapshot to
    catch up. One of the two members runs etcd, and the other runs Kvorum."""
    follower_name = "b" if leader == "a" else "a"

    async def scenario(cluster: ChaosCluster, run: ChaosRunner) -> None:
        report = RoundReport()
        follower = cluster.members[follower_name]
        await transfer_leadership(cluster, cluster.members[leader])
        async with run.run_workload(report) as records:
            await asyncio.to_thread(follower.stop)
            await force_raft_log_compaction(cluster.members[leader], cluster.settings)
            follower.spawn()
            await wait_until_caught_up(cluster, follower)
            assert await records.wait_for_writes(50, 20.0), records.failures
        assert_no_violations(report)
        assert "applied snapshot" in follower.log_text()

    scenario_runner({"a": kvorum, "b": etcd, "c": etcd if leader == "b" else kvorum}, scenario)


def test_rolling_migration_to_kvorum_and_back(
    scenario_runner: Callable[[dict[str, Path], Scenario], None], kvorum: Path, etcd: Path
) -> None:
    """Each member is restarted as Kvorum on the same data directory, and is later replaced by a new
    etcd member.

    With etcd 3.5, each member is replaced before the next one is migrated. If all members ran
    Kvorum at once, the cluster version would rise to 3.7, and etcd 3.5 could no longer join.
    """

    async def migrate_all_then_revert(cluster: ChaosCluster, run: ChaosRunner) -> None:
        report = RoundReport()
        async with run.run_workload(report) as records:
            for member in cluster.all_members:
                await restart_with_binary(cluster, member, kvorum)
                assert await records.wait_for_writes(30, 20.0), records.failures
            for member in cluster.all_members:
                await transfer_leadership(cluster, cluster.all_members[(member.number + 1) % 3])
                await replace_member(cluster, member, etcd)
                assert await records.wait_for_writes(30, 20.0), records.failures
        assert_no_violations(report)

    async def migrate_and_revert_each(cluster: ChaosCluster, run: ChaosRunner) -> None:
        report = RoundReport()
        async with run.run_workload(report) as records:
            for member in cluster.all_members:
                await restart_with_binary(cluster, member, kvorum)
                assert await records.wait_for_writes(30, 20.0), records.failures
                await replace_member(cluster, member, etcd)
                assert await records.wait_for_writes(30, 20.0), records.failures
        assert_no_violations(report)

    scenario_runner(
        dict.fromkeys("abc", etcd),
        migrate_and_revert_each if get_etcd_major_minor(etcd) < (3, 6) else migrate_all_then_revert,
    )
