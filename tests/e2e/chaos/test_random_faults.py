"""Injects faults into a three-member cluster and checks every response."""

from __future__ import annotations

import asyncio
from pathlib import Path
from random import Random

import pytest
import uvloop

from harness.network_namespaces import NamespaceNetwork
from tests.e2e.chaos.chaos_cluster import ChaosCluster, SnapshotSettings
from tests.e2e.chaos.chaos_runner import ChaosRunner
from tests.e2e.chaos.nemesis import NETWORK_FAULTS, PROCESS_FAULTS, Nemesis

DEFAULT_DURATION_SECONDS = 40.0
ROUND_SECONDS = 40.0
SNAPSHOT_SETTINGS = SnapshotSettings(snapshot_count=200, catchup_entries=50)


@pytest.mark.timeout(100_000)
def test_cluster_stays_consistent_under_random_faults(
    tmp_path: Path, kvorum: Path, network: NamespaceNetwork, seed: int, pytestconfig: pytest.Config
) -> None:
    seconds = pytestconfig.getoption("chaos_seconds") or DEFAULT_DURATION_SECONDS
    print(f"--seed {seed} --chaos-seconds {seconds}")
    cluster = ChaosCluster(tmp_path, dict.fromkeys("abc", kvorum), network, SNAPSHOT_SETTINGS)
    uvloop.run(run_chaos_rounds(cluster, seed, seconds))


async def run_chaos_rounds(cluster: ChaosCluster, seed: int, seconds: float) -> None:
    loop = asyncio.get_running_loop()
    deadline = loop.time() + seconds
    try:
        await cluster.start()
        runner = ChaosRunner(cluster, seed)
        nemesis = Nemesis(cluster, Random(seed), PROCESS_FAULTS | NETWORK_FAULTS)
        while loop.time() < deadline:
            report = await runner.run_round_with_faults(
                nemesis, min(ROUND_SECONDS, deadline - loop.time())
            )
            print(report)
            print(report.failures)
            details = [*report.violations, *nemesis.event_log, cluster.format_log_tails()]
            assert not report.violations, "\n".join(details)
    finally:
        await cluster.close()
