"""Drives the Raft state machine of one member.

This is the path of a write: `Proposer` wakes this driver, which passes the collected proposals to
the state machine. Their entries are sent to the other members and written to this member's log at
the same time. Once a majority has them on disk, they are committed and applied, and the clients
receive their responses. While the log is being synced, the next batch is collected, and its write
starts before the previous batch is applied.

Messages from other members are also collected. All messages in one event loop iteration are
passed to the state machine before its results are processed, so that one response covers them all.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from functools import partial
from math import inf
from time import perf_counter
from typing import Final, Protocol

from kvorum.common import failpoint
from kvorum.common.log import get_logger
from kvorum.common.types import Index, MemberID, Term
from kvorum.member.backend import CorruptRecordError
from kvorum.member.peer.transport_interface import Transport
from kvorum.member.raft.core import Raft
from kvorum.member.raft.entry_size import payload_size
from kvorum.member.raft.progress import Progress, ProgressState
from kvorum.member.raft.rawnode import PendingStorageWrite, RawNode
from kvorum.member.raft.storage import MemoryStorage
from kvorum.member.raft.types import (
    NONE,
    ConfChange,
    ConfState,
    Entry,
    EntryType,
    HardState,
    Message,
    MsgType,
    Snapshot,
    StateType,
)
from kvorum.member.server.consensus.applied_feed import AppliedBatch
from kvorum.member.server.consensus.inbox import RaftInbox
from kvorum.member.server.consensus.linearizable_reads import LinearizableReadQueue
from kvorum.member.server.consensus.outbox import RaftOutbox
from kvorum.member.server.consensus.proposer import Caller, Proposal, Proposer
from kvorum.member.server.disk.wal_writer import WALWriter
from kvorum.member.wal.encoder import WriteBatch
from kvorum.member.wal.log import WAL, WriteSyncDurations
from kvorum.member.wal.snapshot_record import SnapshotRecord

MAX_UNAPPLIED_BYTES: Final = 256 * 1024 * 1024
"""Size of the log that may be held in memory while nothing can be applied, in bytes. Above this,
requests from clients and entries from the leader are refused."""
APPLY_TIME_SLICE_SECONDS: Final = 0.005
"""Time limit for applying entries in one event loop iteration, in seconds."""
BATCH_ALIGNMENT: Final = 1024
"""A batch of applied entries ends at each index that is a multiple of this, so that busy members
pass through the same states, and can compare them."""
STALL_ELECTION_TIMEOUTS: Final = 2
"""If a write of the log takes more election timeouts than this, its disk is considered hung. The
time is counted in ticks, not by the clock: after the whole process was suspended, the clock has
advanced, but this member has not yet been notified of the writes that finished meanwhile."""
SLOW_WRITE_TICKS: Final = 2
"""A write of the log that spans this many ticks has taken at least one whole tick. Linearizable
reads then wait for it, as they always do in etcd. Otherwise, a client whose write has timed out
would read the old revision again, and queue one conflicting transaction after another."""
# Messages that are dropped while this member cannot apply the entries it already has.
_TYPES_WITH_ENTRIES: Final = (MsgType.APP, MsgType.PROP)
# Messages showing that a client is waiting at their sender.
_FORWARDED_TYPES: Final = (MsgType.PROP, MsgType.READ_INDEX)
_MAX_INLINE_ENTRIES: Final = 2
"""Kvorum's client releases a lock together with the grant of its next lease."""
_SAVE_FAILPOINTS: Final = ("raftBeforeSave", "raftAfterSave")
_APPLY_FAILPOINTS: Final = ("beforeApplyOneEntryNormal", "beforeApplyOneConfChange")

lg = get_logger(__name__)


