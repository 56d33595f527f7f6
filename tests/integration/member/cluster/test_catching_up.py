"""Members that were away: through the log, and through the leader's database."""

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

from kvorum.common import failpoint
from kvorum.common.h2.server.http import HttpRequest
from kvorum.common.pb import etcdserverpb as pb
from kvorum.common.types import Index, Term
from kvorum.member.raft.types import Message, MsgType, Snapshot, SnapshotMetadata
from kvorum.member.server.consensus import raftnode
from kvorum.member.server.disk import logwriter
from kvorum.member.server.snapshots import index_aside, install, sending
from kvorum.member.server.snapshots.install import SnapshotInstaller
from kvorum.member.snap.errors import SnapError
from tests.harness import wire
from tests.harness.embedded import story
from tests.harness.inprocess_cluster import Node, TestCluster, cluster_of
from tests.harness.parts import flat


@pytest.fixture(params=["bolt", "image"], autouse=True)
def format(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> str:
    """As what databases are sent."""
    monkeypatch.setattr(wire, "IMAGES", request.param == "image")
    return str(request.param)


SHORT: dict[str, Any] = {
    "snapshot_catchup_entries": 10,
    "snapshot_count": 50,
    "backend_batch_interval": 0.005,
}
"""A log that is soon too short."""


async def fill(node: Node, count: int, value: str = "v") -> None:
    for first in range(0, count, 100):
        keys = range(first, min(first + 100, count))
        await asyncio.gather(*(node.put(f"key{i}", f"{value}{i}") for i in keys))


async def cut_log(leader: Node, above: int) -> None:
    """Until the leader's log in memory begins after what a member has. An attempt to send the
    database holds it for a while, and it is cut with the entries that come then."""
    storage = leader.server.upkeep.snapshots.storage
    async with asyncio.timeout(20):
        while storage.first_index() <= above + 1:
            await leader.put("cut")
            await asyncio.sleep(0.005)


@asynccontextmanager
async def left_behind(
    folder: Path, **settings: Any
) -> AsyncIterator[tuple[TestCluster, Node, Node]]:
    """A cluster, its leader, and a member that is cut off and has missed what the log has lost."""
    async with cluster_of(folder, **SHORT | settings) as cluster:
        leader = await cluster.leader()
        away = cluster.followers(leader)[0]
        await cluster.agree()
        cluster.wire.isolate(away.id)
        await fill(leader, 300)
        await cut_log(leader, away.server.consensus.applier.index)
        yield cluster, leader, away


@story
async def test_one_that_was_away_for_too_long_gets_the_database(tmp_path: Path) -> None:
    async with cluster_of(tmp_path, **SHORT) as cluster:
        leader = await cluster.leader()
        away, other = cluster.followers(leader)
        await leader.propose("lease_grant", pb.LeaseGrantRequest(ID=7, TTL=1000))
        await leader.propose("put", pb.PutRequest(key=b"leased", lease=7))
        await cluster.agree()
        behind = away.server.consensus.applier.index
        changes: list[bytes] = []
        watch_all(away, changes)
        cluster.wire.isolate(away.id)
        await fill(leader, 500)
        await leader.propose("lease_revoke", pb.LeaseRevokeRequest(ID=7))
        await leader.propose("lease_grant", pb.LeaseGrantRequest(ID=8, TTL=1000))
        await leader.propose("compaction", pb.CompactionRequest(revision=100))
        alarm = pb.AlarmRequest(action=pb.AlarmRequest.ACTIVATE, memberID=1, alarm=pb.CORRUPT)
        await leader.propose("alarm", alarm)
        alarm.action = pb.AlarmRequest.DEACTIVATE
        await other.propose("alarm", alarm)
        await cut_log(leader, behind)
        cluster.wire.heal()
        await cluster.agree()
        assert [member for member, _ in cluster.wire.snapshots] == [away.id]
        assert flat(away.server.state.lessor.leases(2)) == [8]
        assert away.server.state.store.compact_rev == 100
        assert away.server.state.cluster.members == leader.server.state.cluster.members
        assert (
            away.server.consensus.applier.conf_state == leader.server.consensus.applier.conf_state
        )
        await cluster.until("removed", lambda: not received(away))
        # It goes on like any other.
        await away.put("after", "1")
        await cluster.agree()
        assert await away.get("after") == "1"
        assert away.server.telemetry.server.snapshot_applying.value == 0


@story
async def test_the_index_is_there_when_the_database_comes(
    tmp_path: Path, format: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Else the loop would stand still while all records are read, of which there may be many
    millions. A leader of our kind sends it, and for a file of etcd's another process makes it."""
    monkeypatch.setattr(index_aside, "SMALL", 0 if format == "bolt" else 1 << 40)
    async with cluster_of(tmp_path, **SHORT) as cluster:
        leader = await cluster.leader()
        away = cluster.followers(leader)[0]
        await cluster.agree()
        cluster.wire.isolate(away.id)
        await fill(leader, 500)
        await leader.server.state.store.indexer.write()
        await cut_log(leader, away.server.consensus.applier.index)
        await fill(leader, 100, "later")
        cluster.wire.heal()
        await cluster.agree()
        index = away.server.state.store.index
        assert index.stored is not None
        assert index.changes < 500  # only what came later
        assert await away.get("key99") == "later99"
        assert await away.get("key499") == "v499"


def watch_all(node: Node, seen: list[bytes]) -> None:
    class Sink:
        def send(self, message: bytes) -> None:
            seen.append(message)

        def writable(self, size: int) -> bool:
            return True

        def retain(self, size: int) -> None:
            pass

        def break_off(self) -> None:
            raise AssertionError("the watch failed")

    stream = node.server.state.hub.stream(Sink())
    create = pb.WatchCreateRequest(key=b"\0", range_end=b"\0")
    stream.handle(pb.WatchRequest(create_request=create))


@story
async def test_watches_go_on_over_a_database_that_was_received(tmp_path: Path) -> None:
    async with cluster_of(tmp_path, **SHORT) as cluster:
        leader = await cluster.leader()
        away = cluster.followers(leader)[0]
        await cluster.agree()
        seen: list[bytes] = []
        watch_all(away, seen)
        behind = away.server.consensus.applier.index
        cluster.wire.isolate(away.id)
        await fill(leader, 300)
        await cut_log(leader, behind)
        cluster.wire.heal()
        await cluster.agree()
        assert cluster.wire.snapshots
        await away.put("last")

        def revisions() -> list[int]:
            responses = [pb.WatchResponse.FromString(message) for message in seen]
            return [event.kv.mod_revision for each in responses for event in each.events]

        await cluster.until("all events", lambda: revisions()[-1:] == [away.server.state.store.rev])
        assert revisions() == list(range(2, away.server.state.store.rev + 1))


@story
async def test_what_was_received_and_not_installed_is_installed_by_the_next_start(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with left_behind(tmp_path) as (cluster, leader, away):
        behind = away.server.consensus.applier.index
        with monkeypatch.context() as patch:
            patch.setattr(SnapshotInstaller, "install", lambda self, snapshot: None)
            cluster.wire.heal()
            # It takes part in the log, though its state stands still.
            await cluster.until("received", lambda: bool(cluster.wire.snapshots))
            await leader.put("while it stands still", "v")
            committed = leader.server.consensus.raft.committed
            await cluster.until("logged", lambda: away.server.consensus.raft.committed >= committed)
            assert away.server.consensus.applier.index == behind
            await away.kill()
        await away.start()
        await cluster.agree()
        assert away.peek("while it stands still") == "v"
        assert len(cluster.wire.snapshots) == 1


@story
async def test_a_second_database_overtakes_the_first(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A member may be so slow to install one that it needs the next."""
    async with cluster_of(tmp_path, **SHORT) as cluster:
        leader = await cluster.leader()
        away = cluster.followers(leader)[0]
        monkeypatch.setattr(sending, "MAX_HELD_BYTES", 0)
        behind = away.server.consensus.applier.index
        installer = away.server.peers.installer
        held: list[Any] = []
        install = installer.install
        monkeypatch.setattr(installer, "install", held.append)
        for round_ in range(2):
            cluster.wire.isolate(away.id)
            await fill(leader, 300, f"{round_}-")
            await cut_log(leader, max(behind, away.server.consensus.raft.committed))
            cluster.wire.heal()
            await cluster.until("received", lambda n=round_: len(held) > n)  # type: ignore[misc]
            await leader.put("more")
            committed = leader.server.consensus.raft.committed
            await cluster.until(
                "logged",
                lambda index=committed: away.server.consensus.raft.committed >= index,  # type: ignore[misc]
            )
        for snapshot in held:
            install(snapshot)
        await cluster.agree()
        assert away.peek("key7") == "1-7"


@story
async def test_what_a_former_leader_had_logged_for_nothing_stays_away(tmp_path: Path) -> None:
    """Its log on disk ends in entries that nobody else ever had, beyond the snapshot that replaced
    them."""
    async with cluster_of(tmp_path, **SHORT) as cluster:
        old = await cluster.leader()
        rest = cluster.followers(old)
        await cluster.agree()
        cluster.wire.isolate(old.id)
        in_vain = [asyncio.create_task(old.put(f"vain{i}")) for i in range(600)]
        storage = old.server.upkeep.snapshots.storage
        await cluster.until("logged in vain", lambda: storage.last_index() > 600)
        new = await cluster.leader(*rest)
        await fill(new, 300)
        await cut_log(new, old.server.consensus.applier.index)
        cluster.wire.heal()
        await cluster.until("received", lambda: bool(cluster.wire.snapshots))
        await cluster.until("installed", lambda: old.server.consensus.applier.index >= 300)
        for node in cluster.running:
            cluster.wire.isolate(node.id)  # so that no entry of the new log comes on top
        await old.kill()
        for task in in_vain:
            task.cancel()
        await old.start()
        log = old.server.consensus.raft._node.raft.log
        assert log.last_index() < 600
        terms = [
            entry.term for entry in log.slice(log.first_index(), log.last_index() + 1, 1 << 30)
        ]
        assert terms == sorted(terms)
        cluster.wire.heal()
        await cluster.agree()
        assert old.peek("vain7") is None


def stray(leader: Node, member: Node, index: int = 0) -> Message:
    """A snapshot that raft did not ask for."""
    meta = SnapshotMetadata(leader.server.consensus.applier.conf_state, Index(index), Term(1))
    return Message(
        MsgType.SNAP,
        member.id,
        leader.id,
        leader.server.consensus.raft.term,
        snapshot=Snapshot(metadata=meta),
    )


@story
async def test_a_member_that_is_behind_has_no_copy_of_a_new_record(tmp_path: Path) -> None:
    """It sends none in place of it, and does not say that the revision is unknown, either."""
    async with left_behind(tmp_path) as (_, leader, away):
        state = leader.server.state
        newest = state.backend.last_revision()
        assert newest is not None
        wanted = HttpRequest("POST", "", "", [], json.dumps([newest.hex()]).encode(), "1.1")
        has, lacks = (one.server.state.records.handle(wanted).body for one in (leader, away))
        assert list(json.loads(has)["records"]) == [newest.hex()]
        assert json.loads(lacks) == {"records": {}, "absent": [], "behind": True}


def received(node: Node) -> list[Path]:
    return list(node.server.peers.host.snapshot_directory().glob("*.snap.db"))


@pytest.mark.interpreted_only
@story
async def test_two_leaders_send_a_snapshot_of_one_index(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The old one's is refused, and its database is that of the new one's too."""
    async with left_behind(tmp_path) as (cluster, leader, away):
        host = away.server.peers.host
        receive = host.receive_snapshot
        kept: list[Path] = []

        async def receive_both(message: Message, database: Path) -> None:
            copy = database.with_name("tmp-copy")
            shutil.copyfile(database, copy)
            assert message.snapshot is not None
            old = stray(leader, away, message.snapshot.metadata.index)
            old.term = Term(message.term - 1)
            await receive(old, copy)
            await asyncio.sleep(0)  # the turn in which raft refuses it
            kept.extend(received(away))
            await receive(message, database)

        monkeypatch.setattr(host, "receive_snapshot", receive_both)
        cluster.wire.heal()
        await cluster.agree()
        assert len(kept) == 1
        await cluster.until("removed", lambda: not received(away))
        await away.put("after", "1")
        await cluster.agree()


@story
async def test_what_is_no_database_is_refused(tmp_path: Path) -> None:
    """Before it is on record: a member could not start again with it."""
    async with cluster_of(tmp_path, **SHORT) as cluster:
        leader = await cluster.leader()
        member = cluster.followers(leader)[0]
        host = member.server.peers.host
        garbage = host.snapshot_directory() / "tmp-garbage"
        garbage.write_bytes(b"x" * 100_000)
        with pytest.raises(SnapError, match="is not a database"):
            await host.receive_snapshot(stray(leader, member, 5000), garbage)
        async with leader.server.peers.host.open_snapshot(stray(leader, member)) as real:
            garbage.write_bytes(b"".join([chunk async for chunk in real.chunks]))
        with pytest.raises(SnapError, match="before entry 5000"):
            await host.receive_snapshot(stray(leader, member, 5000), garbage)
        assert not received(member)
        await leader.put("k", "v")
        await cluster.agree()


@story
async def test_a_database_that_comes_twice_is_there_when_it_is_needed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with left_behind(tmp_path) as (cluster, leader, away):
        installer = away.server.peers.installer
        held: list[Any] = []
        monkeypatch.setattr(installer, "install", held.append)
        cluster.wire.heal()
        await cluster.until("logged", lambda: bool(held))
        (path,) = received(away)
        copy = path.with_name("tmp-copy")
        shutil.copyfile(path, copy)
        index = held[0].metadata.index
        await away.server.peers.host.receive_snapshot(stray(leader, away, index), copy)
        assert received(away) == [path]
        assert not copy.exists()
        monkeypatch.undo()
        installer.install(held[0])
        await cluster.agree()
        await cluster.until("removed", lambda: not received(away))


POINTS = (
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
@pytest.mark.parametrize("point", POINTS)
@story
async def test_a_member_dies_while_it_gets_the_database(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, point: str
) -> None:
    """Wherever that is, the next start finds one state or the other, and all goes on."""
    hits: list[str] = []

    def hit(name: str) -> None:
        if name == point:
            hits.append(name)
            raise Death(name)

    # The others make no snapshots: they would pass the same points.
    async with left_behind(tmp_path, snapshot_count=1_000_000) as (cluster, leader, away):
        with monkeypatch.context() as patch:
            watched = watched_points(away, hit)
            for module in (raftnode, logwriter, install):
                patch.setattr(module, "failpoint", watched)
            cluster.wire.heal()
            assert isinstance(await away.server.failure, Death)
            await away.stop()
        assert hits
        await leader.put("meanwhile", "v")
        await away.start()
        await cluster.agree()
        assert away.peek("meanwhile") == "v"
        assert away.peek("key7") == "v7"
        assert not list(away.server.peers.host.snapshot_directory().glob("tmp*"))


class Death(Exception):
    """What a failpoint does, within the process."""


def watched_points(node: Node, hit: Callable[[str], None]) -> Any:
    """The module of failpoints as one member sees it; of the others none dies."""
    consensus = node.server.consensus
    its_own = (consensus.raft, consensus.writer, node.server.peers.installer)

    def of_this_member(name: str) -> failpoint.Effect:
        frame = sys._getframe(1)
        while frame is not None:
            owner = frame.f_locals.get("self")
            if any(owner is part for part in its_own):
                hit(name)
                break
            frame = frame.f_back  # type: ignore[assignment]
        return failpoint.NOTHING

    async def passed(name: str) -> None:
        of_this_member(name)

    return SimpleNamespace(active=True, hit=of_this_member, evaluate=of_this_member, passed=passed)
