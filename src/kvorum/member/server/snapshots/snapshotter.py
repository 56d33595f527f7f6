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

from kvorum.common import failpoint
from kvorum.common.log import get_logger
from kvorum.common.types import Index, Term
from kvorum.member.membership import RaftCluster
from kvorum.member.raft.sizes import entries_size
from kvorum.member.raft.storage import MemoryStorage
from kvorum.member.raft.types import NO_LIMIT, ConfState, Entry, Snapshot, SnapshotMetadata
from kvorum.member.server.consensus.applied import Applied
from kvorum.member.server.consensus.raftnode import RaftNode
from kvorum.member.server.disk.diskthread import Disk
from kvorum.member.snap.snapshotter import SaveTimes, SnapshotFiles
from kvorum.member.wal.encoder import WriteBatch
from kvorum.member.wal.log import WAL
from kvorum.member.wal.snapshot import SnapshotRecord

PURGE_INTERVAL: Final = 30.0
"""Seconds between two searches for files that are no longer needed, as in etcd."""
PURGE_PAUSE_SECONDS: Final = 0.1
"""The time between two deletions of segments. Writes wait for each one, about 20 ms on ext4."""
MEMORY_COUNT: Final = 100
"""The log in memory is truncated after this many entries, as in etcd since 3.6. If snapshots are
more frequent, it is truncated with each of them."""
MIN_KEPT: Final = 64 << 20
"""Minimum size of the entries that stay in memory for slow followers, in bytes, even if the
database is small. Once the entries exceed a quarter of this, the log in memory is truncated before
`MEMORY_COUNT` is reached."""

lg = get_logger()


