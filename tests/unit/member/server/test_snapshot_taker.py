"""Raft snapshots, with the real files, the real log and the log's real thread."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any

import pytest

from kvorum.common.types import Index, MemberID, Revision, Term
from kvorum.member.membership import ClusterMember, RaftCluster
from kvorum.member.raft.storage import MemoryStorage
from kvorum.member.raft.types import ConfState, Entry, EntryType, HardState, Snapshot
from kvorum.member.server.consensus.applied import Applied
from kvorum.member.server.disk.diskthread import DiskThread
from kvorum.member.server.snapshots import snapshotter
from kvorum.member.server.snapshots.snapshotter import SnapshotTaker
from kvorum.member.snap.errors import SnapError
from kvorum.member.snap.snapshotter import SaveTimes, SnapshotFiles
from kvorum.member.wal.errors import WALError
from kvorum.member.wal.log import WAL, open_log
from kvorum.member.wal.reading import latest_snapshot
from tests.harness.buckets import DictBuckets
from tests.harness.v2store import read_store
from tests.harness.walfile import recorded_snapshots

ME = MemberID(5)
STATE = ConfState((ME,))


class Bench:
    """A log of entries in term 2, and the driver's one method that matters here."""

    def __init__(self, folder: Path, *, count: int = 10, keep: int = 4, last: int = 0) -> None:
        self.folder = folder
        (folder / "snap").mkdir()
        self.wal = WAL.create(folder / "wal", b"metadata", segment_size=4096)
        self.files = SnapshotFiles(folder / "snap")
        self.disk = DiskThread("test-wal", asyncio.get_running_loop())
        self.storage = MemoryStorage()
        self.failures: list[BaseException] = []
        self.holding = False
        self.saved: list[SaveTimes] = []
        self.cluster = RaftCluster(7, ME, DictBuckets())
        self.cluster.add(ClusterMember(ME, ("http://p:1",), "me", ("http://c:1",)))
        self.taker = SnapshotTaker(
            files=self.files,
            wal=self.wal,
            disk=self.disk,
            raft=self,  # type: ignore[arg-type]
            storage=self.storage,
            cluster=self.cluster,
            count=count,
            keep=keep,
            last=Index(last),
            failed=self.failures.append,
            holding=lambda: self.holding,
            saved=self.saved.append,
            commit_soon=self.commit_soon,
        )
        self.commits_wanted = 0

    def commit_soon(self) -> None:
        self.commits_wanted += 1

    def log_state(self) -> None:
        """The driver logs the commit index that waits."""
        state = HardState(Term(2), ME, self.storage.last_index())
        batch = self.wal.encode(state, [])
        self.disk.submit(lambda: self.wal.write(batch), lambda result: None)

    def append(self, count: int, size: int = 1) -> None:
        first = self.storage.last_index() + 1
        entries = [
            Entry(Term(2), Index(first + i), EntryType.NORMAL, b"x" * size) for i in range(count)
        ]
        self.storage.append(entries)
        batch = self.wal.encode(HardState(Term(2), ME, Index(1)), entries)
        self.disk.submit(lambda: self.wal.write(batch), lambda result: None)

    def committed(self, index: int) -> None:
        self.taker.committed(Index(index), Term(2), STATE)

    async def idle(self) -> None:
        """Until the thread and all that follows from it has come to rest."""
        async with asyncio.timeout(10):
            for _ in range(4):
                rest: asyncio.Future[Any] = asyncio.get_running_loop().create_future()
                self.disk.submit(lambda: None, rest.set_result)
                await rest

    def names(self) -> list[str]:
        return sorted(path.name for path in (self.folder / "snap").iterdir())


def run(folder: Path, story: Callable[[Bench], Awaitable[None]], **settings: int) -> None:
    async def whole() -> None:
        bench = Bench(folder, **settings)
        try:
            await story(bench)
        finally:
            bench.disk.close()
            bench.wal.close()

    asyncio.run(whole())


def test_not_before_so_many_entries(tmp_path: Path) -> None:
    async def story(bench: Bench) -> None:
        bench.append(30)
        for index in range(1, 11):
            bench.committed(index)
        await bench.idle()
        assert bench.names() == []
        bench.committed(11)
        await bench.idle()
        assert bench.taker.last == 11
        assert bench.names() == ["0000000000000002-000000000000000b.snap"]
        bench.committed(21)
        await bench.idle()
        assert len(bench.names()) == 1
        bench.committed(25)
        await bench.idle()
        assert bench.taker.last == 25
        assert bench.failures == []

    run(tmp_path, story)