class RaftObserver(Protocol):
    """Receives consensus events from `RaftNode`. In a member, this is `EventDispatcher`."""

    def on_leader_changed(self, leader: MemberID, *, is_leader: bool, term: Term) -> None: ...
    def on_applied(self, batch: AppliedBatch) -> None: ...
    def on_apply_blocked(self, error: CorruptRecordError) -> None:
        """Repair the records that the next entry needs, then call `RaftNode.resume_applying`."""

    def on_wal_write(self, times: WriteSyncDurations, size: int) -> None: ...
    def on_send_messages(self, messages: Sequence[Message]) -> None: ...
    def on_snapshot_received(self, snapshot: Snapshot) -> None:
        """Handle a snapshot from the leader, whose record is about to enter the log."""

    def save_snapshot(self, snapshot: Snapshot) -> None:
        """Write the ``.snap`` file. Called in the log's thread."""

    def install_snapshot(self, snapshot: Snapshot) -> None:
        """Replace the state with that of the snapshot, whose record is now in the log. Then call
        `RaftNode.on_snapshot_installed`."""

    def on_fatal_error(self, error: BaseException) -> None: ...


ApplyConfChange = Callable[[ConfChange], ConfState]


class LogApplier(Protocol):
    """Applies committed entries: see `Applier`. ``index`` is that of the last applied one."""

    @property
    def index(self) -> Index: ...
    @property
    def conf_state(self) -> ConfState: ...
    @property
    def has_open_entry(self) -> bool:
        """Whether the entry after ``index`` is partly applied."""

    def validate_entry(self, entry: Entry) -> Proposal | None:
        """See `message_filter.EntryValidator`."""

    def apply(
        self, entries: Sequence[Entry], apply_to_raft: ApplyConfChange, deadline: float
    ) -> AppliedBatch:
        """Apply a batch, or the part of it that is done by ``deadline``."""

    def skip_applied_entry(self, entry: Entry, apply_to_raft: ApplyConfChange) -> None:
        """Skip an entry whose result was already in the leader's database."""


