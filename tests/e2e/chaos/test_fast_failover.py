"""Tests fast failover with real processes and firewalls. Run with ``-s`` to see the figures."""

from __future__ import annotations

import asyncio
import subprocess
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest

from harness.embedded_member import async_test
from harness.grpc_client import LEASE_GRANT, PUT, RANGE, make_rpc_method
from harness.network_namespaces import NamespaceNetwork, make_netns_command
from tests.e2e.chaos.chaos_cluster import ChaosCluster, SnapshotSettings
from tests.e2e.chaos.chaos_member import ChaosMember

pytestmark = pytest.mark.long  # on a busy machine, there are elections for other reasons

LEASE_KEEP_ALIVE = make_rpc_method("Lease", "LeaseKeepAlive")
EARLY_ELECTION_MESSAGE = "starting an election early"
TIMEOUT_SECONDS = 30.0
REPETITIONS = 9


@asynccontextmanager
async def run_cluster(
    directory: Path, binaries: list[Path], network: NamespaceNetwork
) -> AsyncIterator[ChaosCluster]:
    cluster = ChaosCluster(
        directory, dict(zip("abc", binaries, strict=True)), network, SnapshotSettings()
    )
    try:
        await cluster.start()
        yield cluster
    finally:
        await cluster.close()


async def wait_until_stable(cluster: ChaosCluster) -> ChaosMember:
    """Wait until every member accepts writes and has its streams. Return the leader."""
    async with asyncio.timeout(TIMEOUT_SECONDS):
        for member in cluster.all_members:
            while not await member.try_call(PUT, key=b"ready"):  # noqa: ASYNC110
                await asyncio.sleep(0.05)
    await asyncio.sleep(1)
    leader = await cluster.find_leader()
    assert leader is not None
    return leader


async def fetch_term(cluster: ChaosCluster) -> int:
    return max(term for _, _, term in (await cluster.fetch_raft_statuses()).values())


def run_on_host(member: ChaosMember, *command: str) -> str:
    assert member.netns_host is not None
    return subprocess.check_output(
        make_netns_command(member.netns_host.namespace, command), text=True
    )


def reject_packets(member: ChaosMember, hook: str, condition: str) -> None:
    chain = (
        f"chain {hook} {{ type filter hook {hook} priority 0; {condition} reject with tcp reset; }}"
    )
    run_on_host(member, "nft", f"table inet firewall {{ {chain}; }}")


def reset_peer_connections(member: ChaosMember) -> None:
    assert member.netns_host is not None
    address = member.netns_host.peer_ip
    assert run_on_host(member, "ss", "-tHK", "state", "established", "src", address)


@asynccontextmanager
async def write_continuously(members: list[ChaosMember]) -> AsyncIterator[list[tuple[float, bool]]]:
    """Yield a list of each put's end time, and whether it succeeded."""
    results, done = [], asyncio.Event()

    async def write(member: ChaosMember) -> None:
        while not done.is_set():
            response = await member.try_call(PUT, timeout=TIMEOUT_SECONDS, key=b"k")
            results.append((time.monotonic(), response is not None))

    async with asyncio.TaskGroup() as tasks:
        for member in members * 4:
            tasks.create_task(write(member))
        await asyncio.sleep(0.2)
        yield results
        done.set()


@async_test
async def test_no_request_waits_for_killed_leader(
    tmp_path: Path, kvorum: Path, network: NamespaceNetwork
) -> None:
    delays = []
    async with run_cluster(tmp_path, [kvorum] * 3, network) as cluster:
        for _ in range(REPETITIONS):
            leader = await wait_until_stable(cluster)
            followers = [member for member in cluster.all_members if member is not leader]
            async with write_continuously(followers) as results:
                leader.crash()
                await cluster.wait_for_leader(TIMEOUT_SECONDS)
                elected_at = time.monotonic()
            delays.append(results[-1][0] - elected_at)
            leader.spawn()
    print(f"The last request ended at most {max(delays):.3f} s after the election.")
    assert max(delays) < 1


@async_test
@pytest.mark.parametrize("firewall", ["", "input", "output"])
async def test_resets_and_one_way_firewalls_cause_no_election(
    tmp_path: Path, kvorum: Path, network: NamespaceNetwork, firewall: str
) -> None:
    async with run_cluster(tmp_path, [kvorum] * 3, network) as cluster:
        leader, term = await wait_until_stable(cluster), await fetch_term(cluster)
        if firewall:
            ports = ",".join(str(member.peer_port) for member in cluster.all_members)
            reject_packets(leader, firewall, f"tcp dport {{ {ports} }} tcp flags == syn")
        for _ in range(REPETITIONS):
            reset_peer_connections(leader)
            await asyncio.sleep(3)
        assert await fetch_term(cluster) == term


@async_test
async def test_rolling_restart_needs_one_election_per_leader(
    tmp_path: Path, kvorum: Path, network: NamespaceNetwork
) -> None:
    async with run_cluster(tmp_path, [kvorum] * 3, network) as cluster:
        leader, term = await wait_until_stable(cluster), await fetch_term(cluster)
        for member in cluster.all_members * 3:
            others = [other for other in cluster.all_members if other is not member]
            async with write_continuously(others) as results:
                await asyncio.to_thread(member.stop)
            assert all(succeeded for _, succeeded in results)
            term += member is leader
            member.spawn()
            leader = await wait_until_stable(cluster)
        assert await fetch_term(cluster) == term


@async_test
async def test_lease_renewed_behind_firewall_lasts_its_ttl(
    tmp_path: Path, kvorum: Path, network: NamespaceNetwork
) -> None:
    async with run_cluster(tmp_path, [kvorum] * 3, network) as cluster:
        leader = await wait_until_stable(cluster)
        follower = next(member for member in cluster.all_members if member is not leader)
        assert await leader.try_call(LEASE_GRANT, ID=1, TTL=3)
        assert await leader.try_call(PUT, key=b"lock", lease=1)
        reject_packets(leader, "input", "iifname peers meta l4proto tcp")
        reset_peer_connections(leader)
        sent_at = renewed_at = time.monotonic()
        while await leader.try_call(LEASE_KEEP_ALIVE, timeout=1, ID=1):
            renewed_at, sent_at = sent_at, time.monotonic()
        await asyncio.sleep(renewed_at + 3 - time.monotonic())
        assert EARLY_ELECTION_MESSAGE in follower.log_text()
        assert (await follower.try_call(RANGE, key=b"lock")).kvs


@async_test
async def test_cluster_with_etcd_member_waits_for_timeout(
    tmp_path: Path, kvorum: Path, etcd37_binary: Path, network: NamespaceNetwork
) -> None:
    async with run_cluster(tmp_path, [kvorum, kvorum, etcd37_binary], network) as cluster:
        for _ in range(4):
            leader = await wait_until_stable(cluster)
            leader.crash()
            await cluster.wait_for_leader(TIMEOUT_SECONDS)
            leader.spawn()
        assert not any(EARLY_ELECTION_MESSAGE in m.log_text() for m in cluster.all_members)
