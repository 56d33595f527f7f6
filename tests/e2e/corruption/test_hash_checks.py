"""Tests the three hash checks that Kvorum shares with etcd: at startup, at regular intervals and
after a compaction. Most tests use a cluster in which one member has diverged."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest

from harness.async_runner import poll_until
from harness.embedded_member import MemberClient, async_test
from harness.grpc_client import ALARM, COMPACT, PUT, RANGE
from harness.inprocess_socket_cluster import ThreeMemberCluster, run_three_member_cluster
from kvorum._common import errors
from kvorum._member.backend import DB_FILE_NAME, Backend
from kvorum._member.config.feature_gates import parse_feature_gates
from kvorum._member.server.errors import CorruptMemberError
from kvorum._wire.http2.core import RpcError
from kvorum._wire.pb import etcdserverpb as pb
from kvorum._wire.pb import mvccpb

CORRUPT_MESSAGE = errors.Corrupt.message


def corrupt_stored_value(cluster: ThreeMemberCluster, name: str, key: bytes = b"k5") -> None:
    """Change a value in a stopped member's database, as a bad disk would."""
    path = Path(cluster.configs[name].snap_dir) / DB_FILE_NAME
    backend = Backend(path)
    for rev, record in backend.range("key", b"", None):
        kv = mvccpb.KeyValue.FromString(record)
        if kv.key == key:
            kv.value = bytes([kv.value[0] ^ 1]) + kv.value[1:]
            backend.put("key", rev, kv.SerializeToString())
    backend.close()


@asynccontextmanager
async def run_populated_cluster(
    directory: Path, **settings: Any
) -> AsyncIterator[ThreeMemberCluster]:
    async with run_three_member_cluster(directory, **settings) as cluster:
        for number in range(30):
            await cluster.clients["a"].put(b"k%d" % (number % 10), b"value %d" % number)
        await cluster.wait_for_same_applied_index()
        yield cluster


async def get_corrupt_member_ids(client: MemberClient) -> set[int]:
    response = await client.call(ALARM, action=pb.AlarmRequest.GET)
    assert {alarm.alarm for alarm in response.alarms} <= {pb.CORRUPT}
    return {alarm.memberID for alarm in response.alarms}


async def wait_for_corrupt_alarm(client: MemberClient) -> set[int]:
    while not (members := await get_corrupt_member_ids(client)):  # noqa: ASYNC110
        await asyncio.sleep(0.01)
    return members


async def assert_rejected_as_corrupt(call: Awaitable[Any]) -> None:
    with pytest.raises(RpcError, match=CORRUPT_MESSAGE):
        await call


# Initial corruption check

INITIAL_CHECK_GATES = parse_feature_gates("InitialCorruptCheck=true")


@async_test
async def test_initial_check_stops_diverged_member(tmp_path: Path) -> None:
    """The member refuses to start but does not raise an alarm. Once the check is disabled, the
    member starts normally."""
    async with run_populated_cluster(tmp_path) as cluster:
        await cluster.stop("b")
        corrupt_stored_value(cluster, "b")
        cluster.update_config("b", feature_gates=INITIAL_CHECK_GATES)
        with pytest.raises(CorruptMemberError, match="found data inconsistency with peers"):
            await cluster.start("b")
        assert await get_corrupt_member_ids(cluster.clients["a"]) == set()
        cluster.update_config("b", feature_gates=parse_feature_gates(""))
        await cluster.start("b")
        assert (await cluster.clients["b"].call(RANGE, key=b"k0")).count == 1
        # Without its database, it fetches one that passes the check.
        await cluster.stop("b")
        (Path(cluster.configs["b"].snap_dir) / DB_FILE_NAME).unlink()
        cluster.update_config("b", feature_gates=INITIAL_CHECK_GATES)
        await cluster.start("b")
        assert (await cluster.clients["b"].call(RANGE, key=b"k5")).kvs[0].value == b"value 25"


@async_test
async def test_initial_check_passes_for_consistent_members(tmp_path: Path) -> None:
    """The check passes whether the members restart one at a time or all together. It also passes if
    a member is lagging or has missed a compaction."""
    async with run_populated_cluster(tmp_path) as cluster:
        for name in "abc":
            cluster.update_config(name, feature_gates=INITIAL_CHECK_GATES)
        await cluster.stop("b")
        await cluster.start("b")
        await cluster.stop("c")
        await cluster.clients["a"].put(b"missed")
        await cluster.clients["a"].call(COMPACT, revision=20, physical=True)
        await cluster.start("c")
        await cluster.wait_for_same_applied_index()
        await cluster.stop(*"abc")
        await cluster.start(*"abc")
        await cluster.clients["b"].put(b"k")