@dataclass(eq=False, repr=False, kw_only=True)
class SnapshotTaker:
    """Takes snapshots, and deletes the files and entries that are then no longer needed.

    ``count`` is ``--snapshot-count``. ``keep`` is ``--snapshot-catchup-entries``, the number of
    entries that stay in memory for slow followers. While ``holding()`` is true, all entries stay.
    Fewer are kept if they are larger than half the database, whose size is ``stored()``: a follower
    that lacks so much can receive the database faster than all these entries. To limit
    the memory, ``stored`` may return less.

    ``last`` is the index of the latest snapshot. ``saved`` is called for each ``.snap`` file, in
    the disk's thread. ``commit_soon`` makes the backend commit.
    """

    files: SnapshotFiles
    wal: WAL
    disk: Disk
    raft: RaftNode
    storage: MemoryStorage
    cluster: RaftCluster
    count: int
    keep: int
    last: Index
    failed: Callable[[BaseException], None]
    holding: Callable[[], bool] = lambda: False
    stored: Callable[[], int] = lambda: 0
    saved: Callable[[SaveTimes], None] = lambda times: None
    commit_soon: Callable[[], None] = lambda: None

    def __post_init__(self) -> None:
        self._memory_count = min(self.count, MEMORY_COUNT)
        self._running = False  # whether a snapshot is being written to disk
        self._purging = False
        self._forced_index = Index(0)
        self._committed = Index(0)
        self._kept: deque[tuple[Index, int]] = deque()
        """The entries in memory, grouped by the cuts at which they were counted: the index of the
        last applied entry, and the total size in bytes since the previous cut."""

    def force(self, index: Index) -> None:
        """Take a snapshot as soon as the entry at ``index`` is committed to the database."""
        self._forced_index = index

    def unsnapshotted(self) -> list[Entry] | None:
        """Return the entries after the last snapshot, or None if some of them are no longer in
        memory."""
        storage, first = self.storage, Index(self.last + 1)
        last = storage.last_index()
        # `_cut_memory` has dropped some of them.
        if first < storage.first_index():
            return None
        return storage.entries(first, Index(last + 1), NO_LIMIT) if first <= last else []

    def received(self, index: Index) -> None:
        """Record that the leader has sent a snapshot, which is in the log or about to be written
        there."""
        self.last = max(self.last, index)

    def _is_due(self, index: Index) -> bool:
        """Whether to take a snapshot at ``index``. As in etcd, there are ``count`` entries between
        two snapshots: if it is 10, the snapshots are at 11, 22, 33..."""
        is_forced = self.last < self._forced_index <= index
        return not self._running and (is_forced or index - self.last > self.count)

    def applied(self, batch: Applied) -> None:
        """If a snapshot is due, commit without waiting for the next regular commit."""
        if self._is_due(batch.index):
            self.commit_soon()

    def restore(self) -> None:
        """Do nothing, because this object keeps nothing that belongs to the old state (see
        `Subscriber`)."""

    def committed(self, index: Index, term: Term, conf_state: ConfState) -> None:
        """Handle a commit of the backend, which contains the results of all entries up to
        ``index``, whose term is ``term``. Take a snapshot at this entry if one is due."""
        self._committed = index
        # Even if no snapshot is due, because the log in memory is truncated more often.
        self._cut_memory(index, conf_state)
        if not self._is_due(index):
            return
        self._running = True
        lg.info(
            "triggering snapshot",
            local_member_applied_index=index,
            local_member_snapshot_index=self.last,
            local_member_snapshot_count=self.count,
        )
        from kvorum.member.membership.v2store import build_store

        cluster = self.cluster
        data = build_store(cluster.members.values(), cluster.removed, cluster.version)
        snapshot = Snapshot(data, SnapshotMetadata(conf_state, index, term))
        # A start ignores the record of a snapshot above the commit index in the log. The current
        # commit index may still be waiting for the next write.
        self.raft.log_state()
        self.disk.submit(lambda: self._save(snapshot), lambda result: self._saved(snapshot, result))

    def _save(self, snapshot: Snapshot) -> None:
        failpoint.hit("raftBeforeSaveSnap")
        self.save(snapshot)

    def save(self, snapshot: Snapshot) -> None:
        """Write the ``.snap`` file of this member's own snapshot, or of one that the leader has
        sent. This blocks. Raises `SnapError`."""
        self.saved(self.files.save(snapshot))

    def _saved(self, snapshot: Snapshot, result: object) -> None:
        # The log may have failed while the file was being written.
        error = result if isinstance(result, BaseException) else self.wal.failed
        if error is not None:
            self.failed(error)
            return
        if snapshot.metadata.index <= self.last:
            self._running = False  # the leader has sent a newer one, which is already in the log
            return
        # As in etcd, the record comes after the file that it refers to.
        batch = self.wal.encode_snapshot(SnapshotRecord.of(snapshot.metadata))
        self.disk.submit(
            lambda: self._record(batch), lambda result: self._recorded(snapshot, result)
        )

    def _record(self, batch: WriteBatch) -> None:
        failpoint.hit("raftBeforeWALSaveSnaphot")
        self.wal.write(batch)
        failpoint.hit("raftAfterSaveSnap")

    def _recorded(self, snapshot: Snapshot, result: object) -> None:
        if isinstance(result, BaseException):
            self.failed(result)
            return
        meta = snapshot.metadata
        self._running = False
        self.received(meta.index)
        lg.info("saved snapshot", snapshot_index=meta.index)
        # Older segments of the log may now be deleted, see `purge`.
        self.wal.release_to(meta.index)
        self.disk.submit(lambda: self._release_dbs(meta.index), self._purged)

    def _release_dbs(self, index: Index) -> None:
        failpoint.hit("raftAfterWALRelease")
        self.files.release_dbs(index)

    def _cut_memory(self, index: Index, conf_state: ConfState) -> None:
        """Drop old entries from memory. A follower that needs one of them gets a snapshot instead,
        so Raft must first have a snapshot that covers all dropped entries."""
        storage = self.storage
        since = Index(max(storage.first_index(), self._kept[-1][0] + 1 if self._kept else 0))
        if since > index:
            return
        size = entries_size(storage.entries(since, Index(index + 1), NO_LIMIT))
        is_due = index - storage.snapshot().metadata.index >= self._memory_count
        if not is_due and size < MIN_KEPT // 4:
            return
        storage.create_snapshot(index, conf_state)
        self._kept.append((index, size))
        if self.holding():
            lg.debug("skip compaction since there is an inflight snapshot")
            return
        # Example: 20,000 entries have been applied, and ``keep`` is 5,000. Entries up to 15,000 are
        # dropped, and a follower that has only 14,000 entries gets a snapshot.
        cut = Index(max(index - self.keep, self._surplus()))
        assert cut <= storage.snapshot().metadata.index, (cut, index)
        if cut >= storage.first_index():
            storage.compact(cut)

    def _surplus(self) -> Index:
        """Return the index of the last entry that need not be kept, because those after it are
        already half as large as the database. Return 0 if there is none."""
        kept, first = self._kept, self.storage.first_index()
        while kept and kept[0][0] < first:
            kept.popleft()
        has_followers = len(self.cluster.members) > 1
        most = max(MIN_KEPT, self.stored() // 2) if has_followers else MIN_KEPT // 4
        size = sum(size for _, size in kept)
        surplus = Index(0)
        # The latest entries may still be on their way to followers that are keeping up.
        while size > most and len(kept) > 1:
            surplus, dropped = kept.popleft()
            size -= dropped
        return surplus

    def purge(self, max_snapshots: int, max_wals: int, on_more: Callable[[], None]) -> None:
        """Delete the oldest ``.snap`` and ``.wal`` files in the log's thread, until at most these
        numbers are left. 0 means no limit. Also delete the received databases that are older than
        this member's own. Does nothing while the previous purge is waiting for the disk, because
        purges would otherwise pile up before the log's writes on a slow disk.

        Each call deletes only one ``.wal`` file, and then calls ``on_more`` to schedule the next.
        """
        if self._purging:
            return
        self._purging = True
        steps: list[Callable[[], object]] = [partial(self.files.release_dbs, self._committed)]
        if max_snapshots:
            steps.append(partial(self.files.purge, max_snapshots))
        segments: list[Path] = []
        if max_wals:
            steps.append(lambda: segments.extend(self.wal.purge(max_wals, limit=1)))

        def done(result: object) -> None:
            self._purging = False
            self._purged(result)
            if segments:
                on_more()

        self.disk.submit(partial(_run_purge_steps, steps), done)

    def _purged(self, result: object) -> None:
        # A file that could not be deleted does no harm, and the next purge tries again.
        if isinstance(result, OSError):
            lg.warn("failed to purge files", error=str(result))
        elif isinstance(result, BaseException):
            self.failed(result)


def _run_purge_steps(steps: list[Callable[[], object]]) -> None:
    """Run all steps, so that a snapshot that cannot be deleted does not let the log grow."""
    for step in steps:
        try:
            step()
        except OSError as error:
            lg.warn("failed to purge files", error=str(error))
