"""Clusters of etcd's members and ours, under load, under the eyes of the same checkers."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from pathlib import Path
from random import Random
from typing import Any

import pytest
import uvloop

from tests.e2e.chaos.cluster import ELECTION, Cluster, Settings
from tests.e2e.chaos.cutting import cut_log
from tests.e2e.chaos.members import ChaosMember
from tests.e2e.chaos.nemesis import NETWORK, PROCESSES, Nemesis
from tests.e2e.chaos.replacing import caught_up, lead, replace, take_over
from tests.e2e.chaos.run import Report, Run
from tests.harness.binaries import Binaries, etcd_version
from tests.harness.etcd37 import etcd37, has_go
from tests.harness.need import allow, need
from tests.harness.network import Network

SETTINGS = Settings(snapshot_count=200, catch_up=50)
SECONDS = 12.0
RETURN = 3 * ELECTION
"""Seconds. Members of etcd's take the late heartbeats of a leader that has stepped down for a
lease, and turn away even its own request for votes."""

pytestmark = pytest.mark.timeout(1200)  # the first may have to build etcd

Story = Callable[[Cluster, Run], Coroutine[Any, Any, None]]


@pytest.fixture(params=["3.5", "3.7"])
def etcd(request: pytest.FixtureRequest) -> Path:
    """A real etcd of each release that has members of its own."""
    if request.param == "3.5":
        reference: Binaries = request.getfixturevalue("reference")
        return reference.etcd
    if not request.config.getoption("long"):
        pytest.skip("3.5 will do: --long tries 3.7 as well")
    allow(has_go(), "no Go toolchain to build etcd 3.7 with")
    path, why = etcd37()
    need(path is not None, why)
    assert path is not None
    return path


@pytest.fixture
def tell(tmp_path: Path, network: Network, seed: int) -> Callable[[dict[str, Path], Story], None]:
    """Run a story on a cluster of these programs."""
    print(f"--seed {seed}")
    network.hurry_tcp()

    async def told(binaries: dict[str, Path], story: Story) -> None:
        cluster = Cluster(tmp_path, binaries, network, SETTINGS)
        try:
            await cluster.start()
            # What etcd 3.5.1 leaves of a compaction is not what later ones leave.
            compacts = all(etcd_version(path) > (3, 5) for path in binaries.values())
            run = Run(cluster, seed, clients=6, compacts=compacts, may_take=RETURN)
            await story(cluster, run)
        finally:
            await cluster.close()

    return lambda binaries, story: uvloop.run(told(binaries, story))


def _may_kill(member: ChaosMember) -> bool:
    return etcd_version(member.binary) > (3, 5)


def judge(report: Report, *more: str) -> None:
    print(report, report.failures)
    assert not report.wrong, "\n".join([*report.wrong, *more])


@pytest.mark.parametrize("ours", [1, 2])
def test_disturbed(
    tell: Callable[[dict[str, Path], Story], None],
    kvorum: Path,
    etcd: Path,
    ours: int,
    seed: int,
    pytestconfig: pytest.Config,
) -> None:
    """Etcd 3.5.1 is stopped, never killed: up to 3.5.2 a crash under load makes it skip entries,
    and it then differs from all others. It is not replaced either: without it the cluster is of
    version 3.7, and it cannot come back. What it sends twice to watches when a snapshot is
    installed on it is left out, from it alone: `chaos.serving`."""
    kinds = PROCESSES | NETWORK
    if etcd_version(etcd) < (3, 6):
        del kinds["replace a follower"]
    given = pytestconfig.getoption("chaos_seconds")
    seconds = given / 4 if given else SECONDS  # there are four of these

    async def story(cluster: Cluster, run: Run) -> None:
        nemesis = Nemesis(cluster, Random(seed), kinds, may_kill=_may_kill)
        judge(await run.disturbed(nemesis, seconds), *nemesis.story)

    binaries = {name: kvorum if n < ours else etcd for n, name in enumerate("abc")}
    tell(binaries, story)


def test_leaders_of_both_kinds(
    tell: Callable[[dict[str, Path], Story], None], kvorum: Path, etcd: Path
) -> None:
    async def story(cluster: Cluster, run: Run) -> None:
        report = Report()
        async with run.load(report) as records:
            for name in "abcab":
                await lead(cluster, cluster.members[name])
                assert await records.progress(30, 20.0), records.failures
        judge(report)

    tell({"a": kvorum, "b": etcd, "c": kvorum}, story)


@pytest.mark.parametrize("leader", ["a", "b"])
def test_caught_up_by_a_snapshot(
    tell: Callable[[dict[str, Path], Story], None], kvorum: Path, etcd: Path, leader: str
) -> None:
    """A follower of the other kind is away until the log that it needs is gone."""
    away = "b" if leader == "a" else "a"

    async def story(cluster: Cluster, run: Run) -> None:
        report = Report()
        follower = cluster.members[away]
        await lead(cluster, cluster.members[leader])
        async with run.load(report) as records:
            await asyncio.to_thread(follower.stop)
            await cut_log(cluster.members[leader], cluster.settings)
            follower.spawn()
            await caught_up(cluster, follower)
            assert await records.progress(50, 20.0), records.failures
        judge(report)
        assert "applied snapshot" in follower.log_text()

    tell({"a": kvorum, "b": etcd, "c": etcd if leader == "b" else kvorum}, story)


def test_rolling_over_and_back(
    tell: Callable[[dict[str, Path], Story], None], kvorum: Path, etcd: Path
) -> None:
    """Each member becomes ours, on its own folder, and then etcd's again, in its place. Beside 3.5
    one after the other: a cluster in which only ours are left is at once of version 3.7."""

    async def all_at_last(cluster: Cluster, run: Run) -> None:
        report = Report()
        async with run.load(report) as records:
            for member in cluster.all:
                await take_over(cluster, member, kvorum)
                assert await records.progress(30, 20.0), records.failures
            for member in cluster.all:
                await lead(cluster, cluster.all[(member.number + 1) % 3])
                await replace(cluster, member, etcd)
                assert await records.progress(30, 20.0), records.failures
        judge(report)

    async def one_by_one(cluster: Cluster, run: Run) -> None:
        report = Report()
        async with run.load(report) as records:
            for member in cluster.all:
                await take_over(cluster, member, kvorum)
                assert await records.progress(30, 20.0), records.failures
                await replace(cluster, member, etcd)
                assert await records.progress(30, 20.0), records.failures
        judge(report)

    tell(dict.fromkeys("abc", etcd), one_by_one if etcd_version(etcd) < (3, 6) else all_at_last)