def test_a_commit_is_asked_for_when_a_snapshot_is_due(tmp_path: Path) -> None:
    """So that snapshots are at the same entries as in etcd, however long the commit interval is."""

    async def story(bench: Bench) -> None:
        bench.append(30)
        batch = Applied()
        for index in range(1, 12):
            assert bench.commits_wanted == 0
            batch.end(Index(index), Term(2), Revision(index))
            bench.taker.applied(batch)
        assert bench.commits_wanted == 1
        bench.committed(11)
        bench.taker.applied(batch)  # while the file is written
        assert bench.commits_wanted == 1

    run(tmp_path, story)


def test_counting_goes_on_where_the_last_run_ended(tmp_path: Path) -> None:
    async def story(bench: Bench) -> None:
        bench.append(30)
        bench.committed(23)
        await bench.idle()
        assert bench.names() == []
        bench.committed(24)
        await bench.idle()
        assert len(bench.names()) == 1

    run(tmp_path, story, last=13)


def test_the_file_holds_the_members_and_the_log_vouches_for_it(tmp_path: Path) -> None:
    async def story(bench: Bench) -> None:
        cluster = bench.cluster
        cluster.add(ClusterMember(MemberID(9), ("http://q:1",), is_learner=True))
        cluster.add(ClusterMember(MemberID(11), ("http://r:1",)))
        cluster.remove(MemberID(11))
        cluster.set_version("3.7.0")
        bench.append(12)
        bench.committed(12)
        await bench.idle()
        (times,) = bench.saved
        assert 0 < times.sync < times.total

    run(tmp_path, story)
    assert [each.index for each in recorded_snapshots(tmp_path / "wal")] == [0, 12]
    recorded = latest_snapshot(tmp_path / "wal")
    assert (recorded.index, recorded.term, recorded.conf_state) == (12, 2, STATE)
    snapshot = SnapshotFiles(tmp_path / "snap").load_newest()
    assert snapshot.metadata.conf_state == STATE
    assert read_store(snapshot.data) == (
        [
            ClusterMember(ME, ("http://p:1",), "me", ("http://c:1",)),
            ClusterMember(MemberID(9), ("http://q:1",), is_learner=True),
        ],
        [11],
        "3.7.0",
    )


def test_entries_stay_for_slow_followers(tmp_path: Path) -> None:
    """In memory, and whatever is on disk; now and then the older ones are let go of."""

    async def story(bench: Bench) -> None:
        bench.append(300)
        bench.committed(99)
        assert bench.storage.first_index() == 1
        bench.committed(100)
        assert bench.storage.first_index() == 97
        assert bench.storage.snapshot().metadata.index == 100
        assert bench.storage.snapshot().metadata.conf_state == STATE
        bench.committed(199)
        assert bench.storage.first_index() == 97
        bench.committed(250)
        assert bench.storage.first_index() == 247
        await bench.idle()
        assert bench.names() == []

    run(tmp_path, story, count=1000)


def test_no_entry_goes_while_a_follower_gets_a_snapshot(tmp_path: Path) -> None:
    async def story(bench: Bench) -> None:
        bench.append(300)
        bench.holding = True
        bench.committed(100)
        assert bench.storage.first_index() == 1
        assert bench.storage.snapshot().metadata.index == 100
        bench.holding = False
        bench.committed(200)
        assert bench.storage.first_index() == 197

    run(tmp_path, story, count=1000)


def test_a_snapshot_of_the_leader_is_newer(tmp_path: Path) -> None:
    """One of our own that was on its way is no use any more, and the log must not name it last."""

    async def story(bench: Bench) -> None:
        bench.append(31)
        bench.committed(12)
        bench.taker.received(Index(20))
        await bench.idle()
        assert bench.taker.last == 20
        bench.committed(30)
        await bench.idle()
        assert bench.taker.last == 20
        bench.committed(31)
        await bench.idle()
        assert bench.taker.last == 31
        assert bench.failures == []

    run(tmp_path, story)
    assert [each.index for each in recorded_snapshots(tmp_path / "wal")] == [0, 31]


def test_a_purge_keeps_the_databases_that_wait_for_their_installation(tmp_path: Path) -> None:
    """On a slow disk, several can arrive before the first snapshot is in the log."""

    async def story(bench: Bench) -> None:
        bench.append(5)
        bench.committed(5)
        for index in (3, 79, 100, 126):
            bench.files.db_path(index).touch()
        bench.taker.purge(1, 0, lambda: None)
        await bench.idle()
        assert bench.names() == [bench.files.db_path(index).name for index in (79, 100, 126)]

    run(tmp_path, story)


