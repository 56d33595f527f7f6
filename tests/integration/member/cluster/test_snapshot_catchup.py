"""Tests for lagging members that catch up from a snapshot of the leader's database."""

from __future__ import annotations

import asyncio
import json
import shutil
import sys
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from harness import fake_network
from harness.async_runner import poll_until
from harness.embedded_member import async_test
from harness.flatten_chunks import flatten_chunks
from harness.inprocess_cluster import InProcessCluster, InProcessNode, run_inprocess_cluster
from harness.polling import HANG_SECONDS
from kvorum._common import failpoint
from kvorum._common.types import Index, MemberID, Term
from kvorum._member.membership import ClusterMember
from kvorum._member.raft.types import Message, MsgType, Snapshot, SnapshotMetadata
from kvorum._member.server.consensus import apply_driver, log_persister, raftnode
from kvorum._member.server.disk import wal_writer
from kvorum._member.server.snapshots import index_subprocess, install, sender
from kvorum._member.server.snapshots.install import SnapshotInstaller
from kvorum._member.snap.errors import SnapError
from kvorum._wire.http2.server.http_messages import HttpRequest
from kvorum._wire.pb import etcdserverpb as pb


@pytest.fixture(params=["bolt", "image"], autouse=True)
def snapshot_format(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> str:
    """The format in which snapshot databases are sent."""
    monkeypatch.setattr(fake_network, "SEND_RAW_DATABASES", request.param == "image")
    return str(request.param)


SHORT_LOG_SETTINGS: dict[str, Any] = {
    "snapshot_catchup_entries": 10,
    "snapshot_count": 50,
    "backend_batch_interval": 0.005,
}
"""Settings that compact the log early, so that lagging members need a snapshot."""


async def put_keys(node: InProcessNode, count: int, value: str = "v") -> None:
    for first in range(0, count, 100):
        keys = range(first, min(first + 100, count))
        await asyncio.gather(*(node.put(f"key{i}", f"{value}{i}") for i in keys))


async def write_until_log_compacted(leader: InProcessNode, index: int) -> None:
    """Write until the leader's in-memory log no longer has the entry after `index`.

    The leader postpones log compaction while it is trying to send a snapshot, and retries the
    compaction only when new entries arrive.
    """
    storage = leader.server.maintenance.snapshots.storage
    async with asyncio.timeout(HANG_SECONDS):
        while storage.first_index() <= index + 1:
            await leader.put("cut")
            await asyncio.sleep(0.005)


@asynccontextmanager
async def start_cluster_with_lagging_member(
    directory: Path, **settings: Any
) -> AsyncIterator[tuple[InProcessCluster, InProcessNode, InProcessNode]]:
    """Yield a cluster, its leader and an isolated follower that needs a snapshot to catch up."""
    async with run_inprocess_cluster(directory, **SHORT_LOG_SETTINGS | settings) as cluster:
        leader = await cluster.wait_for_leader()
        lagging = cluster.get_followers(leader)[0]
        await cluster.wait_for_same_state()
        cluster.network.isolate(lagging.id)
        await put_keys(leader, 300)
        await write_until_log_compacted(leader, lagging.server.consensus.applier.index)
        yield cluster, leader, lagging


@async_test
async def test_lagging_member_catches_up_from_snapshot(tmp_path: Path) -> None:
    async with run_inprocess_cluster(tmp_path, **SHORT_LOG_SETTINGS) as cluster:
        leader = await cluster.wait_for_leader()
        lagging, other = cluster.get_followers(leader)
        await leader.propose("lease_grant", pb.LeaseGrantRequest(ID=7, TTL=1000))
        await leader.propose("put", pb.PutRequest(key=b"leased", lease=7))
        await cluster.wait_for_same_state()
        applied_index = lagging.server.consensus.applier.index
        changes: list[bytes] = []
        watch_all_keys(lagging, changes)
        cluster.network.isolate(lagging.id)
        await put_keys(leader, 500)
        await leader.propose("lease_revoke", pb.LeaseRevokeRequest(ID=7))
        await leader.propose("lease_grant", pb.LeaseGrantRequest(ID=8, TTL=1000))
        await leader.propose("compaction", pb.CompactionRequest(revision=100))
        alarm = pb.AlarmRequest(action=pb.AlarmRequest.ACTIVATE, memberID=1, alarm=pb.CORRUPT)
        await leader.propose("alarm", alarm)
        alarm.action = pb.AlarmRequest.DEACTIVATE
        await other.propose("alarm", alarm)
        await write_until_log_compacted(leader, applied_index)
        cluster.network.heal()
        await cluster.wait_for_same_state()
        assert [member for member, _ in cluster.network.snapshots] == [lagging.id]
        assert flatten_chunks(lagging.server.state.lessor.iter_id_batches(2)) == [8]
        assert lagging.server.state.store.compact_rev == 100
        assert lagging.server.state.cluster.members == leader.server.state.cluster.members
        assert (
            lagging.server.consensus.applier.conf_state
            == leader.server.consensus.applier.conf_state
        )
        await cluster.wait_until("removed", lambda: not list_received_snapshots(lagging))
        # The member works normally afterwards.
        await lagging.put("after", "1")
        await cluster.wait_for_same_state()
        assert await lagging.get("after") == "1"
        assert lagging.server.telemetry.server.snapshot_applying.value == 0


@pytest.mark.realtime
@async_test
async def test_key_index_is_ready_when_snapshot_is_installed(
    tmp_path: Path, snapshot_format: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The member does not build the key index in its own process, because indexing millions of
    records would block the event loop.

    A Kvorum leader sends its index with the snapshot. If the snapshot is a bbolt file from etcd, a
    subprocess builds the index.
    """
    monkeypatch.setattr(
        index_subprocess, "MIN_DATABASE_BYTES", 0 if snapshot_format == "bolt" else 1 << 40
    )
    async with run_inprocess_cluster(tmp_path, **SHORT_LOG_SETTINGS) as cluster:
        leader = await cluster.wait_for_leader()
        lagging = cluster.get_followers(leader)[0]
        await cluster.wait_for_same_state()
        cluster.network.isolate(lagging.id)
        await put_keys(leader, 500)
        await leader.server.state.store.index_manager.flush()
        await write_until_log_compacted(leader, lagging.server.consensus.applier.index)
        await put_keys(leader, 100, "later")
        cluster.network.heal()
        await cluster.wait_for_same_state()
        index = lagging.server.state.store.index
        assert index.disk is not None
        assert index.unflushed_changes < 500  # the first 500 keys are already indexed on disk
        assert await lagging.get("key99") == "later99"
        assert await lagging.get("key499") == "v499"


def watch_all_keys(node: InProcessNode, messages: list[bytes]) -> None:
    class RecordingSink:
        def send(self, message: bytes) -> None:
            messages.append(message)

        def writable(self, size: int) -> bool:
            return True

        def retain(self, size: int) -> None:
            pass

        def abort(self) -> None:
            raise AssertionError("the watch failed")

    stream = node.server.state.hub.open_stream(RecordingSink())
    create = pb.WatchCreateRequest(key=b"\0", range_end=b"\0")
    stream.handle(pb.WatchRequest(create_request=create))


@async_test
async def test_watches_continue_across_snapshot_install(tmp_path: Path) -> None:
    async with run_inprocess_cluster(tmp_path, **SHORT_LOG_SETTINGS) as cluster:
        leader = await cluster.wait_for_leader()
        lagging = cluster.get_followers(leader)[0]
        await cluster.wait_for_same_state()
        messages: list[bytes] = []
        watch_all_keys(lagging, messages)
        applied_index = lagging.server.consensus.applier.index
        cluster.network.isolate(lagging.id)
        await put_keys(leader, 300)
        await write_until_log_compacted(leader, applied_index)
        cluster.network.heal()
        await cluster.wait_for_same_state()
        assert cluster.network.snapshots
        await lagging.put("last")

        def get_event_revisions() -> list[int]:
            responses = [pb.WatchResponse.FromString(message) for message in messages]
            return [event.kv.mod_revision for response in responses for event in response.events]

        await cluster.wait_until(
            "all events", lambda: get_event_revisions()[-1:] == [lagging.server.state.store.rev]
        )
        assert get_event_revisions() == list(range(2, lagging.server.state.store.rev + 1))


@async_test
async def test_restart_installs_pending_snapshot(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with start_cluster_with_lagging_member(tmp_path) as (cluster, leader, lagging):
        applied_index = lagging.server.consensus.applier.index
        with monkeypatch.context() as patch:
            patch.setattr(SnapshotInstaller, "install", lambda self, snapshot: None)
            cluster.network.heal()
            # The member keeps appending entries, but does not apply them.
            await cluster.wait_until("received", lambda: bool(cluster.network.snapshots))
            await leader.put("while it stands still", "v")
            committed = leader.server.consensus.raft.committed
            await cluster.wait_until(
                "logged", lambda: lagging.server.consensus.raft.committed >= committed
            )
            assert lagging.server.consensus.applier.index == applied_index
            await lagging.kill()
        await lagging.start()
        await cluster.wait_for_same_state()
        assert lagging.get_local("while it stands still") == "v"
        assert len(cluster.network.snapshots) == 1


@async_test
async def test_second_snapshot_supersedes_pending_snapshot(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A member can take so long to install a snapshot that it needs another one."""
    async with run_inprocess_cluster(tmp_path, **SHORT_LOG_SETTINGS) as cluster:
        leader = await cluster.wait_for_leader()
        lagging = cluster.get_followers(leader)[0]
        monkeypatch.setattr(sender, "MAX_RETAINED_LOG_BYTES", 0)
        applied_index = lagging.server.consensus.applier.index
        installer = lagging.server.peers.installer
        pending: list[Any] = []
        install = installer.install
        monkeypatch.setattr(installer, "install", pending.append)
        for round_ in range(2):
            cluster.network.isolate(lagging.id)
            await put_keys(leader, 300, f"{round_}-")
            await write_until_log_compacted(
                leader, max(applied_index, lagging.server.consensus.raft.committed)
            )
            cluster.network.heal()
            await cluster.wait_until("received", lambda n=round_: len(pending) > n)
            await leader.put("more")
            committed = leader.server.consensus.raft.committed
            await cluster.wait_until(
                "logged",
                lambda index=committed: lagging.server.consensus.raft.committed >= index,
            )
        for snapshot in pending:
            install(snapshot)
        await cluster.wait_for_same_state()
        assert lagging.get_local("key7") == "1-7"


@async_test
async def test_uncommitted_entries_of_old_leader_do_not_reappear(tmp_path: Path) -> None:
    """A snapshot replaces the old leader's log, but its WAL still contains unreplicated entries
    with indexes higher than the snapshot's."""
    async with run_inprocess_cluster(tmp_path, **SHORT_LOG_SETTINGS) as cluster:
        old_leader = await cluster.wait_for_leader()
        followers = cluster.get_followers(old_leader)
        await cluster.wait_for_same_state()
        cluster.network.isolate(old_leader.id)
        uncommitted_puts = [asyncio.create_task(old_leader.put(f"vain{i}")) for i in range(600)]
        storage = old_leader.server.maintenance.snapshots.storage
        await cluster.wait_until("uncommitted entries", lambda: storage.last_index() > 600)
        new_leader = await cluster.wait_for_leader(*followers)
        await put_keys(new_leader, 300)
        await write_until_log_compacted(new_leader, old_leader.server.consensus.applier.index)
        cluster.network.heal()
        await cluster.wait_until("received", lambda: bool(cluster.network.snapshots))
        await cluster.wait_until(
            "installed", lambda: old_leader.server.consensus.applier.index >= 300
        )
        for node in cluster.running_nodes:
            cluster.network.isolate(node.id)  # keeps new entries from overwriting the stale ones
        await old_leader.kill()
        for task in uncommitted_puts:
            task.cancel()
        await old_leader.start()
        log = old_leader.server.consensus.raft._node.raft.log
        assert log.last_index() < 600
        terms = [
            entry.term for entry in log.slice(log.first_index(), log.last_index() + 1, 1 << 30)
        ]
        assert terms == sorted(terms)
        cluster.network.heal()
        await cluster.wait_for_same_state()
        assert old_leader.get_local("vain7") is None


def make_snapshot_message(leader: InProcessNode, member: InProcessNode, index: int = 0) -> Message:
    """Return an unsolicited snapshot message from `leader` to `member`."""
    meta = SnapshotMetadata(leader.server.consensus.applier.conf_state, Index(index), Term(1))
    return Message(
        MsgType.SNAP,
        member.id,
        leader.id,
        leader.server.consensus.raft.term,
        snapshot=Snapshot(metadata=meta),
    )


@async_test
async def test_lagging_member_reports_behind_for_newer_record(tmp_path: Path) -> None:
    """When asked for a record that it has not received yet, the member replies that it is behind.
    It must not return a different record or claim that the record does not exist."""
    async with start_cluster_with_lagging_member(tmp_path) as (_, leader, lagging):
        state = leader.server.state
        newest = state.backend.get_last_revision()
        assert newest is not None
        request = HttpRequest("POST", "", "", [], json.dumps([newest.hex()]).encode(), "1.1")
        leader_body, lagging_body = (
            node.server.state.record_repairer.handle_request(request).body
            for node in (leader, lagging)
        )
        assert list(json.loads(leader_body)["records"]) == [newest.hex()]
        assert json.loads(lagging_body) == {"records": {}, "absent": [], "behind": True}


def list_received_snapshots(node: InProcessNode) -> list[Path]:
    return list(node.server.peers.host.snapshot_directory().glob("*.snap.db"))


@pytest.mark.interpreted_only
@async_test
async def test_rejected_snapshot_does_not_break_snapshot_with_same_index(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """When the member rejects a snapshot from the old leader, it must keep the file, because the
    current leader's snapshot has the same index and therefore the same file name."""
    async with start_cluster_with_lagging_member(tmp_path) as (cluster, leader, lagging):
        host = lagging.server.peers.host
        receive = host.receive_snapshot
        retained: list[Path] = []

        async def receive_stale_then_current(message: Message, database: Path) -> None:
            copy = database.with_name("tmp-copy")
            shutil.copyfile(database, copy)
            assert message.snapshot is not None
            stale_message = make_snapshot_message(leader, lagging, message.snapshot.metadata.index)
            stale_message.term = Term(message.term - 1)
            await receive(stale_message, copy)
            await asyncio.sleep(0)  # let Raft reject the stale snapshot
            retained.extend(list_received_snapshots(lagging))
            await receive(message, database)

        monkeypatch.setattr(host, "receive_snapshot", receive_stale_then_current)
        cluster.network.heal()
        await cluster.wait_for_same_state()
        assert len(retained) == 1
        await cluster.wait_until("removed", lambda: not list_received_snapshots(lagging))
        await lagging.put("after", "1")
        await cluster.wait_for_same_state()


@async_test
async def test_invalid_snapshot_database_is_rejected(tmp_path: Path) -> None:
    """The file must be rejected before the snapshot is recorded in the WAL. Otherwise, the member
    would be unable to restart."""
    async with run_inprocess_cluster(tmp_path, **SHORT_LOG_SETTINGS) as cluster:
        leader = await cluster.wait_for_leader()
        member = cluster.get_followers(leader)[0]
        host = member.server.peers.host
        garbage = host.snapshot_directory() / "tmp-garbage"
        garbage.write_bytes(b"x" * 100_000)
        with pytest.raises(SnapError, match="is not a database"):
            await host.receive_snapshot(make_snapshot_message(leader, member, 5000), garbage)
        async with leader.server.peers.host.open_snapshot(
            make_snapshot_message(leader, member)
        ) as snapshot:
            garbage.write_bytes(b"".join([chunk async for chunk in snapshot.chunks]))
        with pytest.raises(SnapError, match="before entry 5000"):
            await host.receive_snapshot(make_snapshot_message(leader, member, 5000), garbage)
        assert not list_received_snapshots(member)
        await leader.put("k", "v")
        await cluster.wait_for_same_state()


@async_test
async def test_duplicate_snapshot_does_not_remove_pending_database(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with start_cluster_with_lagging_member(tmp_path) as (cluster, leader, lagging):
        installer = lagging.server.peers.installer
        pending: list[Any] = []
        monkeypatch.setattr(installer, "install", pending.append)
        cluster.network.heal()
        await cluster.wait_until("logged", lambda: bool(pending))
        (path,) = list_received_snapshots(lagging)
        copy = path.with_name("tmp-copy")
        shutil.copyfile(path, copy)
        index = pending[0].metadata.index
        await lagging.server.peers.host.receive_snapshot(
            make_snapshot_message(leader, lagging, index), copy
        )
        assert list_received_snapshots(lagging) == [path]
        assert not copy.exists()
        monkeypatch.undo()
        installer.install(pending[0])
        await cluster.wait_for_same_state()
        await cluster.wait_until("removed", lambda: not list_received_snapshots(lagging))


SNAPSHOT_FAILPOINTS = (
    "raftBeforeSaveSnap",
    "raftAfterSaveSnap",
    "raftBeforeSave",
    "raftBeforeApplySnap",
    "raftAfterApplySnap",
    "raftAfterWALRelease",
    "applyBeforeOpenSnapshot",
    "applyAfterOpenSnapshot",
)


@pytest.mark.slow
@pytest.mark.interpreted_only
@pytest.mark.parametrize("point", SNAPSHOT_FAILPOINTS)
@async_test
async def test_member_recovers_from_crash_during_snapshot_install(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, point: str
) -> None:
    """After a crash at any failpoint, the member restarts with either its previous state or the
    state from the snapshot, and then catches up."""
    hits: list[str] = []

    def crash_at_failpoint(name: str) -> None:
        if name == point:
            hits.append(name)
            raise SimulatedCrashError(name)

    # Disable periodic snapshots, which would hit the same failpoints on the other members.
    async with start_cluster_with_lagging_member(tmp_path, snapshot_count=1_000_000) as (
        cluster,
        leader,
        lagging,
    ):
        with monkeypatch.context() as patch:
            fake_failpoint = make_member_failpoints(lagging, crash_at_failpoint)
            for module in (raftnode, log_persister, apply_driver, wal_writer, install):
                patch.setattr(module, "failpoint", fake_failpoint)
            cluster.network.heal()
            assert isinstance(await lagging.server.failure, SimulatedCrashError)
            await lagging.stop()
        assert hits
        await leader.put("meanwhile", "v")
        await lagging.start()
        await cluster.wait_for_same_state()
        assert lagging.get_local("meanwhile") == "v"
        assert lagging.get_local("key7") == "v7"
        assert not list(lagging.server.peers.host.snapshot_directory().glob("tmp*"))


class SimulatedCrashError(Exception):
    """Raised at a failpoint to simulate a crash of an in-process member."""


def make_member_failpoints(node: InProcessNode, on_hit: Callable[[str], None]) -> Any:
    """Return a fake failpoint module that calls `on_hit` only for failpoints reached by `node`."""
    consensus = node.server.consensus
    raft, installer = consensus.raft, node.server.peers.installer
    components = (raft, raft._persister, raft.applying, consensus.writer, installer)

    def hit_if_target_member(name: str) -> failpoint.FailpointEffect:
        frame = sys._getframe(1)
        while frame is not None:
            owner = frame.f_locals.get("self")
            if any(owner is component for component in components):
                on_hit(name)
                break
            frame = frame.f_back
        return failpoint.NO_EFFECT

    async def hit_async(name: str) -> None:
        hit_if_target_member(name)

    def hit(name: str) -> None:
        hit_if_target_member(name)

    return SimpleNamespace(
        active=True,
        any_enabled=failpoint.any_enabled,
        may_sleep=failpoint.may_sleep,
        hit=hit,
        evaluate=hit_if_target_member,
        hit_async=hit_async,
    )


@async_test
async def test_members_unknown_to_raft_are_not_taken_from_snapshot(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A leader that runs etcd before 3.5.26 may have them in its database without using them."""
    async with start_cluster_with_lagging_member(tmp_path) as (cluster, leader, lagging):
        # etcd sends Raft's configuration, where Kvorum derives it from the database.
        conf_state = leader.server.consensus.applier.conf_state
        monkeypatch.setattr(sender, "ConfState", lambda *_: conf_state)
        stale = ClusterMember(MemberID(7), ("http://127.0.0.1:1",))
        leader.server.state.backend.put("members", b"7", stale.to_json())
        leader.server.state.backend.put("cluster", b"clusterVersion", b"3.5.0")
        await write_until_log_compacted(leader, leader.server.consensus.applier.index)
        cluster.network.heal()
        await poll_until(lambda: lagging.server.state.store.rev == leader.server.state.store.rev)
        assert lagging.server.state.cluster.members == leader.server.state.cluster.members
