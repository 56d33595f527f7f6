"""Reproduce two watch bugs in etcd releases before 3.5.8, and check that Kvorum has neither.

Those releases send events again after installing a snapshot. They can also report progress up to a
revision before they have sent that revision's events. `tests.e2e.chaos.watch_attribution` tolerates
both bugs.
"""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest
import uvloop

from harness.polling import HANG_SECONDS, wait_for
from harness.server_binaries import EtcdBinaries, get_etcd_full_version
from kvorum._wire.http2.client.calls import StreamCall
from kvorum._wire.pb import etcdserverpb as pb
from sim import history_proto_conversion
from tests.e2e.chaos.chaos_cluster import ChaosCluster, SnapshotSettings
from tests.e2e.chaos.chaos_member import ChaosMember
from tests.e2e.chaos.force_log_compaction import NOOP_DELETE_REQUEST, force_raft_log_compaction
from tests.e2e.chaos.resuming_watcher import BROADCAST_WATCH_ID
from tests.e2e.chaos.watch_attribution import DUPLICATE_EVENTS_FIXED_IN

MESSAGES_TO_FILL_WINDOW = 600
"""This exceeds the number of messages that a leader can have in flight, which is 512 in etcd."""
INITIAL_VALUES = [b"1", b"2", b"3"]


@pytest.fixture
def binary(request: pytest.FixtureRequest) -> Path:
    if request.param == "kvorum":
        path: Path = request.getfixturevalue("kvorum")
        return path
    reference: EtcdBinaries = request.getfixturevalue("etcd35")
    if get_etcd_full_version(reference.etcd) >= DUPLICATE_EVENTS_FIXED_IN:
        pytest.skip("the bug is fixed in this etcd release")
    return reference.etcd


async def put_values(leader: ChaosMember, *values: bytes) -> None:
    async with leader.open_channel() as channel:
        for value in values:
            request = pb.PutRequest(key=b"k", value=value).SerializeToString()
            await channel.unary(history_proto_conversion.PUT, request, timeout=HANG_SECONDS)


async def receive_values_until(stream: StreamCall, last: bytes) -> list[bytes]:
    """Return the values that a watch receives, up to and including `last`."""
    values: list[bytes] = []
    async with asyncio.timeout(20.0):
        while not values or values[-1] != last:
            message = await stream.recv()
            assert message is not None
            values += [event.kv.value for event in pb.WatchResponse.FromString(message).events]
    return values


async def force_snapshot_install(
    follower: ChaosMember, leader: ChaosMember, settings: SnapshotSettings
) -> None:
    """Pause the follower until it needs a snapshot, then resume it and wait for it to apply one.

    While the follower is paused, many small writes use up the leader's limit on in-flight messages.
    The leader then stops sending entries, so the follower cannot catch up from queued messages
    alone.
    """
    follower.pause()
    async with leader.open_channel() as channel:
        for _ in range(MESSAGES_TO_FILL_WINDOW):
            await channel.unary(
                history_proto_conversion.DELETE, NOOP_DELETE_REQUEST, timeout=HANG_SECONDS
            )
    await force_raft_log_compaction(leader, settings)
    follower.resume()
    await asyncio.to_thread(
        wait_for, lambda: "applied snapshot" in follower.log_text(), "snapshot applied"
    )


async def watch_across_snapshot(cluster: ChaosCluster) -> list[bytes]:
    """Return the values that a watch receives before and after its member installs a snapshot."""
    leader = await cluster.find_leader()
    assert leader is not None
    follower = next(member for member in cluster.all_members if member is not leader)
    create = pb.WatchCreateRequest(key=b"k")
    async with follower.open_channel() as channel:
        stream = await channel.open_stream(history_proto_conversion.WATCH)
        async with stream:
            await stream.send(pb.WatchRequest(create_request=create).SerializeToString())
            assert pb.WatchResponse.FromString(await stream.recv() or b"").created
            await put_values(leader, *INITIAL_VALUES)
            before = await receive_values_until(stream, INITIAL_VALUES[-1])
            await force_snapshot_install(follower, leader, cluster.settings)
            await put_values(leader, b"last")
            return before + await receive_values_until(stream, b"last")


@pytest.mark.parametrize(
    ("binary", "resent"),
    [("etcd", INITIAL_VALUES), ("kvorum", [])],
    indirect=["binary"],
    ids=["etcd", "kvorum"],
)
def test_only_old_etcd_resends_events_after_snapshot(
    tmp_path: Path, binary: Path, resent: list[bytes]
) -> None:
    async def run_scenario() -> list[bytes]:
        cluster = ChaosCluster(tmp_path, dict.fromkeys("abc", binary), None, SnapshotSettings())
        for member in cluster.all_members:
            member.flags.append("--unsafe-no-fsync")
        try:
            await cluster.start()
            return await watch_across_snapshot(cluster)
        finally:
            await cluster.close()

    assert uvloop.run(run_scenario()) == [*INITIAL_VALUES, *resent, b"last"]


async def record_response_order(cluster: ChaosCluster) -> list[str]:
    """Start a watch at a past revision and immediately request a progress notification. Return the
    order in which the responses arrive."""
    member = await cluster.find_leader()
    assert member is not None
    await put_values(member, *INITIAL_VALUES)
    create = pb.WatchCreateRequest(key=b"k", start_revision=1)
    progress_request = pb.WatchRequest(
        progress_request=pb.WatchProgressRequest()
    ).SerializeToString()
    order: list[str] = []
    async with member.open_channel() as channel:
        stream = await channel.open_stream(history_proto_conversion.WATCH)
        async with stream, asyncio.timeout(20.0):
            await stream.send(pb.WatchRequest(create_request=create).SerializeToString())
            await stream.send(progress_request)
            while "events" not in order:
                response = pb.WatchResponse.FromString(await stream.recv() or b"")
                if response.events:
                    order.append("events")
                elif response.watch_id == BROADCAST_WATCH_ID and response.header.revision >= len(
                    INITIAL_VALUES
                ):
                    order.append("notice")
    return order


@pytest.mark.parametrize(
    ("binary", "order"),
    [("etcd", ["notice", "events"]), ("kvorum", ["events"])],
    indirect=["binary"],
    ids=["etcd", "kvorum"],
)
def test_only_old_etcd_sends_progress_before_events(
    tmp_path: Path, binary: Path, order: list[str]
) -> None:
    async def run_scenario() -> list[str]:
        cluster = ChaosCluster(tmp_path, {"a": binary}, None, SnapshotSettings())
        try:
            await cluster.start()
            return await record_response_order(cluster)
        finally:
            await cluster.close()

    assert uvloop.run(run_scenario()) == order
