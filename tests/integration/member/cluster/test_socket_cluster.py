"""Tests for three-member clusters over real sockets, in one process or in separate processes."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

from harness.embedded_member import async_test
from harness.grpc_client import HASH_KV, MEMBER_LIST, PUT, RANGE, STATUS
from harness.grpc_client import GrpcClient as RawClient
from harness.inprocess_cluster import run_inprocess_cluster
from harness.inprocess_socket_cluster import ThreeMemberCluster, run_three_member_cluster
from harness.member_process import MemberFactory
from harness.polling import HANG_SECONDS
from harness.process_cluster import start_cluster, wait_for_leader
from kvorum._member.backend import BackendError

pytestmark = pytest.mark.realtime

COUNT_ALL_KEYS: dict[str, Any] = {"key": b"\0", "range_end": b"\0", "count_only": True}


async def assert_same_hash(cluster: ThreeMemberCluster) -> None:
    await cluster.wait_for_same_applied_index()
    servers = [member.server for member in cluster.members.values()]
    assert len({(await server.state.store.hash_kv())[0].hash for server in servers}) == 1


@async_test
async def test_three_members_replicate_within_single_process(tmp_path: Path) -> None:
    async with run_three_member_cluster(tmp_path) as cluster:
        for name, client in cluster.clients.items():
            await client.put(name.encode(), b"v")
        for client in cluster.clients.values():
            assert (await client.call(RANGE, key=b"a", range_end=b"d")).count == 3
            assert len((await client.call(MEMBER_LIST)).members) == 3
        hashes = {(await c.call(HASH_KV)).hash for c in cluster.clients.values()}
        assert len(hashes) == 1
        leaders = {(await c.call(STATUS)).leader for c in cluster.clients.values()}
        assert leaders == {cluster.members[cluster.leader_name()].server.id}
        await assert_same_hash(cluster)


@async_test
async def test_cluster_stays_available_during_rolling_restart(tmp_path: Path) -> None:
    """The leader transfers leadership before it stops, so clients never wait long."""
    async with run_three_member_cluster(tmp_path) as cluster:
        for round_, name in enumerate("abc"):
            others = [n for n in "abc" if n != name]
            await cluster.stop(name)
            for other in others:
                await cluster.clients[other].put(b"k", b"%d" % round_)
            await cluster.start(name)
            assert (await cluster.clients[name].call(RANGE, key=b"k")).kvs[
                0
            ].value == b"%d" % round_
        await assert_same_hash(cluster)


@async_test
async def test_lagging_member_receives_snapshot_over_socket(tmp_path: Path) -> None:
    settings = {"snapshot_catchup_entries": 10, "backend_batch_interval": 0.005}
    async with run_three_member_cluster(tmp_path, **settings) as cluster:
        await cluster.clients["a"].put(b"before")
        follower = next(name for name in "abc" if name != cluster.leader_name())
        await cluster.stop(follower)
        client = cluster.clients[cluster.leader_name()]
        for _ in range(3):
            await asyncio.gather(*(client.put(b"k%d" % i, b"x" * 1000) for i in range(200)))
        storage = cluster.members[cluster.leader_name()].server.maintenance.snapshots.storage
        while storage.first_index() < 300:
            await client.put(b"more")
        await cluster.start(follower)
        await assert_same_hash(cluster)
        assert (await cluster.clients[follower].call(RANGE, key=b"k7")).kvs[0].value == b"x" * 1000
        await cluster.clients[follower].put(b"after")
        await assert_same_hash(cluster)


@async_test
async def test_entries_stay_in_memory_until_all_members_have_them(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("kvorum._member.server.server.COMPARE_INTERVAL_SECONDS", 0.05)
    # A peer's delayed comparison would load the evicted entries again, which pauses evictions.
    monkeypatch.setattr("kvorum._member.server.repair.service.COMPARE_INTERVAL_SECONDS", 3600)
    async with run_three_member_cluster(tmp_path) as cluster:
        server = cluster.members["a"].server
        storage = server.maintenance.snapshots.storage

        def count_large_entries() -> int:
            return sum(len(entry.data) > 1 << 20 for entry in storage._entries)

        await cluster.stop("c")
        for _ in range(3):
            await cluster.clients["a"].put(b"k", bytes(1 << 20))
        await server.state.backend.commit()
        await server.repair.divergence.compare_checkpoints()
        server._evict_log_entries()
        assert count_large_entries() == 3
        await cluster.start("c")
        async with asyncio.timeout(HANG_SECONDS):
            while count_large_entries():
                await cluster.clients["c"].put(b"more")
                await server.repair.divergence.compare_checkpoints()
        assert server.maintenance.snapshots.get_entries_since_snapshot() is not None
        storage.entries(storage.first_index(), storage.last_index(), 0)
        assert count_large_entries() == 3


@async_test
async def test_learner_receives_evicted_entries(tmp_path: Path) -> None:
    async with run_three_member_cluster(tmp_path, strict_reconfig_check=False) as cluster:
        client, value = cluster.clients["a"], bytes(1 << 20)
        await client.put(b"k", value)
        await client.put(b"later")
        await cluster.wait_for_same_applied_index()
        for member in cluster.members.values():
            await member.server.state.backend.commit()
            snapshots = member.server.maintenance.snapshots
            snapshots.evict_entries(member.server.consensus.applier.index)
            assert not any(value in entry.data for entry in snapshots.storage._entries)
        await cluster.add_learner("d")
        await assert_same_hash(cluster)
        storage = cluster.members["d"].server.maintenance.snapshots.storage
        assert storage.first_index() == 1, "it has received a snapshot instead"


@async_test
async def test_member_stops_if_a_hash_cannot_write_the_index(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise, its next hash or compaction would use an incomplete index."""
    async with run_inprocess_cluster(tmp_path) as cluster:
        leader = await cluster.wait_for_leader()
        await leader.put("k")
        manager, error = leader.server.state.store.index_manager, BackendError("I/O error")
        monkeypatch.setattr(manager, "_write_memtable", Mock(side_effect=error))
        with pytest.raises(BackendError):
            await manager.find_superseded(2, 2)
        assert leader.server.failure.result() is error
        await leader.stop()


def test_writes_survive_killed_leaders(members: MemberFactory, kvorum: Path) -> None:
    cluster = [members(kvorum, name=name) for name in "abc"]
    start_cluster(cluster, "--heartbeat-interval=50", "--election-timeout=500")
    count = 0
    for _ in range(2):
        leader = wait_for_leader(cluster)
        with RawClient(leader.endpoint) as client:
            for _ in range(50):
                client.call(PUT, key=b"%d" % count)
                count += 1
        leader.kill()
        new_leader = wait_for_leader(cluster)
        with RawClient(new_leader.endpoint) as client:
            assert client.call(RANGE, **COUNT_ALL_KEYS).count == count
            client.call(PUT, key=b"%d" % count)
            count += 1
        leader.spawn()
        leader.wait_ready()
    hashes = set()
    for member in cluster:
        with RawClient(member.endpoint) as client:
            assert client.call(RANGE, **COUNT_ALL_KEYS).count == count
            hashes.add(client.call(HASH_KV).hash)
    assert len(hashes) == 1
    for member in cluster:
        errors = [e for e in member.log_entries() if e["level"] in ("error", "fatal", "panic")]
        assert errors == []
