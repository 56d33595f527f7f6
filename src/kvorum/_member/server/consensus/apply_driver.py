"""Decides when committed entries are applied, and when a snapshot replaces the state instead."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from math import inf
from time import perf_counter
from typing import TYPE_CHECKING, Final

from kvorum._common import failpoint
from kvorum._common.log import get_logger
from kvorum._common.types import Index
from kvorum._member.backend import CorruptRecordError
from kvorum._member.raft.entry_size import payload_size
from kvorum._member.raft.rawnode import RawNode
from kvorum._member.raft.storage import MemoryStorage
from kvorum._member.raft.types import Entry, EntryType, Snapshot
from kvorum._member.server.consensus.proposer import Proposer
from kvorum._member.wal.log import WAL

if TYPE_CHECKING:
    from kvorum._member.server.consensus.interfaces import LogApplier, RaftObserver

MAX_UNAPPLIED_BYTES: Final = 256 * 1024 * 1024
"""Size of the log that may be held in memory while nothing can be applied, in bytes. Above this,
requests from clients and entries from the leader are refused."""
APPLY_TIME_SLICE_SECONDS: Final = 0.005
"""Time limit for applying entries in one event loop iteration, in seconds."""
BATCH_ALIGNMENT: Final = 1024
"""A batch of applied entries ends at each index that is a multiple of this, so that busy members
pass through the same states, and can compare them."""
_APPLY_FAILPOINTS: Final = ("beforeApplyOneEntryNormal", "beforeApplyOneConfChange")

lg = get_logger(__name__)


class ApplyDriver:
    """Passes Raft's committed entries to the applier, as far as time and memory allow.

    ``wake`` schedules the next iteration of `RaftNode`, and ``resume`` runs it at once.
    """

    def __init__(
        self,
        *,
        node: RawNode,
        storage: MemoryStorage,
        wal: WAL,
        applier: LogApplier,
        proposer: Proposer,
        observer: RaftObserver,
        loop: asyncio.AbstractEventLoop,
        wake: Callable[[], None],
        resume: Callable[[], None],
        apply_seconds: float,
    ) -> None:
        # Set while the next entry waits for records.
        self.blocked_by: CorruptRecordError | None = None
        self.is_paused = False
        """Set while the backend holds too much data in memory that is not on disk. No entries are
        applied until a commit has freed memory, so clients have to wait."""
        self._node = node
        self._storage = storage
        self._wal = wal
        self._applier = applier
        self._proposer = proposer
        self._observer = observer
        self._loop = loop
        self._wake = wake
        self._resume = resume
        self._installing_index: Index | None = None
        self._apply_seconds = apply_seconds
        self._apply_deadline = inf
        """The time (perf_counter) when applying must pause in this event loop iteration, so that
        clients are served. There is no limit at startup, when there are no clients yet."""
        self._batch: list[Entry] = []  # committed entries that Raft has handed over
        self._unapplied_bytes = 0  # bytes written to the log while `_batch` has been waiting
        self._apply_delay = failpoint.FailpointDelay()
        self._stopped = False

    def stop(self) -> None:
        self._stopped = True

    def start_time_slice(self) -> None:
        self._apply_deadline = perf_counter() + self._apply_seconds

    def apply_next(self) -> bool:
        """Apply the next committed entries, if possible now. Return whether any were applied."""
        node, applier = self._node, self._applier
        batch = self._batch = self._batch or node.take_committed()
        if self._installing_index is not None or self._stopped:
            return False
        if not batch:
            if self._unapplied_bytes:
                self._adjust_unapplied_bytes(-self._unapplied_bytes)
            return False
        # An open entry must continue, because memory is only freed by the commit after it.
        if (self.is_paused and not applier.has_open_entry) or self.blocked_by is not None:
            return False
        if perf_counter() >= self._apply_deadline:
            self._wake()  # clients are served before the rest is applied
            return False
        has_failpoint = failpoint.active and failpoint.any_enabled(*_APPLY_FAILPOINTS)
        if has_failpoint and not applier.has_open_entry:
            if self._is_apply_delayed_by_failpoint(batch[0]):
                return False
            batch = batch[:1]
        # An etcd leader that is still replaying its log after a start sends a database that
        # contains more entries than the snapshot's index says. They must not be applied twice.
        skip_count = applier.index - batch[0].index + 1
        assert skip_count >= 0, (applier.index, batch[0].index)
        for entry in batch[:skip_count]:
            applier.skip_applied_entry(entry, node.apply_conf_change)
        end = (applier.index // BATCH_ALIGNMENT + 1) * BATCH_ALIGNMENT
        entries = batch[skip_count : skip_count + end - applier.index]
        effects = applier.apply(entries, node.apply_conf_change, self._apply_deadline)
        applied = batch[: applier.index - batch[0].index + 1]
        self._batch = self._batch[len(applied) :]
        if self._unapplied_bytes:
            self._adjust_unapplied_bytes(-payload_size(applied))
        if applied:
            node.on_applied(applied[-1].index)
            self._observer.on_applied(effects)
        if effects.blocked_by is not None:
            self.blocked_by = effects.blocked_by
            self._observer.on_apply_blocked(effects.blocked_by)
        return True

    def finish_open_entry(self) -> None:
        """Apply the rest of a partly applied entry without a pause, before the database is closed
        or replaced. Raft is not told, because it hands over no further entries of this batch."""
        if self._applier.has_open_entry:
            effects = self._applier.apply(self._batch[:1], self._node.apply_conf_change, inf)
            if effects.blocked_by is None:
                self._observer.on_applied(effects)

    def resume(self) -> None:
        """Retry the entry that was waiting for corrupt records to be repaired."""
        self.blocked_by = None
        if not self._stopped:
            self._resume()

    def _is_apply_delayed_by_failpoint(self, entry: Entry) -> bool:
        """Whether a failpoint delays applying this entry. Consensus continues meanwhile."""
        is_normal = entry.type is EntryType.NORMAL
        return self._apply_delay.should_wait(
            self._wake, "beforeApplyOneEntryNormal" if is_normal else "beforeApplyOneConfChange"
        )

    def count_logged(self, entries: Sequence[Entry]) -> None:
        """Count entries that enter the log while earlier ones wait to be applied."""
        if self._batch or self._installing_index is not None:
            self._adjust_unapplied_bytes(payload_size(entries))

    def _adjust_unapplied_bytes(self, delta: int) -> None:
        """Count the bytes of entries that are in the log but cannot be applied yet. Entries logged
        before counting started are not included, so the sum could fall below 0."""
        self._unapplied_bytes = max(0, self._unapplied_bytes + delta)
        self._proposer.apply_backlog_full = self._unapplied_bytes > MAX_UNAPPLIED_BYTES

    # Snapshots from the leader

    def discard_entries_before(self, snapshot: Snapshot) -> None:
        """Give up the waiting entries, because a snapshot is about to be written."""
        # Raft already uses the snapshot's configuration, so older changes must not be applied now.
        assert not self._batch or self._batch[-1].index < snapshot.metadata.index, self._batch[-1]
        self.finish_open_entry()
        self._batch = []

    def begin_snapshot_install(self, snapshot: Snapshot) -> None:
        """Prepare to install the leader's snapshot, which is on disk. The log continues after it,
        but the state is still the old one, so committed entries wait until it is replaced. The
        snapshot contains the results of earlier entries."""
        index = snapshot.metadata.index
        assert self._installing_index is None or index > self._installing_index, (
            index,
            self._installing_index,
        )
        delay = failpoint.evaluate("raftBeforeApplySnap").delay
        # The failpoints are in the same places as in etcd. Their delays are added up and applied at
        # the end, because nothing here may block the event loop.
        self._storage.apply_snapshot(snapshot)
        delay += failpoint.evaluate("raftAfterApplySnap").delay
        lg.info("applied incoming Raft snapshot", snapshot_index=index)
        # The segments before the snapshot may now be deleted.
        self._wal.release_locks_to(index)
        delay += failpoint.evaluate("raftAfterWALRelease").delay
        self._installing_index = index
        if delay:
            self._loop.call_later(delay, self._install_snapshot, snapshot)
        else:
            self._install_snapshot(snapshot)

    def _install_snapshot(self, snapshot: Snapshot) -> None:
        if self._stopped:
            return
        index = snapshot.metadata.index
        if self._applier.index >= index:
            # An earlier snapshot came with a newer database than this one (see
            # `apply_next`).
            self._loop.call_soon(self.on_snapshot_installed, index)
        else:
            self._observer.install_snapshot(snapshot)

    def on_snapshot_installed(self, index: Index) -> None:
        """Continue with the entries after the snapshot at ``index``, which is now installed."""
        if self._stopped or index != self._installing_index:
            # If this is not the expected snapshot, a newer one has arrived in the meantime.
            return
        assert self._applier.index >= index, (self._applier.index, index)
        self._installing_index = None
        self._resume()
