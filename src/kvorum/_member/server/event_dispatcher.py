"""Dispatches events from one server component to the others.

A component can directly call any that was created before it. Other events go to
`EventDispatcher`, and this module alone decides which components are notified of a new leader, a
backend commit, a database received from the leader, or a failure. Applied entries are different:
they have subscribers (`AppliedFeed`).
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from kvorum._common import errors
from kvorum._common.errors import ErrorReporter
from kvorum._common.log import get_logger
from kvorum._common.metrics.definitions import DiskMetrics
from kvorum._common.types import Index, MemberID, Term
from kvorum._member.backend import BackendError, CorruptRecordError
from kvorum._member.mvcc.index.file_manager import MAX_UNFLUSHED_CHANGES
from kvorum._member.raft.types import NONE, ConfState, Message, Snapshot
from kvorum._member.server.apply.confchange import drop_stale_members, sync_learners_with_raft
from kvorum._member.server.apply.meta_bucket import (
    read_conf_state,
    read_consistent_index,
    write_conf_state,
    write_consistent_index,
)
from kvorum._member.server.components import ServerComponents
from kvorum._member.server.consensus.applied_feed import AppliedBatch, AppliedFeed
from kvorum._member.server.errors import BadDataDirectoryError, MemberRemovedError
from kvorum._member.server.observability.slow_requests import SlowRequest
from kvorum._member.server.observability.slow_steps import MIN_STEP_SECONDS
from kvorum._member.server.repair.health import DataHealth, HealthEvent
from kvorum._member.server.sidecar.supervisor import SidecarSupervisor
from kvorum._member.server.snapshots.snapshotter import MEMORY_SNAPSHOT_COUNT
from kvorum._member.server.task_manager import TaskManager
from kvorum._member.wal.log import WriteSyncDurations

if TYPE_CHECKING:
    from kvorum._member.server.autopilot.agent import AutopilotAgent

MAX_UNCOMMITTED_BYTES: Final = 32 << 20
"""Bytes that the backend may hold only in memory because its disk is slower than the log's. Above
this, no more entries are applied until a commit has freed memory. They are in memory three times:
in the backend, in the log, and in LMDB's transaction."""
REMOVAL_GRACE_SECONDS: Final = 1.0
"""Seconds that a member keeps running after it has applied its own removal, as in etcd."""
FAILURE_MESSAGE: Final = "the member cannot continue"
"""Logged before the requests in progress fail. The fuzzer relies on this order."""

lg = get_logger(__name__)


