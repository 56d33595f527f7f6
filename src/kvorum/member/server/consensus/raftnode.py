"""Drives the Raft state machine of one member.

This is the path of a write: `Proposer` wakes this driver, which passes the collected proposals to
the state machine. Their entries are sent to the other members and written to this member's log at
the same time. Once a majority has them on disk, they are committed and applied, and the clients
receive their responses. While the log is being synced, the next batch is collected, and its write
starts before the previous batch is applied.

Messages from other members are also collected. All messages of one turn of the event loop are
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
from kvorum.member.backend import CorruptRecord
from kvorum.member.peer.interface import Transport
from kvorum.member.raft.core import Raft
from kvorum.member.raft.progress import Progress
from kvorum.member.raft.rawnode import RawNode, Write
from kvorum.member.raft.sizes import payload_size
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
from kvorum.member.server.consensus.applied import Applied
from kvorum.member.server.consensus.intake import Intake
from kvorum.member.server.consensus.outbox import Outbox
from kvorum.member.server.consensus.proposer import Caller, Proposal, Proposer
from kvorum.member.server.consensus.reads import LinearizableReads
from kvorum.member.server.disk.logwriter import LogWriter
from kvorum.member.wal.encoder import WriteBatch
from kvorum.member.wal.log import WAL, DiskTimes
from kvorum.member.wal.snapshot import SnapshotRecord

MAX_UNAPPLIED: Final = 256 * 1024 * 1024
"""Size of the log that may be held in memory while nothing can be applied, in bytes. Above this,
requests from clients and entries from the leader are refused."""
APPLY_SECONDS: Final = 0.005
"""Seconds for applying entries in one turn of the event loop."""
BATCH_ALIGNMENT: Final = 1024
"""A batch of applied entries ends at each index that is a multiple of this, so that busy members
pass through the same states, and can compare them."""
HANG_TIMEOUTS: Final = 2
"""If a write of the log takes more election timeouts than this, its disk is considered hung. The
time is counted in ticks, not by the clock: after the whole process was suspended, the clock has
advanced, but this member has not yet been notified of the writes that finished meanwhile."""
# Messages that are dropped while this member cannot apply the entries it already has.
_WITH_ENTRIES: Final = (MsgType.APP, MsgType.PROP)
# Messages showing that a client is waiting at their sender.
_FORWARDED: Final = (MsgType.PROP, MsgType.READ_INDEX)

lg = get_logger(__name__)


class RaftObserver(Protocol):
    """Is notified of events in consensus."""

    def leader_changed(self, leader: MemberID, *, is_leader: bool, term: Term) -> None: ...
    def applied(self, batch: Applied) -> None: ...
    def apply_blocked(self, error: CorruptRecord) -> None:
        """Repair the records that the next entry needs, then call `RaftNode.resume_applying`."""

    def logged(self, times: DiskTimes, size: int) -> None: ...
    def sending(self, messages: Sequence[Message]) -> None: ...
    def receiving_snapshot(self, snapshot: Snapshot) -> None:
        """Handle a snapshot from the leader, whose record is about to enter the log."""

    def save_snapshot(self, snapshot: Snapshot) -> None:
        """Write the ``.snap`` file. Called in the log's thread."""

    def install_snapshot(self, snapshot: Snapshot) -> None:
        """Replace the state with that of the snapshot, whose record is now in the log. Then call
        `RaftNode.installed`."""

    def failed(self, error: BaseException) -> None: ...


ChangeConf = Callable[[ConfChange], ConfState]


class LogApplier(Protocol):
    """Applies committed entries. ``index`` is that of the last applied one."""

    @property
    def index(self) -> Index: ...
    @property
    def conf_state(self) -> ConfState: ...
    def examine(self, entry: Entry) -> Proposal | None:
        """See `message_filter.Examine`."""

    def apply(self, entries: Sequence[Entry], change_conf: ChangeConf, until: float) -> Applied:
        """Apply a batch, or the part of it that is done by ``until``."""

    def pass_over(self, entry: Entry, change_conf: ChangeConf) -> None:
        """Skip an entry whose result was already in the leader's database."""