# Periodic corruption check


@async_test
async def test_periodic_check_reports_corrupt_follower(tmp_path: Path) -> None:
    async with run_populated_cluster(tmp_path, corrupt_check_time=0.2) as cluster:
        name = cluster.follower_name()
        await cluster.stop(name)
        corrupt_stored_value(cluster, name)
        await cluster.start(name)
        client = cluster.clients[cluster.leader_name()]
        assert await wait_for_corrupt_alarm(client) == {cluster.member_id(name)}
        for member_client in cluster.clients.values():
            await assert_rejected_as_corrupt(member_client.call(PUT, key=b"k", value=b"v"))
        # Every member must know about the alarm, because its health checks depend on it.
        for member in cluster.members.values():
            assert list(member.server.state.alarms.get())


@async_test
async def test_periodic_check_reports_corrupt_leader(tmp_path: Path) -> None:
    """If the leader is the only member whose data differs, it raises the alarm against itself."""
    async with run_populated_cluster(tmp_path) as cluster:
        name = cluster.follower_name()
        await cluster.stop(name)
        corrupt_stored_value(cluster, name)
        cluster.update_config(name, corrupt_check_time=0.1)
        await cluster.start(name)
        await cluster.wait_for_same_applied_index()
        cluster.members[cluster.leader_name()].server.consensus.raft.transfer_leader(
            cluster.member_id(name)
        )
        assert await wait_for_corrupt_alarm(cluster.clients[name]) == {cluster.member_id(name)}


@async_test
async def test_periodic_check_reports_minority_even_if_majority_is_corrupt(tmp_path: Path) -> None:
    """If two members are corrupted in the same way, the check blames the third member, no matter
    which one is the leader."""
    async with run_populated_cluster(tmp_path) as cluster:
        await cluster.stop(*"abc")
        for name in "ab":
            corrupt_stored_value(cluster, name)
        for name in "abc":
            cluster.update_config(name, corrupt_check_time=0.2)
        await cluster.start(*"abc")
        assert await wait_for_corrupt_alarm(cluster.clients["c"]) == {cluster.member_id("c")}


# Compaction hash check

COMPACT_CHECK_SETTINGS = {
    "feature_gates": parse_feature_gates("CompactHashCheck=true"),
    "compact_hash_check_time": 0.5,
}


async def write_and_compact(cluster: ThreeMemberCluster) -> None:
    rev = await cluster.clients["a"].put(b"k5", b"newer")
    await cluster.wait_for_same_applied_index()
    await cluster.clients["a"].call(COMPACT, revision=rev, physical=True)


@pytest.mark.parametrize("role", ["follower", "leader"])
@async_test
async def test_compact_hash_check_reports_minority(tmp_path: Path, role: str) -> None:
    """The diverged member is reported whether it is a follower or the leader."""
    async with run_populated_cluster(tmp_path, **COMPACT_CHECK_SETTINGS) as cluster:
        name = cluster.follower_name()
        await cluster.stop(name)
        corrupt_stored_value(cluster, name)
        await cluster.start(name)
        await cluster.wait_for_same_applied_index()
        if role == "leader":
            cluster.members[cluster.leader_name()].server.consensus.raft.transfer_leader(
                cluster.member_id(name)
            )
            await poll_until(lambda: cluster.members[name].server.consensus.raft.is_leader)
        await write_and_compact(cluster)
        assert await wait_for_corrupt_alarm(cluster.clients[name]) == {cluster.member_id(name)}
        await assert_rejected_as_corrupt(cluster.clients["a"].call(PUT, key=b"k", value=b"v"))


@async_test
async def test_compact_hash_check_passes_for_consistent_members(tmp_path: Path) -> None:
    """If a member is down during a compaction, the check completes after the member returns."""
    async with run_populated_cluster(tmp_path, **COMPACT_CHECK_SETTINGS) as cluster:
        await write_and_compact(cluster)
        server = cluster.members[cluster.leader_name()].server
        store = server.state.store
        await poll_until(
            lambda: server.corruption._verified_revision in {value.rev for value in store.hashes}
        )
        name = cluster.follower_name()
        await cluster.stop(name)
        await cluster.clients[cluster.leader_name()].put(b"k")
        rev = await cluster.clients[cluster.leader_name()].put(b"k")
        await cluster.clients[cluster.leader_name()].call(COMPACT, revision=rev, physical=True)
        await cluster.start(name)
        await poll_until(lambda: server.corruption._verified_revision == rev)
        assert await get_corrupt_member_ids(cluster.clients[cluster.leader_name()]) == set()
