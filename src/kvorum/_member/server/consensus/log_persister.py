"""Writes entries, hard states and snapshots to the log, and tells Raft when they are on disk."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import TYPE_CHECKING, Final

from kvorum._common import failpoint
from kvorum._member.raft.rawnode import PendingStorageWrite, RawNode
from kvorum._member.raft.storage import MemoryStorage
from kvorum._member.raft.types import Entry, HardState, Message, Snapshot
from kvorum._member.server.consensus.apply_driver import ApplyDriver
from kvorum._member.server.consensus.outbox import RaftOutbox
from kvorum._member.server.disk.wal_writer import WALWriter
from kvorum._member.wal.encoder import WriteBatch
from kvorum._member.wal.log import WAL, WriteSyncDurations
from kvorum._member.wal.snapshot_record import SnapshotRecord

if TYPE_CHECKING:
    from kvorum._member.server.consensus.interfaces import LogApplier, RaftObserver

STALL_ELECTION_TIMEOUTS: Final = 2
"""If a write of the log takes more election timeouts than this, its disk is considered hung. The
time is counted in ticks, not by the clock: after the whole process was suspended, the clock has
advanced, but this member has not yet been notified of the writes that finished meanwhile."""
_MAX_INLINE_ENTRIES: Final = 2
"""Kvorum's client releases a lock together with the grant of its next lease."""
_SAVE_FAILPOINTS: Final = ("raftBeforeSave", "raftAfterSave")


