"""``RawNode``, the interface through which the server drives a raft member."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from kvorum._common.types import Index, MemberID, Term
from kvorum._member.raft import election, membership, replication
from kvorum._member.raft.config import Config
from kvorum._member.raft.core import Raft
from kvorum._member.raft.errors import InvariantViolationError, StepPeerNotFoundError
from kvorum._member.raft.progress import Progress
from kvorum._member.raft.read_index import make_read_request
from kvorum._member.raft.step import forget_leader, step, tick
from kvorum._member.raft.types import (
    EMPTY_HARD_STATE,
    NO_INDEX,
    NONE,
    RESPONSE_MSGS,
    AnyConfChange,
    ConfState,
    Entry,
    EntryID,
    HardState,
    Message,
    MsgType,
    ReadState,
    Snapshot,
    StateType,
)


class PendingStorageWrite:
    """What the server must make durable next: ``snapshot``, then ``entries`` and ``hard_state``."""

    def __init__(
        self, number: int, term: Term, entries: list[Entry], deferred_messages: list[Message]
    ) -> None:
        self.number: Final = number
        # The member's term when the write was taken.
        self.term: Final = term
        # The first of these replaces everything stored at its index and after.
        self.entries: Final = entries
        # The messages that wait until this write and all earlier ones are durable.
        self.deferred_messages = deferred_messages
        self.snapshot: Snapshot | None = None
        # None if it has not changed.
        self.hard_state: HardState | None = None
        # Whether there are entries, or a new term or vote. Losing only a commit index does no harm,
        # because the leader sends it again.
        self.must_sync = bool(entries)
        # The last unstable entry, even if it belongs to an earlier write, because the completion of
        # that write may not count (see ``RawNode.on_persisted``).
        self.last_entry_id: EntryID | None = None


class RawNode:
    """One raft member. Not thread-safe: all calls must come from the same thread."""

    def __init__(self, config: Config) -> None:
        """Start or restart a member from its storage."""
        self.raft: Final = _create_raft(config)
        self._hard_state = self.raft.hard_state()  # as of the last write
        # The numbers of the last write that was taken, and of the last one that is durable.
        self._last_taken = self._last_persisted = 0

    # --- input

    def tick(self) -> None:
        """Advance the clock by one tick."""
        tick(self.raft)

    def campaign(self) -> None:
        """Campaign now, as if the election timeout had expired."""
        election.campaign(self.raft)

    def propose(self, entries: Sequence[Entry]) -> None:
        """Propose ``entries``. The leader sets their term and index. Raises ProposalDroppedError.

        Either all entries are accepted or none. A follower forwards them to its leader, without
        ``Entry.local``, and is not notified whether they arrived.
        """
        r = self.raft
        # Every write passes through here, so call the function directly instead of creating a
        # message.
        if r.state is StateType.LEADER:
            membership.propose_entries(r, entries)
        else:
            step(r, Message(MsgType.PROP, from_=r.id, entries=entries))

    def apply_conf_change(self, cc: AnyConfChange) -> ConfState:
        """Apply a committed change, and return the new configuration.

        Call this to apply its entry. To reject the change, do not call this method, or set the node
        IDs in the change to 0. Raises ConfChangeError if the change is invalid.
        """
        return membership.apply_conf_change(self.raft, cc)

    def step(self, m: Message) -> None:
        """Handle a message from a peer.

        Raises StepPeerNotFoundError for a response from a member that is not in the configuration,
        and ProposalDroppedError if a proposal cannot be accepted at the moment.
        """
        if m.type in RESPONSE_MSGS and m.from_ not in self.raft.tracker.progress:
            raise StepPeerNotFoundError
        step(self.raft, m)

    def read_index(self, context: bytes) -> None:
        """Request the index that must be applied before a linearizable read can be served.

        ``take_read_states`` later returns it with the same ``context``. If there is no leader, or
        if a message is lost, the response never comes, so retry after some time.
        """
        step(self.raft, make_read_request(self.raft, context))

    def transfer_leader(self, to: MemberID) -> None:
        """Ask the leader to transfer the leadership to ``to``. There is no response."""
        step(self.raft, Message(MsgType.TRANSFER_LEADER, from_=to))

    def forget_leader(self) -> None:
        """Make a follower forget its leader, so that it can vote for another member immediately."""
        forget_leader(self.raft)

    def report_unreachable(self, member: MemberID) -> None:
        """Report that the last message to ``member`` could not be delivered."""
        if pr := self.progress().get(member):
            replication.on_unreachable(self.raft, member, pr)

    def report_snapshot(self, member: MemberID, ok: bool, index: Index = NO_INDEX) -> None:
        """Report whether a snapshot was delivered to ``member``. Call this for every MsgSnap.
        ``index`` is that of the snapshot, if it is newer than the one in the message."""
        if pr := self.progress().get(member):
            replication.on_snapshot_status(self.raft, member, pr, ok=ok, index=index)

    def progress(self) -> dict[MemberID, Progress]:
        """Return what a leader knows about each member's log; empty on other members. The result
        is not a copy: do not modify it, and do not keep it."""
        return self.raft.tracker.progress if self.raft.state is StateType.LEADER else {}

    # --- output

    def has_output(self) -> bool:
        """Whether ``take_messages``, ``take_read_states`` or ``take_unstable`` would return
        anything."""
        r = self.raft
        log, previous = r.log, self._hard_state
        return bool(
            r.msgs
            or r.msgs_after_append
            or r.read_states
            or log.unwritten < log.offset + len(log.unstable)
            or log.committed != previous.commit  # a snapshot also raises it
            or r.term != previous.term
            or r.vote != previous.vote
        )

    def take_messages(self) -> list[Message]:
        """Return the messages for peers that do not have to wait for the disk, in order."""
        messages, self.raft.msgs = self.raft.msgs, []
        return messages

    def take_read_states(self) -> list[ReadState]:
        """Return the responses to ``read_index``."""
        reads, self.raft.read_states = self.raft.read_states, []
        return reads

    def take_unstable(self) -> PendingStorageWrite | None:
        """Return the next write, or None if there is nothing to write and no message is waiting."""
        r = self.raft
        log = r.log
        entries, previous, current = log.take_unwritten(), self._hard_state, r.hard_state()
        if not (entries or r.msgs_after_append or current != previous):
            return None
        self._last_taken += 1
        write = PendingStorageWrite(self._last_taken, r.term, entries, r.msgs_after_append)
        r.msgs_after_append = []
        write.snapshot, log.unwritten_snapshot = log.unwritten_snapshot, None
        if entries and write.snapshot is not None:
            assert entries[0].index == write.snapshot.metadata.index + 1, (entries[0], str(log))
        if current != previous:
            assert current.commit >= previous.commit, (previous, current)
            write.hard_state = self._hard_state = current
            write.must_sync |= current.term != previous.term or current.vote != previous.vote
        if log.unstable:
            write.last_entry_id = EntryID(log.unstable[-1].term, log.unstable[-1].index)
        return write

    def on_persisted(self, write: PendingStorageWrite) -> list[Message]:
        """Report that ``write`` and all earlier writes are durable and in the storage. This may
        commit entries or win an election. Returns the messages that can now be sent to peers.

        The entries of a write from an older term do not count as stable. For example, suppose that
        three leaders write index 5:

            in term 2    entry 2/5 (term/index)
            in term 3    entry 3/5, which replaces it
            in term 4    entry 2/5 again, because it is in this leader's log

        If the first write completes now, 2/5 is not stable, because the write of 3/5 is still
        pending. A new term is always written, so a later write will cover the entries.
        """
        r = self.raft
        assert self._last_persisted < write.number <= self._last_taken, (
            write.number,
            self._last_persisted,
        )
        assert write.term <= r.term, (write.term, r.term)
        self._last_persisted = write.number
        released = []
        for m in write.deferred_messages:
            if m.to == r.id:
                # This member's own vote or acknowledgement, which counts like any other.
                step(r, m)
            else:
                released.append(m)
        if write.last_entry_id is not None and write.term == r.term:
            r.log.stable_to(write.last_entry_id)
        elif write.last_entry_id is not None:
            r.logger.info(
                f"{r.id:x} [term: {r.term}] ignored entry appends from a "
                f"{MsgType.STORAGE_APPEND_RESP} message with lower term [term: {write.term}]"
            )
        # A snapshot counts in every term, because it is committed.
        if write.snapshot is not None:
            # A newer snapshot may have arrived while this one was being written.
            if r.log.unstable_snapshot is write.snapshot:
                r.log.unstable_snapshot = None
            self.on_applied(write.snapshot.metadata.index)
        return released

    def take_committed(self) -> list[Entry]:
        """Return the next entries to apply. They are committed, and durable on this member."""
        return self.raft.log.take_committed(self.raft.config.max_apply_size)

    def on_applied(self, index: Index) -> None:
        """Report that the entries up to ``index`` are applied."""
        r = self.raft
        # A snapshot may have replaced the state machine since the entries were handed out.
        r.log.applied_to(max(index, r.log.applied))
        if r.tracker.config.auto_leave:
            membership.maybe_auto_leave_joint(r)


def _create_raft(config: Config) -> Raft:
    """Create a member as a follower, from its storage and settings."""
    r = Raft(config)
    log = r.log
    hard_state, conf_state = config.storage.initial_state()
    # The configuration must be restored first, because ``become_follower`` resets its members'
    # progress.
    membership.restore_membership(r, conf_state)
    if hard_state != EMPTY_HARD_STATE:
        _load_hard_state(r, hard_state)
    if config.applied:
        log.applied_to(config.applied)
    r.become_follower(r.term, NONE)
    last = log.last_entry_id()
    peers = ",".join(f"{voter:x}" for voter in r.tracker.config.all_voters())
    r.logger.info(
        f"newRaft {r.id:x} [peers: [{peers}], term: {r.term}, commit: {log.committed}, "
        f"applied: {log.applied}, lastindex: {last.index}, lastterm: {last.term}]"
    )
    return r


def _load_hard_state(r: Raft, state: HardState) -> None:
    """Adopt the hard state that was on disk at startup."""
    log = r.log
    # If the commit index is beyond the end of the log, acknowledged entries are missing from the
    # disk. If it is before the snapshot, the hard state is out of date.
    if not log.committed <= state.commit <= log.last_index():
        raise InvariantViolationError(
            f"{r.id:x} state.commit {state.commit} is out of range "
            f"[{log.committed}, {log.last_index()}]"
        )
    log.committed = state.commit
    r.term = state.term
    r.vote = state.vote