@dataclass(eq=False, repr=False)
class EventDispatcher:
    """Receives events from all components, and decides how to react to each.

    It is created first, because the components use its methods as callbacks. No event may be
    reported until `attach_components` has been called.

    This is the `RaftObserver` and the `BackendObserver`. The API, which the server does not know,
    can add functions to ``leader_listeners``. They are called when the leader changes or is lost.
    """

    tasks: TaskManager
    failure: asyncio.Future[BaseException]
    """Receives the reason when the member cannot continue: a failure of the log, of the database,
    or while applying an entry."""
    health: DataHealth
    disk_metrics: DiskMetrics
    clock: Callable[[], float]
    """Returns monotonic time, in seconds."""
    report_error: ErrorReporter
    """Called with non-fatal errors."""

    def __post_init__(self) -> None:
        self.feed = AppliedFeed(self.report_error)
        self.leader_listeners: list[Callable[[], None]] = []
        self.on_key_read: Callable[[bytes], None] | None = None
        """Called with each single key whose current value a client reads."""
        self._last_leader = NONE
        self._leaderless_since = self.clock()
        # The last applied entry and the configuration that the current commit writes to disk.
        self._commit_point = (Index(0), Term(0), ConfState())
        self._prior_commits = 0  # commits completed before the current one began

    def attach_components(
        self,
        components: ServerComponents,
        sidecar: SidecarSupervisor,
        autopilot: AutopilotAgent | None,
    ) -> None:
        """Attach the components, once all of them exist."""
        self._state = components.state
        self._consensus = components.consensus
        self._peers = components.peers
        self._leadership = components.leadership
        self._maintenance = components.maintenance
        self._leases = components.leases
        self._versions = components.versions
        self._repair = components.repair
        self._sidecar = sidecar
        self._autopilot = autopilot
        components.state.backend.observer = self

    # Stopping the member

    def on_fatal_error(self, error: BaseException) -> None:
        """Stop the member: after this error, nothing may be acknowledged."""
        if not self.failure.done():
            error = self.health.record_failure(error)
            lg.error(FAILURE_MESSAGE, error=str(error))
            self._stop_serving()
            self.failure.set_result(error)
            # A change may be half done in memory. If it reached the disk, it would count as
            # complete, because the commit would cover its entry, and the next start would not apply
            # the entry again.
            self._state.backend.refuse_commits(error)

    def on_self_removed(self) -> None:
        """Stop this member, because it was removed from the cluster."""
        if not self.failure.done():
            error = MemberRemovedError()
            lg.warn("server error", error=str(error))
            # The wording is etcd's. If the member started again with the old data, it would only
            # learn again that it was removed.
            lg.warn("data-dir used by this member must be removed")
            self._stop_serving()
            self.failure.set_result(error)

    def schedule_stop_after_removal(self) -> None:
        """Stop soon, because this member has applied its own removal. It runs for another
        `REMOVAL_GRACE_SECONDS`, so that the other members still learn from it that the removal is
        committed."""
        lg.info("removed from the cluster", local_member_id=f"{self._state.cluster.local:x}")
        self.tasks.call_later(REMOVAL_GRACE_SECONDS, self.on_self_removed)

    def _stop_serving(self) -> None:
        """Fail all waiting requests, and stop taking part in consensus."""
        self._consensus.proposer.close(errors.Stopped)
        self._consensus.reads.close(errors.Stopped)
        self._consensus.raft.stop()
        self.health.handle(HealthEvent.MEMBER_STOPPED)

    # Leaders

    def on_leader_changed(self, leader: MemberID, *, is_leader: bool, term: Term) -> None:
        """Handle a new leader, the loss of the leader, or a new term, as reported by Raft."""
        self._state.header.set_term(term)
        if leader != self._last_leader:
            self._record_leader(leader, is_leader)
        # The lessor becomes primary some time after the member becomes leader
        # (`LeaseExpiryClockStarter`), but it must stop immediately: a new leader may already be
        # renewing the same leases.
        if not is_leader and self._state.lessor.primary:
            self._call_and_report_errors(self._state.lessor.demote)
        if leader:
            # Until now, no member could accept the proposal.
            self._call_and_report_errors(self._maintenance.publisher.publish_if_needed)
        # These wake the requests that wait for a leader, so that they are sent to the new one.
        self._call_and_report_errors(self._leadership.on_leader_or_members_changed)
        self._call_and_report_errors(self._leases.forwarder.on_leader_changed)
        if is_leader:
            # A new cluster has no version until its first leader sets one.
            self._call_and_report_errors(self._versions.cluster_version.update_if_needed)
        else:
            self._maintenance.lease_expiry.on_demoted()

    def _record_leader(self, leader: MemberID, is_leader: bool) -> None:
        if not leader:
            self._leaderless_since = self.clock()
            self._peers.timeout_classifier.on_leader_lost(self._leaderless_since)
        elif not self._last_leader:
            # Requests that waited for the election are logged with this as the reason.
            self._maintenance.slow_steps.record_step(
                "no leader", self.clock() - self._leaderless_since
            )
        self._last_leader = leader
        # Until now, this member sent no heartbeats, so the time since its last one does not count
        # as a delay.
        self._peers.heartbeats.reset()
        if leader:
            self._maintenance.metrics.record_leader_change()
        if is_leader:
            self._peers.timeout_classifier.on_elected(self.clock())
        self._call_and_report_errors(self._sidecar.reporter.on_leader_changed)
        for listener in self.leader_listeners:
            self._call_and_report_errors(listener)

    def _call_and_report_errors(self, callback: Callable[[], None]) -> None:
        """Call ``callback`` and report any exception. These functions serve clients, and an error
        in one of them must not stop consensus."""
        try:
            callback()
        except Exception as error:
            self.report_error("handling a leader change", error)

    # The log

    def on_wal_write(self, times: WriteSyncDurations, size: int) -> None:
        """Record that ``size`` bytes were written to the log and synced, which took ``times``."""
        self.disk_metrics.wal_write.observe(times.write)
        self.disk_metrics.wal_fsync.observe(times.sync)
        # Not every write needs a sync: a commit index alone does not.
        if times.sync:
            self._sidecar.reporter.record_wal_sync(times.sync)
            if self._autopilot is not None:
                self._autopilot.record_wal_sync(times.sync)
        if times.write + times.sync >= MIN_STEP_SECONDS:
            self._maintenance.slow_steps.record_step("writing the log", times.write)
            self._maintenance.slow_steps.record_step("syncing the log", times.sync)
        self.disk_metrics.wal_bytes.value += size
        # The log may be kept in memory for a follower that is receiving the database, but only up
        # to a limited size.
        self._peers.snapshot_source.logged_bytes += size

    def on_send_messages(self, messages: Sequence[Message]) -> None:
        """Handle messages that are about to be sent to other members."""
        if self._consensus.raft.is_leader:
            self._peers.heartbeats.observe_messages(messages)

    def on_applied(self, batch: AppliedBatch) -> None:
        """Handle a batch of applied entries: check this member's own limits, then notify the
        subscribers."""
        # After each batch, because nothing else makes the backend and the index grow as fast.
        self._consensus.raft.applying.is_paused = self._should_pause_apply()
        if self._state.backend.uncommitted_bytes > MAX_UNCOMMITTED_BYTES // 2:
            self._state.backend.commit_soon()
        self._state.quota.update_headroom()
        # The log in memory is truncated only after commits. Entries that write nothing to the
        # backend would never cause a commit, so the log would grow forever.
        if batch.index - self._commit_point[0] >= MEMORY_SNAPSHOT_COUNT:
            self._state.backend.commit_later()
        self.feed.publish(batch)
        # Only now, because the commit includes the checksum that a subscriber has just updated.
        self._state.backend.start_postponed_commit()
        # Normally, a flush starts after a commit, but then clients would have to wait for that.
        if self._consensus.raft.applying.is_paused and not self._consensus.applier.has_open_entry:
            self._maintenance.index_flush.flush_if_due()
        for change in batch.member_changes:
            # Only after the subscribers, so that a client that requested the removal through this
            # member has received its response.
            if change.kind == "remove" and change.member == self._state.cluster.local:
                self.schedule_stop_after_removal()

    def on_apply_blocked(self, error: CorruptRecordError) -> None:
        """Handle an entry that cannot be applied until some records are repaired."""
        self._repair.on_apply_blocked(error)

    def on_record_repaired(self, revision: int, source: str) -> None:
        """Handle a record that was replaced with a copy from the member named ``source``."""
        self._sidecar.reporter.on_record_repaired(revision, source)

    def on_slow_request(self, slow: SlowRequest, steps: Sequence[tuple[str, float]]) -> None:
        """Handle a call that was logged as slow."""
        self._sidecar.reporter.calls.record_slow_request(slow, steps)

    # Other members

    def on_peer_connected(self, member: MemberID, urls: Sequence[str]) -> None:
        """Handle a request from a member with this cluster's ID, and the URLs that it announces."""
        self._repair.on_peer_connected(member, urls)

    def on_snapshot_failed(self) -> None:
        """Handle a snapshot that was not delivered. The receiver may have found it damaged."""
        self._repair.scrubber.requested.set()

    # The backend

    def _should_pause_apply(self) -> bool:
        """Whether so much data in memory is waiting for the disk that no more entries may be
        applied."""
        state = self._state
        return (
            state.backend.uncommitted_bytes > MAX_UNCOMMITTED_BYTES
            or state.store.index.unflushed_changes > MAX_UNFLUSHED_CHANGES
        )

    def maybe_resume_apply(self) -> None:
        """Check whether entries can be applied again, because less data is waiting for the
        disk."""
        raft = self._consensus.raft
        if raft.applying.is_paused:
            raft.applying.is_paused = self._should_pause_apply()
            # Entries may have been held back until now.
            raft.wake()

    def on_corruption(self, error: BackendError) -> None:
        self._repair.report_corruption(error)

    def wait_for_repair(self, error: CorruptRecordError) -> Awaitable[None]:
        return self._state.record_repairer.wait_for_repair(error)

    def before_compaction(self, revision: int) -> Awaitable[None]:
        """Wait until the revisions before ``revision`` may be deleted."""
        return self._sidecar.wait_for_backups_before_compaction(revision)

    def record_backend_latency(self, operation: str, seconds: float) -> None:
        """Record the duration of a backend operation. `ApplyMetricsRecorder.record_backend_latency`
        lists the operations."""
        self._maintenance.metrics.record_backend_latency(operation, seconds)
        self._maintenance.slow_steps.record_step(f"{operation} of the database", seconds)

    def before_commit(self) -> None:
        """Add the index of the last applied entry (etcd's consistent index) to the transaction that
        the backend is about to commit. It is stored together with the results, so a restart knows
        exactly where to continue in the log."""
        if self._peers.installer.is_installing:
            # A snapshot is being installed. The backend may already contain its data, while the
            # applier still has the index of the old state.
            return
        backend, applier = self._state.backend, self._consensus.applier
        self._commit_point = (applier.index, applier.term, applier.conf_state)
        self._prior_commits = backend.commit_count
        if applier.index:
            write_consistent_index(backend, applier.index, applier.term)
            self._repair.checkpoints.save_checksum()
            self._consensus.lineage.save()
        if applier.conf_changed:
            write_conf_state(backend, applier.conf_state)
            applier.conf_changed = False

    def after_commit(self) -> None:
        """Handle a completed commit. After a restart, the log entries that it covers are no longer
        needed."""
        backend = self._state.backend
        self._state.quota.refresh_size()
        self.maybe_resume_apply()
        if self._peers.installer.is_installing:
            return
        self._maintenance.index_flush.flush_if_due()
        # If the next commit has already begun, `_commit_point` belongs to that one, which is not on
        # disk yet. It will be reported when it completes.
        if backend.commit_count > self._prior_commits:
            index, term, conf_state = self._commit_point
            self._maintenance.snapshots.on_backend_commit(index, term, conf_state)

    # A database from the leader

    def on_snapshot_received(self, snapshot: Snapshot) -> None:
        """Handle a snapshot that the leader has sent, whose record is about to be written to the
        log."""
        self._maintenance.snapshots.advance_snapshot_index(snapshot.metadata.index)

    def save_snapshot(self, snapshot: Snapshot) -> None:
        """Write the ``.snap`` file. Called in the log's thread."""
        # This must be on disk first, because the snapshot replaces entries of the log.
        self.health.manifest.mark_copied_from_peer()
        self._maintenance.snapshots.save_snap_file(snapshot)

    def install_snapshot(self, snapshot: Snapshot) -> None:
        """Start replacing this member's database, now that the record of the leader's snapshot is
        in the log."""
        self._peers.installer.install(snapshot)

    def restore_from_snapshot(self, snapshot: Snapshot) -> None:
        """Reload the in-memory state of every component, because the backend now contains the
        database that the leader has sent.

        Raises:
            BadDataDirectoryError: the database is older than the snapshot's index.
        """
        state = self._state
        meta = snapshot.metadata
        index, term = read_consistent_index(state.backend)
        if index < meta.index:
            raise BadDataDirectoryError(
                f"the database of the snapshot at entry {meta.index} ends at entry {index}"
            )
        # Leases before keys: the store attaches each key to its lease as it reads it.
        state.lessor.restore(value for _, value in state.backend.range("lease", b"", None))
        state.store.restore()
        state.alarms.restore()
        state.auth.restore()
        # A skipped entry may have changed a password or deleted a user, which invalidates their
        # tokens.
        state.token_config.tokens.invalidate()
        # The database may be newer than the snapshot's index, because the leader sends its latest
        # state.
        self._consensus.applier.resume_from_snapshot(index, term, meta.conf_state)
        state.cluster.restore()
        # A leader that runs etcd 3.5 may still list a promoted learner as a learner.
        sync_learners_with_raft(state.cluster, meta.conf_state)
        logged = {*meta.conf_state.voters, *meta.conf_state.learners}
        drop_stale_members(state.cluster, logged, read_conf_state(state.backend))
        state.quota.refresh_size()
        # Subscribers read the state, so it must be complete by now.
        self.feed.reload_subscribers()
        self._maintenance.publisher.on_snapshot_restored()