class LogPersister:
    """Carries out Raft's writes in order, and sends the messages that had to wait for them.

    ``resume`` runs the next iteration of `RaftNode`, after a write in the background has finished.
    """

    def __init__(
        self,
        *,
        node: RawNode,
        storage: MemoryStorage,
        wal: WAL,
        writer: WALWriter,
        applier: LogApplier,
        applying: ApplyDriver,
        outbox: RaftOutbox,
        observer: RaftObserver,
        resume: Callable[[], None],
    ) -> None:
        self.writes_in_flight = 0
        self.wait_ticks = 0  # since a write of the log finished, or the first one started
        self.is_stalled = False
        """Whether a write of the log has taken more than `STALL_ELECTION_TIMEOUTS`."""
        self._node = node
        self._storage = storage
        self._wal = wal
        self._writer = writer
        self._applier = applier
        self._applying = applying
        self._outbox = outbox
        self._observer = observer
        self._resume = resume
        # These writes are complete once the newest batch for the log is.
        self._last_writes: list[PendingStorageWrite] = []
        # Several batches may be synced together, but are reported one by one. Their messages and
        # their size in bytes are collected until the last one.
        self._released_messages: list[Message] = []
        self._logged_bytes = 0
        # A hard state that must still be written.
        self._unwritten_hard_state: HardState | None = None
        self._stopped = False

    def stop(self) -> None:
        self._stopped = True

    def tick(self) -> None:
        if self.writes_in_flight:
            self.wait_ticks += 1
            stall_ticks = STALL_ELECTION_TIMEOUTS * self._node.raft.config.election_tick
            self.is_stalled = self.wait_ticks > stall_ticks

    def persist(self, write: PendingStorageWrite) -> None:
        """Write a hard state, entries or a snapshot, in the cheapest way that is safe."""
        if write.hard_state is not None:
            self._unwritten_hard_state = write.hard_state
        if write.snapshot is not None:
            self._write_snapshot(write, write.snapshot)
        elif write.must_sync or (failpoint.active and self._needs_write_for_failpoint()):
            batch = self._encode_wal_batch(write.entries)
            self._applying.count_logged(write.entries)
            # A client that waits for each response sends one put at a time. Having the kernel or a
            # thread do the sync would cost as much as the sync itself: 0.42 ms per put, not 0.35.
            is_lone_client = 0 < len(write.entries) <= _MAX_INLINE_ENTRIES
            if is_lone_client and self._writer.can_write_inline and self._is_only_member():
                self._mark_writes_persisted([write], batch.size, self._writer.write_inline(batch))
            else:
                self._start_wal_write([write], batch)
        elif self.writes_in_flight:
            # At most the commit index has changed. It is only a hint, because the backend knows
            # what was applied, so it waits for the next batch. But the messages of this write must
            # not overtake the batches in progress.
            self._last_writes.append(write)
        elif released := self._node.on_persisted(write):
            self._outbox.send(released)

    def _encode_wal_batch(self, entries: Sequence[Entry]) -> WriteBatch:
        state, self._unwritten_hard_state = self._unwritten_hard_state, None
        return self._wal.encode(state, entries)

    def _start_wal_write(self, writes: list[PendingStorageWrite], batch: WriteBatch) -> None:
        self.writes_in_flight += 1
        self._last_writes = writes
        self._writer.write(batch, partial(self._on_wal_write_done, writes, batch.size))

    def _write_snapshot(self, write: PendingStorageWrite, snapshot: Snapshot) -> None:
        """Write a snapshot from the leader: first the ``.snap`` file, then the log record that
        refers to it, then the hard state that relies on both. If the member stops in between, the
        next start finds either the old state or the new one, complete."""
        self._applying.discard_entries_before(snapshot)
        self._observer.on_snapshot_received(snapshot)
        batches = [self._wal.encode_snapshot(SnapshotRecord.from_metadata(snapshot.metadata))]
        if write.entries and (state := self._unwritten_hard_state) is not None:
            # A snapshot only counts once it is committed. Without it, the entries follow a gap.
            batches.append(self._wal.encode(state._replace(commit=snapshot.metadata.index), []))
        batch = self._encode_wal_batch(write.entries)

        def save_snapshot_and_wal() -> WriteSyncDurations:
            failpoint.hit("raftBeforeSaveSnap")
            self._observer.save_snapshot(snapshot)
            failpoint.hit("raftAfterSaveSnap")
            return self._writer.write_and_sync_blocking((*batches, batch))

        self.writes_in_flight += 1
        self._last_writes = [write]
        self._writer.submit(
            save_snapshot_and_wal, partial(self._on_wal_write_done, self._last_writes, batch.size)
        )

    def _is_only_member(self) -> bool:
        """Whether no other member depends on this one's heartbeats.

        If so, the event loop may block during a short sync. This is only done while syncs are fast.
        Requests that arrive meanwhile form a larger batch, which is written without blocking the
        loop.
        """
        state = self._applier.conf_state
        return state.voters == (self._node.raft.id,) and not state.learners

    def flush_hard_state(self) -> None:
        """Write a commit index that is waiting for the next write, without a sync."""
        if self._unwritten_hard_state is not None:
            self._start_wal_write([], self._encode_wal_batch([]))

    def _on_wal_write_done(
        self,
        writes: list[PendingStorageWrite],
        size: int,
        result: WriteSyncDurations | BaseException | None,
    ) -> None:
        """Handle the completion or failure of a batch of ``size`` bytes. `WALWriter.write` explains
        ``result``."""
        if isinstance(result, BaseException):
            self._observer.on_fatal_error(result)
            return
        if self._stopped:
            return
        assert self.writes_in_flight > 0, self.writes_in_flight
        self.writes_in_flight -= 1
        self.wait_ticks = 0
        self.is_stalled = False
        try:
            self._mark_writes_persisted(writes, size, result)
            self._outbox.release_read_responses()
        except Exception as error:  # as in `RaftNode._step_and_process_ready`
            self._observer.on_fatal_error(error)
            return
        # None means that this batch was written together with later ones, and the completion of the
        # last one is still to be reported.
        if result is not None:
            self._resume()

    def _mark_writes_persisted(
        self, writes: list[PendingStorageWrite], size: int, times: WriteSyncDurations | None
    ) -> None:
        """Notify Raft that writes are on disk, and send the messages that waited for them. If
        several batches were synced together, ``times`` is None for all but the last one."""
        for write in writes:
            # Before the entries, because they follow the snapshot in the log.
            if write.snapshot is not None:
                self._applying.begin_snapshot_install(write.snapshot)
            self._storage.append(write.entries)
            self._released_messages += self._node.on_persisted(write)
        self._logged_bytes += size
        if times is not None:
            released, self._released_messages = self._released_messages, []
            if released:
                self._outbox.send(released)
            self._observer.on_wal_write(times, self._logged_bytes)
            self._logged_bytes = 0

    def write_for_failpoint(self) -> None:
        """Write an empty batch if a failpoint waits for a write."""
        if self._needs_write_for_failpoint():
            self._start_wal_write([], self._encode_wal_batch([]))

    def _needs_write_for_failpoint(self) -> bool:
        """etcd evaluates the failpoints around a write in every iteration of its Raft loop, and
        tests use them to stop a leader that only sends heartbeats."""
        return not self.writes_in_flight and failpoint.any_enabled(*_SAVE_FAILPOINTS)
