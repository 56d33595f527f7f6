"""Drives the Raft state machine of one member.

This is the path of a write: `Proposer` wakes this driver, which passes the collected proposals to
the state machine. Their entries are sent to the other members and written to this member's log at
the same time. Once a majority has them on disk, they are committed and applied, and the clients
receive their responses. While the log is being synced, the next batch is collected, and its write
starts before the previous batch is applied. `LogPersister` does the writing, and `ApplyDriver` the
applying.

Messages from other members are also collected. All messages in one event loop iteration are
passed to the state machine before its results are processed, so that one response covers them all.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from math import inf
from typing import TYPE_CHECKING, Final

from kvorum._common import failpoint
from kvorum._common.types import Index, MemberID, Term
from kvorum._member.peer.transport_interface import Transport
from kvorum._member.raft.core import Raft
from kvorum._member.raft.progress import Progress, ProgressState
from kvorum._member.raft.rawnode import PendingStorageWrite, RawNode
from kvorum._member.raft.storage import MemoryStorage
from kvorum._member.raft.types import NONE, ConfChange, Message, MsgType, StateType
from kvorum._member.server.consensus.apply_driver import APPLY_TIME_SLICE_SECONDS, ApplyDriver
from kvorum._member.server.consensus.inbox import RaftInbox
from kvorum._member.server.consensus.linearizable_reads import LinearizableReadQueue
from kvorum._member.server.consensus.log_persister import LogPersister
from kvorum._member.server.consensus.outbox import RaftOutbox
from kvorum._member.server.consensus.proposer import Caller, Proposer
from kvorum._member.server.disk.wal_writer import WALWriter
from kvorum._member.wal.log import WAL

if TYPE_CHECKING:
    from kvorum._member.server.consensus.interfaces import LogApplier, RaftObserver

SLOW_WRITE_TICKS: Final = 2
"""A write of the log that spans this many ticks has taken at least one whole tick. Linearizable
reads then wait for it, as they always do in etcd. Otherwise, a client whose write has timed out
would read the old revision again, and queue one conflicting transaction after another."""
# Messages that are dropped while this member cannot apply the entries it already has.
_TYPES_WITH_ENTRIES: Final = (MsgType.APP, MsgType.PROP)
# Messages showing that a client is waiting at their sender.
_FORWARDED_TYPES: Final = (MsgType.PROP, MsgType.READ_INDEX)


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
        # Set while the next entry waits so long for records that another member should lead.
        self.is_apply_stalled = False
        self.transport = transport
        self.wake_listeners: list[Callable[[], None]] = []
        """Called when `wake` schedules processing. Each listener is a `GrpcServer.schedule_flush`,
        whose callback then runs right after the processing, and sends the responses."""
        self._node = node
        self._applier = applier
        self._observer = observer
        self._loop = loop
        self._proposer = proposer
        self._reads = reads
        self._is_scheduled = False
        self._role = StateType.FOLLOWER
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
        self.applying = ApplyDriver(
            node=node,
            storage=storage,
            wal=wal,
            applier=applier,
            proposer=proposer,
            observer=observer,
            loop=loop,
            wake=self.wake,
            resume=self._step_and_process_ready,
            apply_seconds=apply_seconds,
        )
        self._persister = LogPersister(
            node=node,
            storage=storage,
            wal=wal,
            writer=writer,
            applier=applier,
            applying=self.applying,
            outbox=self._outbox,
            observer=observer,
            resume=self._step_and_process_ready,
        )
        self._consensus_delay = failpoint.FailpointDelay()

    # Public interface

    def start(self) -> None:
        """Apply the committed entries that the backend lacks. If this member is the only voter, it
        then campaigns immediately, because no other member could lead."""
        # Applies the committed entries before any message from another member is handled.
        self._process_ready()
        if self.is_sole_voter:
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
        self._persister.tick()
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
        return self._persister.wait_ticks if self._persister.writes_in_flight else 0

    @property
    def is_wal_stalled(self) -> bool:
        """See `LogPersister.is_stalled`."""
        return self._persister.is_stalled

    def flush_hard_state(self) -> None:
        """See `LogPersister.flush_hard_state`."""
        self._persister.flush_hard_state()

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
    def is_sole_voter(self) -> bool:
        """Whether this member decides alone. Counting the voters does not show that, because a
        leader that was removed from a cluster of two also sees only one."""
        return self._node.raft.tracker.is_sole_voter(self.id)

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
        self._persister.stop()
        self.applying.stop()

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
        self.applying.start_time_slice()
        try:
            self.inbox.step_messages()
            self._reads.maybe_send_read_index()
            self.inbox.flush_proposals(writing=self._persister.writes_in_flight > 0)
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
            elif not self.applying.apply_next():
                break
        # This comes last, because the entries applied above may have made reads ready.
        if self._persister.wait_ticks < SLOW_WRITE_TICKS:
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
            self.is_sole_voter
            and raft.state is StateType.LEADER
            and raft.has_committed_in_term()
            and self._applier.index >= raft.log.committed
            and not (self._persister.writes_in_flight or self._stopped or failpoint.active)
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
        if self._persister.wait_ticks >= SLOW_WRITE_TICKS:
            # The followers' writes wait for the leader's log, so their reads do too.
            messages = self._outbox.hold_read_responses(messages)
        if messages:
            self._outbox.send(_defer_vote_requests_until_persisted(messages, write))
        if write is not None:
            self._persister.persist(write)
        elif failpoint.active:
            self._persister.write_for_failpoint()

    def _send_to_transport(self, messages: list[Message]) -> None:
        self._observer.on_send_messages(messages)
        self.transport.send(messages)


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