def test_purges_do_not_pile_up_on_a_slow_disk(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def story(bench: Bench) -> None:
        purges: list[int] = []
        monkeypatch.setattr(bench.files, "release_dbs", purges.append)
        for expected in (1, 2):
            for _ in range(10):
                bench.taker.purge(1, 1, lambda: None)
            await bench.idle()
            assert len(purges) == expected

    run(tmp_path, story)


def test_the_log_is_purged_although_a_snapshot_cannot_be_deleted(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def deny(keep: int) -> None:
        raise PermissionError

    async def story(bench: Bench) -> None:
        for number in range(1, 6):
            bench.append(10, size=1000)  # ten of them overflow a segment
            bench.committed(10 * number)
            await bench.idle()
        oldest = min((tmp_path / "wal").glob("*.wal"))
        monkeypatch.setattr(bench.files, "purge", deny)
        bench.taker.purge(2, 2, lambda: None)
        await bench.idle()
        assert not oldest.exists()
        assert not bench.failures

    run(tmp_path, story, count=9)


def test_old_files_are_purged_and_needed_ones_are_not(tmp_path: Path) -> None:
    async def story(bench: Bench) -> None:
        for number in range(1, 6):
            bench.append(10, size=1000)  # ten of them overflow a segment
            bench.committed(10 * number)
            await bench.idle()
        segments = sorted(path.name for path in (tmp_path / "wal").glob("*.wal"))
        assert len(segments) > 5
        bench.taker.purge(0, 0, lambda: None)
        await bench.idle()
        assert len(bench.names()) == 5
        remaining: list[int] = []
        for _ in segments:
            bench.taker.purge(2, 2, lambda: remaining.append(len(list(tmp_path.glob("wal/*.wal")))))
            await bench.idle()
        assert remaining[:2] == [len(segments) - 1, len(segments) - 2], "writes run in between"
        assert [name[-7:-5] for name in bench.names()] == ["28", "32"]
        left = sorted(path.name for path in (tmp_path / "wal").glob("*.wal"))
        assert left == segments[-len(left) :]
        assert len(left) == len(segments) - len(remaining)

    run(tmp_path, story, count=9)
    record = latest_snapshot(tmp_path / "wal")
    assert record.index == 50
    log, result = open_log(tmp_path / "wal", record, segment_size=4096)
    log.close()
    assert result.hard_state.commit == 50


@pytest.mark.parametrize("step", ["save", "record", "another write"])
@pytest.mark.interpreted_only
def test_a_disk_that_refuses_ends_the_member(tmp_path: Path, step: str) -> None:
    """Nothing is let go of before both are safely there."""

    def refuse(*_: object) -> None:
        raise SnapError(tmp_path, "disk full") if step == "save" else WALError(tmp_path, "io")

    async def story(bench: Bench) -> None:
        bench.append(10)
        await bench.idle()
        if step == "save":
            bench.files.save = refuse  # type: ignore[assignment, method-assign]
        elif step == "another write":
            save = bench.files.save

            def save_late(snapshot: Snapshot) -> SaveTimes:
                bench.wal._fail(OSError("io"))
                return save(snapshot)

            bench.files.save = save_late  # type: ignore[method-assign]
        else:
            bench.log_state = lambda: None  # type: ignore[method-assign]
            bench.wal.write = refuse  # type: ignore[assignment, method-assign]
        bench.committed(10)
        await bench.idle()
        assert len(bench.failures) == 1
        assert bench.taker.last == 0
        bench.committed(10)  # and it is not tried again
        await bench.idle()
        assert len(bench.failures) == 1

    run(tmp_path, story, count=9)


def test_large_entries_stay_only_while_the_database_is_larger(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(snapshotter, "MIN_KEPT", 5_000)

    async def story(bench: Bench) -> None:
        bench.cluster.add(ClusterMember(MemberID(ME + 1), ("http://p:2",), "follower", ()))
        stored = 60_000
        bench.taker.stored = lambda: stored
        bench.append(500, size=100)
        for index in (100, 200):
            bench.committed(index)
        assert bench.storage.first_index() == 1
        bench.committed(300)
        assert bench.storage.first_index() == 101
        stored = 0
        bench.committed(400)
        # The newest stay, whatever they are: followers that keep up still need them.
        assert bench.storage.first_index() == 301
        bench.committed(500)
        assert bench.storage.first_index() == 401

    run(tmp_path, story, count=1000, keep=1000)