class RaftNode:
    """Drives one member's Raft state machine. All methods run on the event loop."""

    def __init__(
        self,
        *,
        node: RawNode,
        storage: MemoryStorage,
        wal: WAL,
        writer: LogWriter,
        applier: LogApplier,
        proposer: Proposer,
        reads: LinearizableReads,
        observer: RaftObserver,
        transport: Transport,
        loop: asyncio.AbstractEventLoop,
        apply_seconds: float = APPLY_SECONDS,
    ) -> None:
        self.id = node.raft.id
        self.leader = NONE
        self.is_leader = False
        self.term = Term(0)
        self._handing_over: Term | None = None  # the last term in which a transfer was started
        self.committed = Index(0)
        self.log_hangs = False
        """Whether a write of the log has taken more than `HANG_TIMEOUTS`. During that time, writes
        cannot complete, and linearizable reads are held back as well."""
        self.blocked_by: CorruptRecord | None = None  # set while the next entry waits for records
        self.apply_hangs = False  # set while that takes so long that another member should lead
        self.batch_end = Index(0)  # one more index at which a batch must end
        self.crowded = False
        """Set while the backend holds too much data in memory that is not on disk. No entries are
        applied until a commit has freed memory, so clients have to wait."""
        self.transport = transport
        self.followed_by: list[Callable[[], None]] = []
        """Called when a turn is scheduled. A listener then schedules itself after it, so that the
        responses of a turn are sent without waiting for another turn of the event loop."""
        self._node = node
        self._storage = storage
        self._wal = wal
        self._writer = writer
        self._applier = applier
        self._observer = observer
        self._loop = loop
        self._proposer = proposer
        self._reads = reads
        self._woken = False
        self._writing = 0
        self._silent_ticks = 0  # since a write of the log finished, or the first one started
        self._role = StateType.FOLLOWER
        self._last_writes: list[Write] = []  # complete with the newest batch for the log
        # Several batches may be synced together, but are reported one by one. Their messages and
        # their size in bytes are collected until the last one.
        self._released: list[Message] = []
        self._logged_bytes = 0
        self._unlogged: HardState | None = None  # a hard state that must still be written
        self._stopped = False
        # These were created before this driver, and need to know whom to wake.
        proposer.wake = reads.wake = self.wake
        reads.ask = node.read_index
        self.intake = Intake(
            node, proposer, wake=self.wake, reaches=self._reaches, examine=applier.examine
        )
        self._outbox = Outbox(self._deliver, loop)
        self._installing: Index | None = None
        self._apply_seconds = apply_seconds
        self._apply_end = inf
        """The time (perf_counter) when applying must pause in this turn, so that clients are
        served. There is no limit at the start, when there are no clients yet."""
        self._batch: list[Entry] = []  # committed entries that Raft has handed over
        self._unapplied = 0  # bytes written to the log while `_batch` has been waiting
        self._rest = failpoint.Rest(self.wake)
        self._rest_applying = failpoint.Rest(self.wake)

    # Calls from outside

    def start(self) -> None:
        """Apply the committed entries that the backend lacks. If this member is the only voter, it
        then campaigns immediately, because no other member could lead."""
        # Applies the committed entries before any message from another member is handled.
        self._process()
        if self._applier.conf_state.voters == (self.id,):
            self._node.campaign()
            self._process()

    def wake(self) -> None:
        """Schedule `_turn` for the end of this turn of the event loop, at most once."""
        if not self._woken:
            self._woken = True
            self._loop.call_soon(self._turn)
            for follow in self.followed_by:
                follow()

    def tick(self) -> None:
        """Advance Raft's clock by one tick."""
        if self._writing:
            self._silent_ticks += 1
            patience = HANG_TIMEOUTS * self._node.raft.config.election_tick
            self.log_hangs = self._silent_ticks > patience
        self.advance_ticks(1)

    @property
    def log_waits(self) -> int:
        """The number of ticks since the log's disk last completed a write, or 0 if it is idle."""
        return self._silent_ticks if self._writing else 0

    def advance_ticks(self, ticks: int) -> None:
        """Advance several ticks at once. A starting member does this to shorten its first election
        timeout (`cluster.firstticks`)."""
        if self._stopped:
            return
        for _ in range(ticks):
            self._node.tick()
            self._ask_for_support_again()
        self.intake.tick()
        self._advance()

    def _ask_for_support_again(self) -> None:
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
            self._handing_over = self.term
            self._node.transfer_leader(target)
            self._advance()

    @property
    def handing_over(self) -> bool:
        """Whether this member has asked another one to lead in the current term. That member may
        start an election immediately, without waiting for a timeout, so it may already be the
        leader before this member notices."""
        return self._handing_over == self.term

    @property
    def was_asked_to_lead(self) -> bool:
        """Whether this member's last campaign was due to a leader that handed over to it."""
        return self._node.raft.was_asked_to_lead

    @property
    def core(self) -> Raft:
        """The state machine itself."""
        return self._node.raft

    @property
    def late(self) -> Index:
        """The last entry that may have been committed long before it arrived."""
        return self.intake.filter.late

    def progress(self) -> dict[MemberID, Progress]:
        """See `RawNode.progress`."""
        return self._node.progress()

    def receive(self, message: Message) -> None:
        """Accept a message for the next turn of the event loop. While too many entries wait to be
        applied, messages with more entries are dropped, as if the network had lost them."""
        if not self._proposer.full or message.type not in _WITH_ENTRIES:
            self.intake.receive(message)
            if message.type in _FORWARDED:
                # A client of that member is waiting: see `Outbox`.
                self._outbox.asked(message.from_)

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

    def _reaches(self, member: MemberID) -> bool:
        return self.transport.active_since(member) is not None

    # One turn

    def _turn(self) -> None:
        self._woken = False
        if not self._stopped:
            self._advance()

    def _advance(self) -> None:
        """Pass everything that was collected to Raft, and carry out its instructions. This is
        always the last step of a callback of the event loop. An exception means that the state may
        be half changed, so the member must stop."""
        self._apply_end = perf_counter() + self._apply_seconds
        try:
            self.intake.step_messages()
            self._reads.send()
            self.intake.propose(writing=self._writing > 0)
            self._process()
        except Exception as error:
            self._observer.failed(error)

    def _process(self) -> None:
        """Send, write and apply until Raft has nothing more to do. Applying comes last, so that the
        disks of all members work in the meantime."""
        node = self._node
        raft = node.raft
        while True:
            if raft.lead != self.leader or raft.state is not self._role or raft.term != self.term:
                self._note_leader()
            self.committed = raft.log.committed
            if node.has_output():
                if failpoint.active and self._must_rest():
                    break
                if raft.read_states:
                    self._confirm_reads()
                self._send_and_write()
            elif not self._apply():
                break
        # This comes last, because the entries applied above may have made reads ready.
        if not self.log_hangs:
            self._reads.release(self._applier.index)

    def _must_rest(self) -> bool:
        """Whether a failpoint delays the next step of consensus. Everything that needs no consensus
        is still served."""
        sending = "raftBeforeLeaderSend" if self.is_leader else "raftBeforeFollowerSend"
        return self._rest.holds("raftBeforeAdvance", sending)

    def _confirm_reads(self) -> None:
        for state in self._node.take_reads():
            self._reads.confirm(state.context, state.index)
        # The next read index can be requested, for the reads that arrived in the meantime.
        self._reads.send()

    def _note_leader(self) -> None:
        """Report a change of the leader, the term or this member's role."""
        raft, before = self._node.raft, self.leader
        assert raft.term >= self.term, (raft.term, self.term)  # Raft paper, section 5.1
        self.leader, self._role, self.term = raft.lead, raft.state, raft.term
        self.is_leader = raft.state is StateType.LEADER
        self._observer.leader_changed(self.leader, is_leader=self.is_leader, term=self.term)
        if self.leader != NONE:
            # Proposals and reads may have waited for a leader.
            self.wake()
            if self.leader != before:
                # The request may have been lost with the former leader. In etcd, such reads fail.
                self._reads.ask_again()

    def _send_and_write(self) -> None:
        """Send Raft's messages, then start its write, so that the disks of the other members work
        at the same time as this member's (thesis, section 10.2.1)."""
        messages, write = self._node.take_messages(), self._node.take_unstable()
        if messages:
            self._outbox.send(_hold_vote_requests(messages, write))
        if write is not None:
            self._write(write)
        elif failpoint.active and not self._writing:
            # etcd passes the failpoints around a write in every turn of consensus, and tests use
            # them to stop a leader that only sends heartbeats.
            self._start_write([], self._encode([]))

    def _deliver(self, messages: list[Message]) -> None:
        self._observer.sending(messages)
        self.transport.send(messages)

    # The log

    def _write(self, write: Write) -> None:
        """Write a hard state, entries or a snapshot, in the cheapest way that is safe."""
        if write.hard_state is not None:
            self._unlogged = write.hard_state
        if write.snapshot is not None:
            self._write_snapshot(write, write.snapshot)
        elif write.must_sync or (failpoint.active and not self._writing):
            batch = self._encode(write.entries)
            if self._batch or self._installing is not None:
                self._count_unapplied(payload_size(write.entries))
            # A client that waits for each response sends one put at a time. Having the kernel or a
            # thread do the sync would cost as much as the sync itself: 0.42 ms per put, not 0.35.
            if len(write.entries) == 1 and self._writer.quick and self._is_alone():
                self._finish_writes([write], batch.size, self._writer.write_here(batch))
            else:
                self._start_write([write], batch)
        elif self._writing:
            # At most the commit index has changed. It is only a hint, because the backend knows
            # what was applied, so it waits for the next batch. But the messages of this write must
            # not overtake the batches in progress.
            self._last_writes.append(write)
        elif released := self._node.persisted(write):
            self._outbox.send(released)

    def _encode(self, entries: Sequence[Entry]) -> WriteBatch:
        state, self._unlogged = self._unlogged, None
        return self._wal.encode(state, entries)

    def _start_write(self, writes: list[Write], batch: WriteBatch) -> None:
        self._writing += 1
        self._last_writes = writes
        self._writer.write(batch, partial(self._logged, writes, batch.size))

    def _write_snapshot(self, write: Write, snapshot: Snapshot) -> None:
        """Write a snapshot from the leader: first the ``.snap`` file, then the log record that
        refers to it, then the hard state that relies on both. If the member stops in between, the
        next start finds either the old state or the new one, complete."""
        # Raft already uses the snapshot's configuration, so older changes must not be applied now.
        assert not self._batch or self._batch[-1].index < snapshot.metadata.index, self._batch[-1]
        self._batch = []
        self._observer.receiving_snapshot(snapshot)
        record = self._wal.encode_snapshot(SnapshotRecord.of(snapshot.metadata))
        batch = self._encode(write.entries)

        def save() -> DiskTimes:
            failpoint.hit("raftBeforeSaveSnap")
            self._observer.save_snapshot(snapshot)
            failpoint.hit("raftAfterSaveSnap")
            return self._writer.save((record, batch))

        self._writing += 1
        self._last_writes = [write]
        self._writer.submit(save, partial(self._logged, self._last_writes, batch.size))

    def _is_alone(self) -> bool:
        """Whether no other member depends on this one's heartbeats.

        If so, the event loop may block during a short sync. This is only done while syncs are fast.
        Requests that arrive meanwhile form a larger batch, which is written without blocking the
        loop.
        """
        state = self._applier.conf_state
        return state.voters == (self.id,) and not state.learners

    def log_state(self) -> None:
        """Write a commit index that is waiting for the next write, without a sync."""
        if self._unlogged is not None:
            self._start_write([], self._encode([]))

    def _logged(
        self, writes: list[Write], size: int, result: DiskTimes | BaseException | None
    ) -> None:
        """Handle the completion or failure of a batch of ``size`` bytes. `LogWriter.write` explains
        ``result``."""
        if isinstance(result, BaseException):
            self._observer.failed(result)
            return
        if self._stopped:
            return
        assert self._writing > 0, self._writing
        self._writing -= 1
        self._silent_ticks = 0
        self.log_hangs = False
        try:
            self._finish_writes(writes, size, result)
        except Exception as error:  # as in `_advance`
            self._observer.failed(error)
            return
        # None means that this batch was written together with later ones, and the completion of the
        # last one is still to be reported.
        if result is not None:
            self._advance()

    def _finish_writes(self, writes: list[Write], size: int, times: DiskTimes | None) -> None:
        """Notify Raft that writes are on disk, and send the messages that waited for them. If
        several batches were synced together, ``times`` is None for all but the last one."""
        for write in writes:
            # Before the entries, because they follow the snapshot in the log.
            if write.snapshot is not None:
                self._begin_install(write.snapshot)
            self._storage.append(write.entries)
            self._released += self._node.persisted(write)
        self._logged_bytes += size
        if times is not None:
            released, self._released = self._released, []
            if released:
                self._outbox.send(released)
            self._observer.logged(times, self._logged_bytes)
            self._logged_bytes = 0

    # Applying

    def _apply(self) -> bool:
        """Apply the next committed entries, if possible now. Return whether any were applied."""
        node, applier = self._node, self._applier
        batch = self._batch = self._batch or node.take_committed()
        if self._installing is not None or self._stopped:
            return False
        if not batch:
            if self._unapplied:
                self._count_unapplied(-self._unapplied)
            return False
        if self.crowded or self.blocked_by is not None:
            return False
        if perf_counter() >= self._apply_end:
            self.wake()  # clients are served before the rest is applied
            return False
        if failpoint.active:
            if self._must_rest_before(batch[0]):
                return False
            batch = batch[:1]
        # An etcd leader that is still replaying its log after a start sends a database that
        # contains more entries than the snapshot's index says. They must not be applied twice.
        known = applier.index - batch[0].index + 1
        assert known >= 0, (applier.index, batch[0].index)
        for entry in batch[:known]:
            applier.pass_over(entry, node.apply_conf_change)
        end = (applier.index // BATCH_ALIGNMENT + 1) * BATCH_ALIGNMENT
        if applier.index < self.batch_end < end:
            end = self.batch_end
        entries = batch[known : known + end - applier.index]
        effects = applier.apply(entries, node.apply_conf_change, self._apply_end)
        done = batch[: applier.index - batch[0].index + 1]
        self._batch = self._batch[len(done) :]
        if self._unapplied:
            self._count_unapplied(-payload_size(done))
        if done:
            node.applied(done[-1].index)
            self._observer.applied(effects)
        if effects.blocked_by is not None:
            self.blocked_by = effects.blocked_by
            self._observer.apply_blocked(effects.blocked_by)
        return True

    def resume_applying(self) -> None:
        """Try again to apply the entry that was waiting for damaged records."""
        self.blocked_by = None
        if not self._stopped:
            self._advance()

    def _must_rest_before(self, entry: Entry) -> bool:
        """Whether a failpoint delays applying this entry. Consensus continues meanwhile."""
        normal = entry.type is EntryType.NORMAL
        return self._rest_applying.holds(
            "beforeApplyOneEntryNormal" if normal else "beforeApplyOneConfChange"
        )

    def _count_unapplied(self, more: int) -> None:
        """Count the bytes of entries that are in the log but cannot be applied yet. Entries logged
        before counting started are not included, so the sum could fall below 0."""
        self._unapplied = max(0, self._unapplied + more)
        self._proposer.full = self._unapplied > MAX_UNAPPLIED

    def _begin_install(self, snapshot: Snapshot) -> None:
        """Prepare to install the leader's snapshot, which is on disk. The log continues after it,
        but the state is still the old one, so committed entries wait until it is replaced. The
        snapshot contains the results of earlier entries."""
        index = snapshot.metadata.index
        assert self._installing is None or index > self._installing, (index, self._installing)
        delay = failpoint.evaluate("raftBeforeApplySnap").delay
        # The failpoints are in the same places as in etcd. Their delays are added up and applied at
        # the end, because nothing here may block the event loop.
        self._storage.apply_snapshot(snapshot)
        delay += failpoint.evaluate("raftAfterApplySnap").delay
        lg.info("applied incoming Raft snapshot", snapshot_index=index)
        # The segments before the snapshot may now be deleted.
        self._wal.release_to(index)
        delay += failpoint.evaluate("raftAfterWALRelease").delay
        self._installing = index
        if delay:
            self._loop.call_later(delay, self._install, snapshot)
        else:
            self._install(snapshot)

    def _install(self, snapshot: Snapshot) -> None:
        if self._stopped:
            return
        index = snapshot.metadata.index
        if self._applier.index >= index:
            # An earlier snapshot came with a newer database than this one (see `_apply`).
            self._loop.call_soon(self.installed, index)
        else:
            self._observer.install_snapshot(snapshot)

    def installed(self, index: Index) -> None:
        """Continue with the entries after the snapshot at ``index``, which is now installed."""
        if self._stopped or index != self._installing:
            # If this is not the expected snapshot, a newer one has arrived in the meantime.
            return
        assert self._applier.index >= index, (self._applier.index, index)
        self._installing = None
        self._advance()


def _hold_vote_requests(messages: list[Message], write: Write | None) -> list[Message]:
    """Make the vote requests among ``messages`` wait for ``write``, and return the other messages.

    Raft would allow a candidate to request votes before its own vote is on disk. But if it then
    lost power, it could campaign in the same term again after it had already been elected, and put
    different entries at the same positions of the log.
    """
    others: list[Message] = []
    for message in messages:
        if message.type is MsgType.VOTE:
            assert write is not None, "a candidate has a new term and a vote to write"
            write.held.append(message)
        else:
            others.append(message)
    return others
