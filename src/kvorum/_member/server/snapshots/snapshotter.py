"""Takes Raft snapshots, after which the older part of the log is no longer needed.

The state itself is already in the backend, so a ``.snap`` file contains only an index, a term and
the members. Once more than `--snapshot-count` entries have been applied since the last snapshot,
the backend is asked to commit, and a new snapshot is taken at the last entry that the commit
covers. This costs writes only one more record in the log.

The part of the log that is in memory is truncated more often. It is needed only for slow followers.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Final

from kvorum._common import failpoint
from kvorum._common.log import get_logger
from kvorum._common.types import Index, Term
from kvorum._member.backend.disk_thread import DiskExecutor
from kvorum._member.membership import RaftCluster
from kvorum._member.raft.entry_size import entries_size
from kvorum._member.raft.errors import LogCompactedError
from kvorum._member.raft.storage import MemoryStorage
from kvorum._member.raft.types import NO_LIMIT, ConfState, Entry, Snapshot, SnapshotMetadata
from kvorum._member.server.consensus.applied_feed import AppliedBatch
from kvorum._member.server.consensus.raftnode import RaftNode
from kvorum._member.snap.snapshotter import SaveDurations, SnapshotFiles
from kvorum._member.wal.encoder import WriteBatch
from kvorum._member.wal.entry_loader import WALEntryLoader
from kvorum._member.wal.log import WAL
from kvorum._member.wal.snapshot_record import SnapshotRecord

PURGE_INTERVAL_SECONDS: Final = 30.0
"""Seconds between two searches for files that are no longer needed, as in etcd."""
PURGE_DELAY_SECONDS: Final = 0.1
"""The time between two deletions of segments. Writes wait for each one, about 20 ms on ext4."""
URGENT_PURGE_INTERVAL_SECONDS: Final = 1.0
"""The longest wait for a purge after the log has reached `MAX_LOG_BYTES`."""
MAX_LOG_BYTES: Final = 250_000_000
"""A snapshot is also due when the log since the last one is this large. Otherwise, 10,000 large
requests could fill the disk with 15 GB, which no quota counts."""
MEMORY_SNAPSHOT_COUNT: Final = 100
"""The log in memory is truncated after this many entries, as in etcd since 3.6. If snapshots are
more frequent, it is truncated with each of them."""
MEMORY_SNAPSHOT_BYTES: Final = 1 << 20
"""It is also truncated after this many bytes. Until then, new entries cannot be evicted."""
MIN_RETAINED_BYTES: Final = 64 << 20
"""Minimum size of the entries that stay in memory for slow followers, in bytes, even if the
database is small."""

lg = get_logger()


@dataclass(eq=False, repr=False, kw_only=True)
class Snapshotter:
    """Takes snapshots, and deletes the files and entries that are then no longer needed.

    ``snapshot_count`` is ``--snapshot-count``. ``catchup_entries`` is
    ``--snapshot-catchup-entries``, the number of entries that stay in memory for slow followers.
    While ``must_retain_log()`` is true, all entries stay. Fewer are kept if they are larger than
    half of ``get_db_size()``: a follower that is so far behind can receive the database faster than
    all these entries. To limit memory use, ``get_db_size`` may return less than the real size.

    ``on_saved`` is called for each ``.snap`` file, in the disk thread. ``commit_soon`` makes the
    backend commit.
    """

    files: SnapshotFiles
    wal: WAL
    disk: DiskExecutor
    raft: RaftNode
    storage: MemoryStorage
    cluster: RaftCluster
    snapshot_count: int
    catchup_entries: int
    last_snapshot_index: Index
    on_fatal_error: Callable[[BaseException], None]
    must_retain_log: Callable[[], bool]
    get_db_size: Callable[[], int]
    on_saved: Callable[[SaveDurations], None]
    commit_soon: Callable[[], None]

    def __post_init__(self) -> None:
        self._memory_count = min(self.snapshot_count, MEMORY_SNAPSHOT_COUNT)
        self._saving = False  # whether a snapshot is being written to disk
        self._purging = False
        self.is_purge_urgent = False
        self._forced_index = Index(0)
        self._committed = Index(0)
        self._retained: deque[tuple[Index, int]] = deque()
        """The entries in memory, grouped by the compaction at which they were counted: the index of
        the last applied entry, and the total size in bytes since the previous compaction."""

    def force_snapshot(self, index: Index) -> None:
        """Take a snapshot as soon as the entry at ``index`` is committed to the database."""
        self._forced_index = index

    def get_entries_since_snapshot(self) -> list[Entry] | None:
        """Return the entries after the last snapshot, or None if some of them are no longer in
        memory."""
        storage, first = self.storage, Index(self.last_snapshot_index + 1)
        last = storage.last_index()
        try:
            return storage.entries(first, Index(last + 1), NO_LIMIT) if first <= last else []
        except LogCompactedError:
            return None

    def evict_entries(self, applied_by_all: int) -> None:
        """Free the entries that only a new member would need. The last one stays, because members
        keep comparing it."""
        # Reading more than this again could take an election timeout.
        if sum(size for _, size in self._retained) <= MIN_RETAINED_BYTES // 2:
            self.storage.evict(Index(applied_by_all - 1), WALEntryLoader(self.wal.directory))

    def advance_snapshot_index(self, index: Index) -> None:
        """Record that the leader has sent a snapshot, which is in the log or about to be written
        there."""
        self.last_snapshot_index = max(self.last_snapshot_index, index)

    def _is_snapshot_due(self, index: Index) -> bool:
        """Whether to take a snapshot at ``index``. As in etcd, there are ``snapshot_count`` entries
        between two snapshots: if it is 10, the snapshots are at 11, 22, 33..."""
        is_forced = self.last_snapshot_index < self._forced_index <= index
        is_too_large = index > self.last_snapshot_index and self.wal.locked_bytes > MAX_LOG_BYTES
        return not self._saving and (
            is_forced or is_too_large or index - self.last_snapshot_index > self.snapshot_count
        )

    def on_applied(self, batch: AppliedBatch) -> None:
        """If a snapshot is due, commit without waiting for the next regular commit."""
        if self._is_snapshot_due(batch.index):
            self.commit_soon()

    def reload_state(self) -> None:
        """Do nothing, because this object keeps nothing that belongs to the old state (see
        `AppliedBatchSubscriber`)."""

    def on_backend_commit(self, index: Index, term: Term, conf_state: ConfState) -> None:
        """Handle a commit of the backend, which contains the results of all entries up to
        ``index``, whose term is ``term``. Take a snapshot at this entry if one is due."""
        self._committed = index
        # Even if no snapshot is due, because the log in memory is truncated more often.
        self._compact_memory_log(index, conf_state)
        if not self._is_snapshot_due(index):
            return
        self._saving = True
        lg.info(
            "triggering snapshot",
            local_member_applied_index=index,
            local_member_snapshot_index=self.last_snapshot_index,
            local_member_snapshot_count=self.snapshot_count,
        )
        from kvorum._member.membership.v2store import encode_v2_store

        cluster = self.cluster
        data = encode_v2_store(cluster.members.values(), cluster.removed, cluster.version)
        snapshot = Snapshot(data, SnapshotMetadata(conf_state, index, term))
        # A start ignores the record of a snapshot above the commit index in the log. The current
        # commit index may still be waiting for the next write.
        self.raft.flush_hard_state()
        self.disk.submit(
            lambda: self._save_local_snapshot(snapshot),
            lambda result: self._on_snap_file_saved(snapshot, result),
        )

    def _save_local_snapshot(self, snapshot: Snapshot) -> None:
        failpoint.hit("localSnapshotBeforeSave")
        self.save_snap_file(snapshot)

    def save_snap_file(self, snapshot: Snapshot) -> None:
        """Write the ``.snap`` file of this member's own snapshot, or of one that the leader has
        sent. This blocks. Raises `SnapError`."""
        self.on_saved(self.files.save(snapshot))

    def _on_snap_file_saved(self, snapshot: Snapshot, result: object) -> None:
        # The log may have failed while the file was being written.
        error = result if isinstance(result, BaseException) else self.wal.write_error
        if error is not None:
            self.on_fatal_error(error)
            return
        if snapshot.metadata.index <= self.last_snapshot_index:
            self._saving = False  # the leader has sent a newer one, which is already in the log
            return
        # As in etcd, the record comes after the file that it refers to.
        batch = self.wal.encode_snapshot(SnapshotRecord.from_metadata(snapshot.metadata))
        self.disk.submit(
            lambda: self._write_wal_record(batch),
            lambda result: self._on_wal_record_written(snapshot, result),
        )

    def _write_wal_record(self, batch: WriteBatch) -> None:
        failpoint.hit("raftBeforeWALSaveSnaphot")
        self.wal.write(batch)
        failpoint.hit("localSnapshotAfterSave")

    def _on_wal_record_written(self, snapshot: Snapshot, result: object) -> None:
        if isinstance(result, BaseException):
            self.on_fatal_error(result)
            return
        meta = snapshot.metadata
        self._saving = False
        self.advance_snapshot_index(meta.index)
        lg.info("saved snapshot", snapshot_index=meta.index)
        # Older segments of the log may now be deleted, see `purge_old_files`.
        self.is_purge_urgent |= self.wal.locked_bytes > MAX_LOG_BYTES
        self.wal.release_locks_to(meta.index)
        self.disk.submit(lambda: self._release_dbs(meta.index), self._on_purge_done)

    def _release_dbs(self, index: Index) -> None:
        failpoint.hit("localSnapshotAfterWALRelease")
        self.files.delete_dbs_before(index)

    def _compact_memory_log(self, index: Index, conf_state: ConfState) -> None:
        """Drop old entries from memory. A follower that needs one of them gets a snapshot instead,
        so Raft must first have a snapshot that covers all dropped entries."""
        storage = self.storage
        since = Index(
            max(storage.first_index(), self._retained[-1][0] + 1 if self._retained else 0)
        )
        if since > index:
            return
        size = entries_size(storage.entries(since, Index(index + 1), NO_LIMIT))
        min_count = 1 if self._is_snapshot_due(index) else self._memory_count
        is_due = index - storage.snapshot().metadata.index >= min_count
        if not is_due and size < MEMORY_SNAPSHOT_BYTES:
            return
        storage.create_snapshot(index, conf_state)
        self._retained.append((index, size))
        if self.must_retain_log():
            lg.debug("skip compaction since there is an inflight snapshot")
            return
        # Example: 20,000 entries have been applied, and ``catchup_entries`` is 5,000. Entries up to
        # 15,000 are dropped, and a follower that has only 14,000 entries gets a snapshot.
        compact_index = Index(max(index - self.catchup_entries, self._compute_size_limit_cutoff()))
        assert compact_index <= storage.snapshot().metadata.index, (compact_index, index)
        if compact_index >= storage.first_index():
            storage.compact(compact_index)

    def _compute_size_limit_cutoff(self) -> Index:
        """Return the index of the last entry that need not be kept, because those after it are
        already half as large as the database. Return 0 if there is none."""
        retained, first = self._retained, self.storage.first_index()
        while retained and retained[0][0] < first:
            retained.popleft()
        has_followers = len(self.cluster.members) > 1
        max_bytes = (
            max(MIN_RETAINED_BYTES, self.get_db_size() // 2)
            if has_followers
            else MIN_RETAINED_BYTES // 4
        )
        size = sum(size for _, size in retained)
        cutoff = Index(0)
        # The latest entries may still be on their way to followers that are keeping up.
        while size > max_bytes and len(retained) > 1:
            cutoff, dropped = retained.popleft()
            size -= dropped
        return cutoff

    def purge_old_files(
        self, max_snapshots: int, max_wals: int, on_more: Callable[[], None]
    ) -> None:
        """Delete the oldest ``.snap`` and ``.wal`` files in the log's thread, until at most these
        numbers are left. 0 means no limit. Also delete the received databases that are older than
        this member's own. Does nothing while the previous purge is waiting for the disk, because
        purges would otherwise pile up before the log's writes on a slow disk.

        Each call deletes only one ``.wal`` file, and then calls ``on_more`` to schedule the next.
        """
        if self._purging:
            return
        self._purging, self.is_purge_urgent = True, False
        steps: list[Callable[[], object]] = [partial(self.files.delete_dbs_before, self._committed)]
        if max_snapshots:
            steps.append(partial(self.files.purge, max_snapshots))
        segments: list[Path] = []
        if max_wals:
            steps.append(lambda: segments.extend(self.wal.purge(max_wals, limit=1)))

        def on_done(result: object) -> None:
            self._purging = False
            self._on_purge_done(result)
            if segments:
                on_more()

        self.disk.submit(partial(_run_purge_steps, steps), on_done)

    def _on_purge_done(self, result: object) -> None:
        # A file that could not be deleted does no harm, and the next purge tries again.
        if isinstance(result, OSError):
            lg.warn("failed to purge files", error=str(result))
        elif isinstance(result, BaseException):
            self.on_fatal_error(result)


def _run_purge_steps(steps: list[Callable[[], object]]) -> None:
    """Run all steps, so that a snapshot that cannot be deleted does not let the log grow."""
    for step in steps:
        try:
            step()
        except OSError as error:
            lg.warn("failed to purge files", error=str(error))
