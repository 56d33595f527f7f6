"""Passes events from one part of a server to the others.

Parts do not know each other. They report events to `Reactions`, and this module alone decides which
parts are notified of a new leader, a commit of the backend, a database received from the leader, or
a failure. Applied entries are different: they have subscribers (`consensus.applied.Feed`).
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Final

from kvorum.common import errors
from kvorum.common.errors import Report
from kvorum.common.log import get_logger
from kvorum.common.telemetry import DiskMetrics
from kvorum.common.types import Index, MemberID, Term
from kvorum.member.backend import CorruptRecord
from kvorum.member.mvcc.indexer import MAX_WAITING
from kvorum.member.raft.types import NONE, ConfState, Message, Snapshot
from kvorum.member.server.apply.confchange import follow_raft
from kvorum.member.server.apply.meta import read_applied, write_applied, write_conf_state
from kvorum.member.server.consensus.applied import Applied, Feed
from kvorum.member.server.errors import BadDataDirectory, MemberRemoved
from kvorum.member.server.parts import ServerParts
from kvorum.member.server.snapshots.snapshotter import MEMORY_COUNT
from kvorum.member.server.tasks import Tasks
from kvorum.member.server.upkeep.steps import LEAST
from kvorum.member.wal.log import DiskTimes

MAX_UNCOMMITTED: Final = 32 << 20
"""Bytes that the backend may hold only in memory because its disk is slower than the log's. Above
this, no more entries are applied until a commit has freed memory. They are in memory three times:
in the backend, in the log, and in LMDB's transaction."""
LEAVE_SECONDS: Final = 1.0
"""Seconds that a member keeps running after it has applied its own removal, as in etcd."""
FAILURE_MESSAGE: Final = "the member cannot continue"
"""Logged before the requests in progress fail. The fuzzer relies on this order."""

lg = get_logger(__name__)