class RaftNode:
    """Drives one member's Raft state machine. All methods run on the event loop.

    Messages arrive through `receive`. ``on_message`` only observes them, for `AckTracker`.
    """

    def __init__(
        self,
        *,
        node: RawNode,
        storage: MemoryStorage,
        wal: WAL,
        writer: WALWriter,
        applier: LogApplier,
        proposer: Proposer,
        reads: LinearizableReadQueue,
        observer: RaftObserver,
        on_message: Callable[[Message], None],
        transport: Transport,
        loop: asyncio.AbstractEventLoop,
        apply_seconds: float = APPLY_TIME_SLICE_SECONDS,
    ) -> None:
        self.id = node.raft.id
        self.leader = NONE
        self.is_leader = False
        self.term = Term(0)
        self.quorum_confirmed_at = -inf
        """A loop time at which a quorum still followed this member, so no successor was elected."""
        self._quorum_checks: dict[bytes, float] = {}  # the start times, by ReadIndex context
        self.committed = Index(0)
        self.is_wal_stalled = False
        """Whether a write of the log has taken more than `STALL_ELECTION_TIMEOUTS`."""
        # Set while the next entry waits for records.
        self.blocked_by: CorruptRecordError | None = None
        # Set while that takes so long that another member should lead.
        self.is_apply_stalled = False
        self.apply_paused = False
        """Set while the backend holds too much data in memory that is not on disk. No entries are
        applied until a commit has freed memory, so clients have to wait."""
        self.transport = transport
        self.wake_listeners: list[Callable[[], None]] = []
        """Called when `wake` schedules processing. Each listener is a `GrpcServer.schedule_flush`,
        whose callback then runs right after the processing, and sends the responses."""
        self._node = node
        self._storage = storage
        self._wal = wal
        self._writer = writer
        self._applier = applier
        self._observer = observer
        self._loop = loop
        self._proposer = proposer
        self._reads = reads
        self._is_scheduled = False
        self._writes_in_flight = 0
        self._wal_wait_ticks = 0  # since a write of the log finished, or the first one started
        self._role = StateType.FOLLOWER
        # These writes are complete once the newest batch for the log is.
        self._last_writes: list[PendingStorageWrite] = []
        # Several batches may be synced together, but are reported one by one. Their messages and
        # their size in bytes are collected until the last one.
        self._released_messages: list[Message] = []
        self._logged_bytes = 0
        # A hard state that must still be written.
        self._unwritten_hard_state: HardState | None = None
        self._stopped = False
        # These were created before this driver, and need to know whom to wake.
        proposer.wake = reads.wake = self.wake
        reads.request_read_index = node.read_index
        reads.is_state_current = self._is_state_current
        self.inbox = RaftInbox(
            node,
            proposer,
            wake=self.wake,
            on_message=on_message,
            is_connected=self._is_connected,
            validate_entry=applier.validate_entry,
        )
        self._outbox = RaftOutbox(self._send_to_transport, loop)
        self._installing_index: Index | None = None
        self._apply_seconds = apply_seconds
        self._apply_deadline = inf
        """The time (perf_counter) when applying must pause in this event loop iteration, so that
        clients are served. There is no limit at startup, when there are no clients yet."""
        self._batch: list[Entry] = []  # committed entries that Raft has handed over
        self._unapplied_bytes = 0  # bytes written to the log while `_batch` has been waiting
        self._consensus_delay = failpoint.FailpointDelay()
        self._apply_delay = failpoint.FailpointDelay()

    # Public interface

    def start(self) -> None:
        """Apply the committed entries that the backend lacks. If this member is the only voter, it
        then campaigns immediately, because no other member could lead."""
        # Applies the committed entries before any message from another member is handled.
        self._process_ready()
        if self._applier.conf_state.voters == (self.id,):
            self._node.campaign()
            self._process_ready()

    def wake(self) -> None:
        """Schedule `_on_wakeup` on the event loop, unless it is already scheduled."""
        if not self._is_scheduled:
            self._is_scheduled = True
            self._loop.call_soon(self._on_wakeup)
            for listener in self.wake_listeners:
                listener()

    def tick(self) -> None:
        """Advance Raft's clock by one tick."""
        if self._writes_in_flight:
            self._wal_wait_ticks += 1
            stall_ticks = STALL_ELECTION_TIMEOUTS * self._node.raft.config.election_tick
            self.is_wal_stalled = self._wal_wait_ticks > stall_ticks
        if self.is_leader and not self._stopped and self._node.raft.has_committed_in_term():
            self._start_quorum_check()
        self.advance_ticks(1)
        if self.is_leader:
            self._pause_silent_followers()

    def _start_quorum_check(self) -> None:
        """Request a read index in order to advance ``quorum_confirmed_at``. This needs no extra
        messages, because the outbox merges its heartbeat with the regular one."""
        checks = self._quorum_checks
        if len(checks) >= self._node.raft.config.election_tick:
            del checks[next(iter(checks))]  # too old to be of use
        context = self._proposer.ids.next().to_bytes(8, "big")
        checks[context] = self._loop.time()
        self._node.read_index(context)

    def _pause_silent_followers(self) -> None:
        """Stop streaming entries to followers that have not responded for an election timeout.

        The transport takes much longer to notice a connection that silently loses data. Until
        then, appends would pile up in it. The follower's next response resumes replication.
        """
        raft = self._node.raft
        for member, progress in raft.tracker.progress.items():
            is_silent = self.inbox.ticks_since_contact(member) > raft.config.election_tick
            if is_silent and member != self.id and progress.state is ProgressState.REPLICATE:
                self.report_unreachable(member)

    @property
    def wal_wait_ticks(self) -> int:
        """The number of ticks since the log's disk last completed a write, or 0 if it is idle."""
        return self._wal_wait_ticks if self._writes_in_flight else 0

    def advance_ticks(self, ticks: int) -> None:
        """Advance several ticks at once. A starting member does this to shorten its first election
        timeout (`leadership.election_tick_advance`)."""
        if self._stopped:
            return
        for _ in range(ticks):
            self._node.tick()
            self._retry_pre_vote()
        self.inbox.tick()
        self._step_and_process_ready()

    def _retry_pre_vote(self) -> None:
        """Repeat a failed pre-vote after one tick.

        Followers ignore a pre-vote (thesis, section 9.6) until they have not heard from the leader
        for an election timeout. Two followers that received the last heartbeat together may differ
        by one tick in this, so the first of them often asks slightly too early. etcd then waits for
        another election timeout, which makes one in ten failovers half a second longer.
        """
        raft = self._node.raft
        if raft.state is StateType.PRE_CANDIDATE and raft.election_elapsed == 1:
            self._node.campaign()

    def propose_conf_change(self, change: ConfChange, caller: Caller) -> None:
        """Propose a membership change. The caller receives an empty reply once the change has been
        applied here, or the error with which it was refused."""
        self._proposer.propose_conf_change(change, caller)

    def transfer_leader(self, target: MemberID) -> None:
        """Ask another member to lead (thesis, section 3.10). There is no response: the caller has
        to watch ``leader``. If nothing has happened after an election timeout, this member
        continues as leader."""
        if not self._stopped:
            self._node.transfer_leader(target)
            self._step_and_process_ready()

    def forget_leader(self, member: MemberID) -> bool:
        """If ``member`` is the leader, start accepting other candidates. Return whether it was."""
        if self._stopped or member != self.leader:
            return False
        self._step_and_process_ready()  # its last messages would make it the leader again
        if member != self._node.raft.lead:
            return False
        self._node.forget_leader()
        self.wake()
        return True

    def campaign(self) -> None:
        """Campaign now, as if the election timeout had expired."""
        if not self._stopped and self._node.raft.can_campaign():
            self._node.campaign()
            self._step_and_process_ready()

    @property
    def is_transferring_leadership(self) -> bool:
        """Whether this member has asked another one to lead in the current term. That member may
        already be the leader before this one notices."""
        return self.inbox.last_transfer_term > self.term

    @property
    def is_transfer_campaign(self) -> bool:
        """Whether this member's last campaign was triggered by a leadership transfer."""
        return self._node.raft.is_transfer_campaign

    @property
    def core(self) -> Raft:
        """The state machine itself."""
        return self._node.raft

    @property
    def last_catch_up_index(self) -> Index:
        """The last entry that may have been committed long before it arrived."""
        return self.inbox.filter.last_catch_up_index

    def progress(self) -> dict[MemberID, Progress]:
        """See `RawNode.progress`."""
        return self._node.progress()

    def receive(self, message: Message) -> None:
        """Accept a message for the next event loop iteration. While too many entries wait to be
        applied, messages with more entries are dropped, as if the network had lost them."""
        if not self._proposer.apply_backlog_full or message.type not in _TYPES_WITH_ENTRIES:
            self.inbox.receive(message)
            if message.type in _FORWARDED_TYPES:
                # A client of that member is waiting: see `RaftOutbox`.
                self._outbox.record_forwarded_request(message.from_)

    def report_unreachable(self, member: MemberID) -> None:
        if not self._stopped:
            self._node.report_unreachable(member)
            self.wake()

    def report_snapshot(self, member: MemberID, ok: bool, index: Index) -> None:
        if not self._stopped:
            self._node.report_snapshot(member, ok, index)
            self.wake()

    def stop(self) -> None:
        """Stop accepting messages, and stop reporting events."""
        self._stopped = True
        self._outbox.stop()

    def _is_connected(self, member: MemberID) -> bool:
        return self.transport.active_since(member) is not None

    # Processing

    def _on_wakeup(self) -> None:
        self._is_scheduled = False
        if not self._stopped:
            self._step_and_process_ready()

    def _step_and_process_ready(self) -> None:
        """Pass everything that was collected to Raft, and carry out its instructions. This is
        always the last step of a callback of the event loop. An exception means that the state may
        be half changed, so the member must stop."""
        self._apply_deadline = perf_counter() + self._apply_seconds
        try:
            self.inbox.step_messages()
            self._reads.maybe_send_read_index()
            self.inbox.flush_proposals(writing=self._writes_in_flight > 0)
            self._process_ready()
        except Exception as error:
            self._observer.on_fatal_error(error)

    def _process_ready(self) -> None:
        """Send, write and apply until Raft has nothing more to do. Applying comes last, so that the
        disks of all members work in the meantime."""
        node = self._node
        raft = node.raft
        while True:
            if raft.lead != self.leader or raft.state is not self._role or raft.term != self.term:
                self._report_leader_change()
            self.committed = raft.log.committed
            if node.has_output():
                if failpoint.active and self._is_delayed_by_failpoint():
                    break
                if raft.read_states:
                    self._confirm_reads()
                self._send_messages_and_persist()
            elif not self._apply_committed_entries():
                break
        # This comes last, because the entries applied above may have made reads ready.
        if self._wal_wait_ticks < SLOW_WRITE_TICKS:
            self._reads.serve_ready_reads(self._applier.index)

    def _is_delayed_by_failpoint(self) -> bool:
        """Whether a failpoint delays the next step of consensus. Everything that needs no consensus
        is still served."""
        send_failpoint = "raftBeforeLeaderSend" if self.is_leader else "raftBeforeFollowerSend"
        return self._consensus_delay.should_wait(self.wake, "raftBeforeAdvance", send_failpoint)

    def _is_state_current(self) -> bool:
        """A sole voter's read index is its commit index, for which it has nobody to ask."""
        raft = self._node.raft
        return (
            raft.tracker.is_sole_voter(self.id)
            and raft.state is StateType.LEADER
            and raft.has_committed_in_term()
            and self._applier.index >= raft.log.committed
            and not (self._writes_in_flight or self._stopped or failpoint.active)
        )

    def _confirm_reads(self) -> None:
        for state in self._node.take_read_states():
            if state.context in self._quorum_checks:
                self.quorum_confirmed_at = self._quorum_checks.pop(state.context)
            else:
                self._reads.on_read_index_response(state.context, state.index)
        # The next read index can be requested, for the reads that arrived in the meantime.
        self._reads.maybe_send_read_index()

    def _report_leader_change(self) -> None:
        """Report a change of the leader, the term or this member's role."""
        raft, old_leader = self._node.raft, self.leader
        assert raft.term >= self.term, (raft.term, self.term)  # Raft paper, section 5.1
        self.leader, self._role, self.term = raft.lead, raft.state, raft.term
        self.is_leader = raft.state is StateType.LEADER
        self._observer.on_leader_changed(self.leader, is_leader=self.is_leader, term=self.term)
        if self.leader != NONE:
            # Proposals and reads may have waited for a leader.
            self.wake()
            if self.leader != old_leader:
                # The request may have been lost with the former leader. In etcd, such reads fail.
                self._reads.retry_read_index()

    def _send_messages_and_persist(self) -> None:
        """Send Raft's messages, then start its write, so that the disks of the other members work
        at the same time as this member's (thesis, section 10.2.1)."""
        messages, write = self._node.take_messages(), self._node.take_unstable()
        if self._wal_wait_ticks >= SLOW_WRITE_TICKS:
            # The followers' writes wait for the leader's log, so their reads do too.
            messages = self._outbox.hold_read_responses(messages)
        if messages:
            self._outbox.send(_defer_vote_requests_until_persisted(messages, write))
        if write is not None:
            self._persist(write)
        elif failpoint.active and self._needs_write_for_failpoint():
            self._start_wal_write([], self._encode_wal_batch([]))

    def _needs_write_for_failpoint(self) -> bool:
        """etcd evaluates the failpoints around a write in every iteration of its Raft loop, and
        tests use them to stop a leader that only sends heartbeats."""
        return not self._writes_in_flight and failpoint.any_enabled(*_SAVE_FAILPOINTS)

    def _send_to_transport(self, messages: list[Message]) -> None:
        self._observer.on_send_messages(messages)
        self.transport.send(messages)

    # Writing the WAL

    def _persist(self, write: PendingStorageWrite) -> None:
        """Write a hard state, entries or a snapshot, in the cheapest way that is safe."""
        if write.hard_state is not None:
            self._unwritten_hard_state = write.hard_state
        if write.snapshot is not None:
            self._write_snapshot(write, write.snapshot)
        elif write.must_sync or (failpoint.active and self._needs_write_for_failpoint()):
            batch = self._encode_wal_batch(write.entries)
            if self._batch or self._installing_index is not None:
                self._adjust_unapplied_bytes(payload_size(write.entries))
            # A client that waits for each response sends one put at a time. Having the kernel or a
            # thread do the sync would cost as much as the sync itself: 0.42 ms per put, not 0.35.
            is_lone_client = 0 < len(write.entries) <= _MAX_INLINE_ENTRIES
            if is_lone_client and self._writer.can_write_inline and self._is_only_member():
                self._mark_writes_persisted([write], batch.size, self._writer.write_inline(batch))
            else:
                self._start_wal_write([write], batch)
        elif self._writes_in_flight:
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
        self._writes_in_flight += 1
        self._last_writes = writes
        self._writer.write(batch, partial(self._on_wal_write_done, writes, batch.size))

    def _write_snapshot(self, write: PendingStorageWrite, snapshot: Snapshot) -> None:
        """Write a snapshot from the leader: first the ``.snap`` file, then the log record that
        refers to it, then the hard state that relies on both. If the member stops in between, the
        next start finds either the old state or the new one, complete."""
        # Raft already uses the snapshot's configuration, so older changes must not be applied now.
        assert not self._batch or self._batch[-1].index < snapshot.metadata.index, self._batch[-1]
        self.finish_open_entry()
        self._batch = []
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

        self._writes_in_flight += 1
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
        return state.voters == (self.id,) and not state.learners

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
        assert self._writes_in_flight > 0, self._writes_in_flight
        self._writes_in_flight -= 1
        self._wal_wait_ticks = 0
        self.is_wal_stalled = False
        try:
            self._mark_writes_persisted(writes, size, result)
            self._outbox.release_read_responses()
        except Exception as error:  # as in `_step_and_process_ready`
            self._observer.on_fatal_error(error)
            return
        # None means that this batch was written together with later ones, and the completion of the
        # last one is still to be reported.
        if result is not None:
            self._step_and_process_ready()

    def _mark_writes_persisted(
        self, writes: list[PendingStorageWrite], size: int, times: WriteSyncDurations | None
    ) -> None:
        """Notify Raft that writes are on disk, and send the messages that waited for them. If
        several batches were synced together, ``times`` is None for all but the last one."""
        for write in writes:
            # Before the entries, because they follow the snapshot in the log.
            if write.snapshot is not None:
                self._begin_snapshot_install(write.snapshot)
            self._storage.append(write.entries)
            self._released_messages += self._node.on_persisted(write)
        self._logged_bytes += size
        if times is not None:
            released, self._released_messages = self._released_messages, []
            if released:
                self._outbox.send(released)
            self._observer.on_wal_write(times, self._logged_bytes)
            self._logged_bytes = 0

    # Applying

    def _apply_committed_entries(self) -> bool:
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
        if (self.apply_paused and not applier.has_open_entry) or self.blocked_by is not None:
            return False
        if perf_counter() >= self._apply_deadline:
            self.wake()  # clients are served before the rest is applied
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

    def resume_applying(self) -> None:
        """Retry the entry that was waiting for corrupt records to be repaired."""
        self.blocked_by = None
        if not self._stopped:
            self._step_and_process_ready()

    def _is_apply_delayed_by_failpoint(self, entry: Entry) -> bool:
        """Whether a failpoint delays applying this entry. Consensus continues meanwhile."""
        is_normal = entry.type is EntryType.NORMAL
        return self._apply_delay.should_wait(
            self.wake, "beforeApplyOneEntryNormal" if is_normal else "beforeApplyOneConfChange"
        )

    def _adjust_unapplied_bytes(self, delta: int) -> None:
        """Count the bytes of entries that are in the log but cannot be applied yet. Entries logged
        before counting started are not included, so the sum could fall below 0."""
        self._unapplied_bytes = max(0, self._unapplied_bytes + delta)
        self._proposer.apply_backlog_full = self._unapplied_bytes > MAX_UNAPPLIED_BYTES

    def _begin_snapshot_install(self, snapshot: Snapshot) -> None:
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
            # `_apply_committed_entries`).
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
        self._step_and_process_ready()


def _defer_vote_requests_until_persisted(
    messages: list[Message], write: PendingStorageWrite | None
) -> list[Message]:
    """Make the vote requests among ``messages`` wait for ``write``, and return the other messages.

    Raft would allow a candidate to request votes before its own vote is on disk. But if it then
    lost power, it could campaign in the same term again after it had already been elected, and put
    different entries at the same positions of the log.
    """
    others: list[Message] = []
    for message in messages:
        if message.type is MsgType.VOTE:
            assert write is not None, "a candidate has a new term and a vote to write"
            write.deferred_messages.append(message)
        else:
            others.append(message)
    return others
