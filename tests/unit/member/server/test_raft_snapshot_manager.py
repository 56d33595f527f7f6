"""Tests for taking Raft snapshots, with real snapshot files, a real WAL and a real disk thread."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any

import pytest

from harness.fake_backend import InMemoryBackend
from harness.polling import HANG_SECONDS
from harness.v2store_parser import parse_v2_store
from harness.wal_frames import read_wal_snapshot_records
from kvorum._common import failpoint
from kvorum._common.types import Index, MemberID, Revision, Term
from kvorum._member.backend.disk_thread import DiskThread
from kvorum._member.membership import ClusterMember, RaftCluster
from kvorum._member.raft.storage import MemoryStorage
from kvorum._member.raft.types import ConfState, Entry, EntryType, HardState, Snapshot
from kvorum._member.server.consensus.applied_feed import AppliedBatch
from kvorum._member.server.snapshots import snapshotter
from kvorum._member.server.snapshots.snapshotter import Snapshotter
from kvorum._member.snap.errors import SnapError
from kvorum._member.snap.snapshotter import SaveDurations, SnapshotFiles
from kvorum._member.wal.errors import WALError
from kvorum._member.wal.log import WAL, open_log
from kvorum._member.wal.reader import find_latest_snapshot

LOCAL_ID = MemberID(5)
CONF_STATE = ConfState((LOCAL_ID,))


class SnapshotManagerHarness:
    """A snapshot manager whose log entries all have term 2. The harness also stands in for
    `RaftNode`."""

    def __init__(self, directory: Path, *, count: int = 10, keep: int = 4, last: int = 0) -> None:
        self.directory = directory
        (directory / "snap").mkdir()
        self.wal = WAL.create(directory / "wal", b"metadata", segment_size=4096)
        self.files = SnapshotFiles(directory / "snap")
        self.disk = DiskThread("test-wal", asyncio.get_running_loop())
        self.storage = MemoryStorage()
        self.failures: list[BaseException] = []
        self.sending_snapshot = False
        self.save_durations: list[SaveDurations] = []
        self.cluster = RaftCluster(7, LOCAL_ID, InMemoryBackend())
        self.cluster.add(ClusterMember(LOCAL_ID, ("http://p:1",), "me", ("http://c:1",)))
        self.manager = Snapshotter(
            files=self.files,
            wal=self.wal,
            disk=self.disk,
            raft=self,
            storage=self.storage,
            cluster=self.cluster,
            snapshot_count=count,
            catchup_entries=keep,
            last_snapshot_index=Index(last),
            on_fatal_error=self.failures.append,
            must_retain_log=lambda: self.sending_snapshot,
            get_db_size=lambda: 0,
            on_saved=self.save_durations.append,
            commit_soon=self.request_commit,
        )
        self.commit_requests = 0

    def request_commit(self) -> None:
        self.commit_requests += 1

    def flush_hard_state(self) -> None:
        """Write the current commit index to the WAL, as `RaftNode` does."""
        state = HardState(Term(2), LOCAL_ID, self.storage.last_index())
        batch = self.wal.encode(state, [])
        self.disk.submit(lambda: self.wal.write(batch), lambda result: None)

    def append_entries(self, count: int, size: int = 1) -> None:
        first = self.storage.last_index() + 1
        entries = [
            Entry(Term(2), Index(first + i), EntryType.NORMAL, b"x" * size) for i in range(count)
        ]
        self.storage.append(entries)
        batch = self.wal.encode(HardState(Term(2), LOCAL_ID, Index(1)), entries)
        self.disk.submit(lambda: self.wal.write(batch), lambda result: None)

    def notify_committed(self, index: int) -> None:
        self.manager.on_backend_commit(Index(index), Term(2), CONF_STATE)

    async def wait_until_idle(self) -> None:
        """Wait until the disk thread has finished its jobs, including any follow-up jobs."""
        async with asyncio.timeout(HANG_SECONDS):
            for _ in range(4):
                barrier: asyncio.Future[Any] = asyncio.get_running_loop().create_future()
                self.disk.submit(lambda: None, barrier.set_result)
                await barrier

    def list_snapshot_files(self) -> list[str]:
        return sorted(path.name for path in (self.directory / "snap").iterdir())


def run_scenario(
    directory: Path, scenario: Callable[[SnapshotManagerHarness], Awaitable[None]], **settings: int
) -> None:
    async def main() -> None:
        harness = SnapshotManagerHarness(directory, **settings)
        try:
            await scenario(harness)
        finally:
            harness.disk.close()
            harness.wal.close()

    asyncio.run(main())


def test_snapshot_is_taken_only_after_snapshot_count_entries(tmp_path: Path) -> None:
    async def scenario(harness: SnapshotManagerHarness) -> None:
        harness.append_entries(30)
        for index in range(1, 11):
            harness.notify_committed(index)
        await harness.wait_until_idle()
        assert harness.list_snapshot_files() == []
        harness.notify_committed(11)
        await harness.wait_until_idle()
        assert harness.manager.last_snapshot_index == 11
        assert harness.list_snapshot_files() == ["0000000000000002-000000000000000b.snap"]
        harness.notify_committed(21)
        await harness.wait_until_idle()
        assert len(harness.list_snapshot_files()) == 1
        harness.notify_committed(25)
        await harness.wait_until_idle()
        assert harness.manager.last_snapshot_index == 25
        assert harness.failures == []

    run_scenario(tmp_path, scenario)


def test_backend_commit_is_requested_when_snapshot_is_due(tmp_path: Path) -> None:
    """Requesting a commit ensures that snapshots are taken at the same indexes as in etcd,
    regardless of the commit interval."""

    async def scenario(harness: SnapshotManagerHarness) -> None:
        harness.append_entries(30)
        batch = AppliedBatch()
        for index in range(1, 12):
            assert harness.commit_requests == 0
            batch.finalize(Index(index), Term(2), Revision(index))
            harness.manager.on_applied(batch)
        assert harness.commit_requests == 1
        harness.notify_committed(11)
        harness.manager.on_applied(batch)  # the snapshot file is still being written
        assert harness.commit_requests == 1

    run_scenario(tmp_path, scenario)


@pytest.mark.parametrize("name", ["raftBeforeSaveSnap", "raftAfterSaveSnap", "raftAfterWALRelease"])
def test_local_snapshot_skips_failpoints_for_received_snapshots(tmp_path: Path, name: str) -> None:
    async def scenario(harness: SnapshotManagerHarness) -> None:
        harness.append_entries(11)
        harness.notify_committed(11)
        await harness.wait_until_idle()
        assert harness.manager.last_snapshot_index == 11

    failpoint.enable(name, "off")
    try:
        run_scenario(tmp_path, scenario)
        assert failpoint.get_failpoint_status(name) == ("off", 0)
    finally:
        failpoint.disable(name)


def test_every_snapshot_truncates_memory_log(tmp_path: Path) -> None:
    async def scenario(harness: SnapshotManagerHarness) -> None:
        harness.append_entries(30)
        harness.notify_committed(10)  # truncates the log without a snapshot
        harness.notify_committed(15)
        await harness.wait_until_idle()
        assert harness.storage.first_index() == 12

    run_scenario(tmp_path, scenario)


def test_entry_count_resumes_from_last_snapshot(tmp_path: Path) -> None:
    async def scenario(harness: SnapshotManagerHarness) -> None:
        harness.append_entries(30)
        harness.notify_committed(23)
        await harness.wait_until_idle()
        assert harness.list_snapshot_files() == []
        harness.notify_committed(24)
        await harness.wait_until_idle()
        assert len(harness.list_snapshot_files()) == 1

    run_scenario(tmp_path, scenario, last=13)


def test_snapshot_contains_members_and_is_recorded_in_wal(tmp_path: Path) -> None:
    async def scenario(harness: SnapshotManagerHarness) -> None:
        cluster = harness.cluster
        cluster.add(ClusterMember(MemberID(9), ("http://q:1",), is_learner=True))
        cluster.add(ClusterMember(MemberID(11), ("http://r:1",)))
        cluster.remove(MemberID(11))
        cluster.set_version("3.7.0")
        harness.append_entries(12)
        harness.notify_committed(12)
        await harness.wait_until_idle()
        (times,) = harness.save_durations
        assert 0 < times.sync < times.total

    run_scenario(tmp_path, scenario)
    assert [record.index for record in read_wal_snapshot_records(tmp_path / "wal")] == [0, 12]
    recorded = find_latest_snapshot(tmp_path / "wal")
    assert (recorded.index, recorded.term, recorded.conf_state) == (12, 2, CONF_STATE)
    snapshot = SnapshotFiles(tmp_path / "snap").load_newest()
    assert snapshot.metadata.conf_state == CONF_STATE
    assert parse_v2_store(snapshot.data) == (
        [
            ClusterMember(LOCAL_ID, ("http://p:1",), "me", ("http://c:1",)),
            ClusterMember(MemberID(9), ("http://q:1",), is_learner=True),
        ],
        [11],
        "3.7.0",
    )


def test_entries_are_retained_for_slow_followers(tmp_path: Path) -> None:
    """The in-memory log is compacted periodically, independently of the snapshots on disk."""

    async def scenario(harness: SnapshotManagerHarness) -> None:
        harness.append_entries(300)
        harness.notify_committed(99)
        assert harness.storage.first_index() == 1
        harness.notify_committed(100)
        assert harness.storage.first_index() == 97
        assert harness.storage.snapshot().metadata.index == 100
        assert harness.storage.snapshot().metadata.conf_state == CONF_STATE
        harness.notify_committed(199)
        assert harness.storage.first_index() == 97
        harness.notify_committed(250)
        assert harness.storage.first_index() == 247
        await harness.wait_until_idle()
        assert harness.list_snapshot_files() == []

    run_scenario(tmp_path, scenario, count=1000)


def test_log_is_not_compacted_while_sending_snapshot(tmp_path: Path) -> None:
    async def scenario(harness: SnapshotManagerHarness) -> None:
        harness.append_entries(300)
        harness.sending_snapshot = True
        harness.notify_committed(100)
        assert harness.storage.first_index() == 1
        assert harness.storage.snapshot().metadata.index == 100
        harness.sending_snapshot = False
        harness.notify_committed(200)
        assert harness.storage.first_index() == 197

    run_scenario(tmp_path, scenario, count=1000)


def test_leader_snapshot_supersedes_local_snapshot_in_progress(tmp_path: Path) -> None:
    """The local snapshot is obsolete, and must not become the last snapshot recorded in the WAL."""

    async def scenario(harness: SnapshotManagerHarness) -> None:
        harness.append_entries(31)
        harness.notify_committed(12)
        harness.manager.advance_snapshot_index(Index(20))
        await harness.wait_until_idle()
        assert harness.manager.last_snapshot_index == 20
        harness.notify_committed(30)
        await harness.wait_until_idle()
        assert harness.manager.last_snapshot_index == 20
        harness.notify_committed(31)
        await harness.wait_until_idle()
        assert harness.manager.last_snapshot_index == 31
        assert harness.failures == []

    run_scenario(tmp_path, scenario)
    assert [record.index for record in read_wal_snapshot_records(tmp_path / "wal")] == [0, 31]


def test_purge_keeps_databases_awaiting_installation(tmp_path: Path) -> None:
    """On a slow disk, several databases can arrive from the leader before the snapshot record for
    the first one is written to the WAL."""

    async def scenario(harness: SnapshotManagerHarness) -> None:
        harness.append_entries(5)
        harness.notify_committed(5)
        for index in (3, 79, 100, 126):
            harness.files.db_path(index).touch()
        harness.manager.purge_old_files(1, 0, lambda: None)
        await harness.wait_until_idle()
        assert harness.list_snapshot_files() == [
            harness.files.db_path(index).name for index in (79, 100, 126)
        ]

    run_scenario(tmp_path, scenario)


def test_purges_do_not_pile_up_on_a_slow_disk(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scenario(harness: SnapshotManagerHarness) -> None:
        purges: list[int] = []
        monkeypatch.setattr(harness.files, "delete_dbs_before", purges.append)
        for expected in (1, 2):
            for _ in range(10):
                harness.manager.purge_old_files(1, 1, lambda: None)
            await harness.wait_until_idle()
            assert len(purges) == expected

    run_scenario(tmp_path, scenario)


def test_wal_is_purged_even_if_snapshot_purge_fails(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def deny_purge(keep: int) -> None:
        raise PermissionError

    async def scenario(harness: SnapshotManagerHarness) -> None:
        for number in range(1, 6):
            harness.append_entries(10, size=1000)  # enough to overflow a segment
            harness.notify_committed(10 * number)
            await harness.wait_until_idle()
        oldest = min((tmp_path / "wal").glob("*.wal"))
        monkeypatch.setattr(harness.files, "purge", deny_purge)
        harness.manager.purge_old_files(2, 2, lambda: None)
        await harness.wait_until_idle()
        assert not oldest.exists()
        assert not harness.failures

    run_scenario(tmp_path, scenario, count=9)


def test_purge_removes_only_obsolete_files(tmp_path: Path) -> None:
    async def scenario(harness: SnapshotManagerHarness) -> None:
        for number in range(1, 6):
            harness.append_entries(10, size=1000)  # enough to overflow a segment
            harness.notify_committed(10 * number)
            await harness.wait_until_idle()
        segments = sorted(path.name for path in (tmp_path / "wal").glob("*.wal"))
        assert len(segments) > 5
        harness.manager.purge_old_files(0, 0, lambda: None)
        await harness.wait_until_idle()
        assert len(harness.list_snapshot_files()) == 5
        remaining: list[int] = []
        for _ in segments:
            harness.manager.purge_old_files(
                2, 2, lambda: remaining.append(len(list(tmp_path.glob("wal/*.wal"))))
            )
            await harness.wait_until_idle()
        assert remaining[:2] == [len(segments) - 1, len(segments) - 2], "one segment per purge"
        assert [name[-7:-5] for name in harness.list_snapshot_files()] == ["28", "32"]
        retained = sorted(path.name for path in (tmp_path / "wal").glob("*.wal"))
        assert retained == segments[-len(retained) :]
        assert len(retained) == len(segments) - len(remaining)

    run_scenario(tmp_path, scenario, count=9)
    record = find_latest_snapshot(tmp_path / "wal")
    assert record.index == 50
    log, result = open_log(tmp_path / "wal", record, segment_size=4096)
    log.close()
    assert result.hard_state.commit == 50


@pytest.mark.parametrize("step", ["save", "record", "another write"])
@pytest.mark.interpreted_only
def test_disk_error_during_snapshot_is_fatal(tmp_path: Path, step: str) -> None:
    """Older log data must be kept until both the snapshot file and its WAL record are durable."""

    def raise_disk_error(*_: object) -> None:
        raise SnapError(tmp_path, "disk full") if step == "save" else WALError(tmp_path, "io")

    async def scenario(harness: SnapshotManagerHarness) -> None:
        harness.append_entries(10)
        await harness.wait_until_idle()
        if step == "save":
            harness.files.save = raise_disk_error
        elif step == "another write":
            save = harness.files.save

            def fail_wal_then_save(snapshot: Snapshot) -> SaveDurations:
                harness.wal._mark_failed(OSError("io"))
                return save(snapshot)

            harness.files.save = fail_wal_then_save
        else:
            harness.flush_hard_state = lambda: None
            harness.wal.write = raise_disk_error
        harness.notify_committed(10)
        await harness.wait_until_idle()
        assert len(harness.failures) == 1
        assert harness.manager.last_snapshot_index == 0
        harness.notify_committed(10)  # the snapshot is not retried
        await harness.wait_until_idle()
        assert len(harness.failures) == 1

    run_scenario(tmp_path, scenario, count=9)


def test_retained_log_size_is_limited_by_database_size(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(snapshotter, "MIN_RETAINED_BYTES", 5_000)

    async def scenario(harness: SnapshotManagerHarness) -> None:
        harness.cluster.add(ClusterMember(MemberID(LOCAL_ID + 1), ("http://p:2",), "follower", ()))
        db_size = 60_000
        harness.manager.get_db_size = lambda: db_size
        harness.append_entries(500, size=100)
        for index in (100, 200):
            harness.notify_committed(index)
        assert harness.storage.first_index() == 1
        harness.notify_committed(300)
        assert harness.storage.first_index() == 101
        db_size = 0
        harness.notify_committed(400)
        # The newest entries are kept regardless of size, because healthy followers need them.
        assert harness.storage.first_index() == 301
        harness.notify_committed(500)
        assert harness.storage.first_index() == 401

    run_scenario(tmp_path, scenario, count=1000, keep=1000)