@dataclass(eq=False, repr=False)
class Reactions:
    """Receives the events of all parts, and decides what each event causes.

    It is created before the parts, because they receive its methods. `connect` then hands it the
    parts, and nothing may be reported before that.

    The functions in ``leader_listeners`` are called when the leader changes or is lost. Those in
    ``sync_listeners`` are called with the duration of each sync of the log, in seconds.
    """

    tasks: Tasks
    failure: asyncio.Future[BaseException]
    """Receives the reason when the member cannot continue: a failure of the log, of the database,
    or while applying an entry."""
    disk: DiskMetrics
    clock: Callable[[], float]
    """Returns seconds since any starting point."""
    report: Report
    """Called with errors that the member survives."""

    def __post_init__(self) -> None:
        self.feed = Feed(self.report)
        self.leader_listeners: list[Callable[[], None]] = []
        self.sync_listeners: list[Callable[[float], None]] = []
        self._known_leader = NONE
        self._leaderless_since = self.clock()
        # The last applied entry and the configuration that the current commit writes to disk.
        self._covered = (Index(0), Term(0), ConfState())
        self._covered_after = 0  # number of commits that were complete when that one began

    def connect(self, parts: ServerParts) -> None:
        """Connect all parts, once they exist."""
        self._state, self._consensus, self._peers = parts.state, parts.consensus, parts.peers
        self._upkeep, self._cluster_work = parts.upkeep, parts.cluster_work
        self._repair = parts.repair

    # Stopping the member

    def failed(self, error: BaseException) -> None:
        """Stop the member: after this error, nothing may be acknowledged."""
        if not self.failure.done():
            error = self._repair.manifest.record_failure(error)
            lg.error(FAILURE_MESSAGE, error=str(error))
            self._refuse_all()
            self.failure.set_result(error)
            # A change may be half done in memory. If it reached the disk, it would count as
            # complete, because the commit would cover its entry, and the next start would not apply
            # the entry again.
            self._state.backend.refuse_commits(error)

    def removed(self) -> None:
        """Stop this member, because it was removed from the cluster."""
        if not self.failure.done():
            error = MemberRemoved()
            lg.warn("server error", error=str(error))
            # The wording is etcd's. If the member started again with the old data, it would only
            # learn again that it was removed.
            lg.warn("data-dir used by this member must be removed")
            self._refuse_all()
            self.failure.set_result(error)

    def leave_soon(self) -> None:
        """Stop soon, because this member has applied its own removal. It runs for another
        `LEAVE_SECONDS`, so that the other members still learn from it that the removal is
        committed."""
        lg.info("removed from the cluster", local_member_id=f"{self._state.cluster.local:x}")
        self.tasks.later(LEAVE_SECONDS, self.removed)

    def _refuse_all(self) -> None:
        """Fail all waiting requests, and stop taking part in consensus."""
        self._consensus.proposer.close(errors.Stopped)
        self._consensus.reads.close(errors.Stopped)
        self._consensus.raft.stop()
        self._repair.stop()

    # Leaders

    def leader_changed(self, leader: MemberID, *, is_leader: bool, term: Term) -> None:
        """Handle a new leader, the loss of the leader, or a new term, as reported by Raft."""
        self._state.header.set_term(term)
        if leader != self._known_leader:
            self._note_leader(leader, is_leader)
        # The lessor becomes primary some time after the member becomes leader (`LeaseTimes`), but
        # it must stop immediately: a new leader may already be renewing the same leases.
        if not is_leader and self._state.lessor.primary:
            self._guarded(self._state.lessor.demote)
        if leader:
            # Until now, no member could accept the proposal.
            self._guarded(self._upkeep.publisher.attempt)
        self._guarded(lambda: self._cluster_work.leader_changed(is_leader=is_leader))

    def _note_leader(self, leader: MemberID, is_leader: bool) -> None:
        if not leader:
            self._leaderless_since = self.clock()
            self._peers.blame.lost(self._leaderless_since)
        elif not self._known_leader:
            # Requests that waited for the election are logged with this as the reason.
            self._upkeep.steps.took("no leader", self.clock() - self._leaderless_since)
        self._known_leader = leader
        # Until now, this member sent no heartbeats, so the time since its last one does not count
        # as a delay.
        self._peers.heartbeats.reset()
        if leader:
            self._upkeep.metrics.leader_changed()
        if is_leader:
            self._peers.blame.elected(self.clock())
        for tell in self.leader_listeners:
            self._guarded(tell)

    def _guarded(self, work: Callable[[], None]) -> None:
        """Call ``work`` and report any exception. These functions serve clients, and an error in
        one of them must not stop consensus."""
        try:
            work()
        except Exception as error:
            self.report("handling a leader change", error)

    # The log

    def logged(self, times: DiskTimes, size: int) -> None:
        """Record that ``size`` bytes were written to the log and synced, which took ``times``."""
        self.disk.wal_write.observe(times.write)
        self.disk.wal_fsync.observe(times.sync)
        # Not every write needs a sync: a commit index alone does not.
        if times.sync:
            for tell in self.sync_listeners:
                tell(times.sync)
        if times.write + times.sync >= LEAST:
            self._upkeep.steps.took("writing the log", times.write)
            self._upkeep.steps.took("syncing the log", times.sync)
        self.disk.wal_bytes.value += size
        # The log may be kept in memory for a follower that is receiving the database, but only up
        # to a limited size.
        self._peers.source.logged_bytes += size

    def sending(self, messages: Sequence[Message]) -> None:
        """Handle messages that are about to be sent to other members."""
        if self._consensus.raft.is_leader:
            self._peers.heartbeats.sending(messages)

    def applied(self, batch: Applied) -> None:
        """Handle a batch of applied entries: check this member's own limits, then notify the
        subscribers."""
        # After each batch, because nothing else makes the backend and the index grow as fast.
        self._consensus.raft.crowded = self._is_crowded()
        if self._state.backend.uncommitted > MAX_UNCOMMITTED // 2:
            self._state.backend.commit_soon()
        self._state.quota.recheck()
        # The log in memory is truncated only after commits. Entries that write nothing to the
        # backend would never cause a commit, so the log would grow forever.
        if batch.index - self._covered[0] >= MEMORY_COUNT:
            self._state.backend.commit_later()
        self.feed.publish(batch)
        for change in batch.members:
            # Only after the subscribers, so that a client that requested the removal through this
            # member has received its response.
            if change.kind == "remove" and change.member == self._state.cluster.local:
                self.leave_soon()

    def apply_blocked(self, error: CorruptRecord) -> None:
        """Handle an entry that cannot be applied until some records are repaired."""
        self._repair.apply_blocked(error)

    # The backend

    def _is_crowded(self) -> bool:
        """Whether so much data in memory is waiting for the disk that no more entries may be
        applied."""
        state = self._state
        return (
            state.backend.uncommitted > MAX_UNCOMMITTED or state.store.index.backlog > MAX_WAITING
        )

    def made_room(self) -> None:
        """Check whether entries can be applied again, because data that was only in memory has
        reached the disk."""
        raft = self._consensus.raft
        if raft.crowded:
            raft.crowded = self._is_crowded()
            # Entries may have been held back until now.
            raft.wake()

    def observed(self, what: str, seconds: float) -> None:
        """Record how long the backend took for something. `BatchMetrics.observed` lists the
        names."""
        self._upkeep.metrics.observed(what, seconds)
        self._upkeep.steps.took(f"{what} of the database", seconds)

    def before_commit(self) -> None:
        """Add the index of the last applied entry (etcd's consistent index) to the transaction that
        the backend is about to commit. It is stored together with the results, so a restart knows
        exactly where to continue in the log."""
        if self._peers.installer.busy:
            # A snapshot is being installed. The backend may already contain its data, while the
            # applier still has the index of the old state.
            return
        backend, applier = self._state.backend, self._consensus.applier
        self._covered = (applier.index, applier.term, applier.conf_state)
        self._covered_after = backend.commits
        if applier.index:
            write_applied(backend, applier.index, applier.term)
            self._repair.checkpoints.save()
            self._repair.history.save()
        if applier.conf_changed:
            write_conf_state(backend, applier.conf_state)
            applier.conf_changed = False

    def after_commit(self) -> None:
        """Handle a completed commit. After a restart, the log entries that it covers are no longer
        needed."""
        backend = self._state.backend
        self._state.quota.refresh()
        self.made_room()
        if self._peers.installer.busy:
            return
        self._upkeep.indexing.look()
        # If the next commit has already begun, `_covered` belongs to that one, which is not on disk
        # yet. It will be reported when it completes.
        if backend.commits > self._covered_after:
            index, term, conf_state = self._covered
            self._upkeep.snapshots.committed(index, term, conf_state)

    # A database from the leader

    def receiving_snapshot(self, snapshot: Snapshot) -> None:
        """Handle a snapshot that the leader has sent, whose record is about to be written to the
        log."""
        self._upkeep.snapshots.received(snapshot.metadata.index)

    def save_snapshot(self, snapshot: Snapshot) -> None:
        """Write the ``.snap`` file. Called in the log's thread."""
        # This must be on disk first, because the snapshot replaces entries of the log.
        self._repair.manifest.record_copy()
        self._upkeep.snapshots.save(snapshot)

    def install_snapshot(self, snapshot: Snapshot) -> None:
        """Start replacing this member's database, now that the record of the leader's snapshot is
        in the log."""
        self._peers.installer.install(snapshot)

    def take_over(self, snapshot: Snapshot) -> None:
        """Make every part reload its state in memory, because the backend now contains the database
        that the leader has sent.

        Raises:
            BadDataDirectory: the database ends before the entry of the snapshot.
        """
        state = self._state
        meta = snapshot.metadata
        index, term = read_applied(state.backend)
        if index < meta.index:
            raise BadDataDirectory(
                f"the database of the snapshot at entry {meta.index} ends at entry {index}"
            )
        # Leases before keys: the store attaches each key to its lease as it reads it.
        state.lessor.restore(value for _, value in state.backend.range("lease", b"", None))
        state.store.restore()
        state.alarms.restore()
        state.auth.restore()
        state.permissions.forget()
        # A skipped entry may have changed a password or deleted a user, which invalidates their
        # tokens.
        state.token_kind.tokens.forget()
        # The database may be newer than the snapshot's index, because the leader sends its latest
        # state.
        self._consensus.applier.take_over(index, term, meta.conf_state)
        state.cluster.restore()
        # A leader that runs etcd 3.5 may still list a promoted learner as a learner.
        follow_raft(state.cluster, meta.conf_state)
        state.quota.refresh()
        # Subscribers read the state, so it must be complete by now.
        self.feed.restore()
        self._upkeep.publisher.restored()
