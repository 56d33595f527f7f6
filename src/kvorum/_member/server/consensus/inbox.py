"""Queues incoming messages and proposals, and passes them to Raft in batches.

Messages from other members are collected for one event loop iteration, so that Raft can respond
to them together. Proposals may wait longer. On the leader they wait while the log is being written,
and then form a larger batch for the next write, together with the proposals that other members have
forwarded. Without a leader they wait until there is one, or until they time out.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Final

from kvorum._common.log import get_logger
from kvorum._common.types import MemberID, Term
from kvorum._member.raft.election import TRANSFER_CONTEXT
from kvorum._member.raft.errors import ProposalDroppedError, StepPeerNotFoundError
from kvorum._member.raft.rawnode import RawNode
from kvorum._member.raft.types import NONE, Entry, EntryType, Message, MsgType, StateType
from kvorum._member.server.consensus.message_filter import EntryValidator, RaftMessageValidator
from kvorum._member.server.consensus.proposer import Proposal, Proposer

MAX_QUEUED_MESSAGES: Final = 16_384
"""Number of messages that may wait for the next event loop iteration. Further ones are dropped, as
on a network, and Raft resends what it needs. Another member has at most 512 appends in flight to
this one."""

MAX_FORWARDED_PROPOSALS: Final = 100_000
"""Number of forwarded proposals that may wait. Further ones are dropped, and time out at the
members that forwarded them."""

MAX_CONF_CHANGES: Final = 1_000
"""Number of proposed membership changes that may be queued."""

_REPLICATION_TYPES: Final = frozenset(
    (MsgType.HEARTBEAT, MsgType.HEARTBEAT_RESP, MsgType.APP, MsgType.APP_RESP)
)
"""The message types that show that a leader and its follower are in contact."""

lg = get_logger(__name__)


class RaftInbox:
    """Feeds one Raft state machine.

    ``wake`` is called for the first message in an event loop iteration; the owner then calls
    `step_messages` and `flush_proposals`. ``on_message`` is called with each valid message.
    ``is_connected`` returns whether there is a connection to a member. ``dropped`` counts the
    messages and proposals that exceeded the limits above. ``last_transfer_term`` is the latest term
    that a leadership transfer has begun, or may begin.
    """

    def __init__(
        self,
        node: RawNode,
        proposer: Proposer,
        *,
        wake: Callable[[], None],
        on_message: Callable[[Message], None],
        is_connected: Callable[[MemberID], bool],
        validate_entry: EntryValidator,
    ) -> None:
        self.dropped = 0
        self.last_transfer_term = Term(0)
        self.filter = RaftMessageValidator(node.raft, validate_entry)
        self._node = node
        self._proposer = proposer
        self._wake = wake
        self._on_message = on_message
        self._is_connected = is_connected
        self._messages: list[Message] = []
        self._forwarded: list[Entry] = []
        self._ticks = 0
        self._last_contact_tick: dict[MemberID, int] = {}
        self._forwarded_wait_ticks = 0
        self._forwarded_timeout_ticks = 2 * node.raft.config.election_tick
        self._conf_changes: list[Entry] = []
        self._is_leader = False
        self._has_waited_for_leader = False
        self._term = node.raft.term

    # Messages

    def receive(self, message: Message) -> None:
        """Accept a message from another member."""
        if len(self._messages) >= MAX_QUEUED_MESSAGES:
            self.dropped += 1
            return
        self._messages.append(message)
        if len(self._messages) == 1:
            self._wake()

    def step_messages(self) -> None:
        """Pass all collected messages to Raft, except forwarded proposals, which wait for
        `flush_proposals`."""
        if not self._messages:
            return
        raft = self._node.raft
        messages, self._messages = self._messages, []
        accept, on_message = self.filter.accept, self._on_message
        for message in messages:
            if not accept(message):
                continue
            on_message(message)
            if message.type in _REPLICATION_TYPES and message.from_ in raft.tracker.progress:
                self._last_contact_tick[message.from_] = self._ticks
            elif message.type is MsgType.TIMEOUT_NOW:
                self.last_transfer_term = max(self.last_transfer_term, Term(message.term + 1))
            elif message.type is MsgType.VOTE and message.context == TRANSFER_CONTEXT:
                self.last_transfer_term = max(self.last_transfer_term, message.term)
            if message.type is not MsgType.PROP:
                self.step(message)
            elif not self._accepts_forwarded_proposals():
                self.dropped += len(message.entries)
            elif raft.lead in (raft.id, NONE):
                # Without a leader, Raft would drop them, but the successor is about to be elected.
                self._enqueue_forwarded_proposals(self.filter.filter_proposed_entries(message))
            else:
                self.step(message)

    def _accepts_forwarded_proposals(self) -> bool:
        """Whether this member leads, or has just handed over. After any other election, the senders
        fail their requests, and the original could take effect long after a client's retry."""
        raft = self._node.raft
        return raft.state is StateType.LEADER or raft.term <= self.last_transfer_term

    @property
    def last_term_and_index(self) -> tuple[int, int]:
        """The term and the index of the last entry that the log has accepted."""
        last = self._node.raft.log.last_entry_id()
        return int(last.term), int(last.index)

    def ticks_since_contact(self, member: MemberID) -> int:
        """Return the number of ticks since a member last acted as this member's leader or follower,
        or -1 if it never has."""
        return (
            self._ticks - self._last_contact_tick[member]
            if member in self._last_contact_tick
            else -1
        )

    def step(self, message: Message) -> None:
        """Pass one message to Raft."""
        try:
            self._node.step(message)
        except (ProposalDroppedError, StepPeerNotFoundError) as error:
            # No member can accept the proposal now, so it will time out. Or the message comes from
            # a removed member.
            lg.debug("ignored a message", message_type=message.type.label, error=repr(error))

    def tick(self) -> None:
        """Drop forwarded proposals that have waited for a leader for two election timeouts, because
        the members that sent them may have given up. On the leader, they wait only for the log to
        be written, as they would wait in the log itself."""
        self._ticks += 1
        self.filter.tick()
        if not self._forwarded or self._node.raft.state is StateType.LEADER:
            self._forwarded_wait_ticks = 0
            return
        self._forwarded_wait_ticks += 1
        if self._forwarded_wait_ticks > self._forwarded_timeout_ticks:
            self._drop_forwarded_proposals()

    def _drop_forwarded_proposals(self) -> None:
        self.dropped += len(self._forwarded)
        self._forwarded = []
        self._conf_changes = [e for e in self._conf_changes if isinstance(e.local, Proposal)]

    def _enqueue_forwarded_proposals(self, entries: Sequence[Entry]) -> None:
        for entry in entries:
            if entry.type is not EntryType.NORMAL:
                self._enqueue_conf_changes([entry])
            elif len(self._forwarded) < MAX_FORWARDED_PROPOSALS:
                self._forwarded.append(entry)
            else:
                self.dropped += 1

    # Proposals

    def flush_proposals(self, *, writing: bool) -> None:
        """Propose what was collected, if possible now. ``writing`` says whether this member's log
        is being written."""
        raft = self._node.raft
        if raft.term != self._term:
            self._proposer.on_term_ended(self._term, self._conf_changes)
            self._term = raft.term
            if not self._accepts_forwarded_proposals():
                self._drop_forwarded_proposals()
        if raft.lead_transferee:
            self.last_transfer_term = Term(raft.term + 1)
        is_leader = raft.state is StateType.LEADER
        if is_leader is not self._is_leader:
            self._is_leader = is_leader
            if not is_leader:
                # This comes first, because the code below could forward what only a leader may
                # propose.
                self._proposer.on_leadership_lost()
        if not self._can_reach_leader():
            self._has_waited_for_leader = True
            return
        if is_leader and writing:
            return  # everything that arrives until then shares the next write and sync
        proposer = self._proposer
        if self._has_waited_for_leader:
            self._has_waited_for_leader = False
            proposer.drop_abandoned()
        # Raft does not need these in order: no client has received a response to any of them yet.
        local = proposer.take_batch()
        forwarded, self._forwarded = self._forwarded, []
        has_conf_changes = proposer.conf_changes or self._conf_changes
        changes = self._take_conf_changes(is_leader) if has_conf_changes else []
        entries = [*local, *forwarded, *changes] if forwarded or changes else local
        if not entries:
            return
        try:
            self._node.propose(entries)
        except ProposalDroppedError:
            # For example, the leader may have just applied its own removal.
            proposer.requeue_entries(local)
            self._forwarded = forwarded
            self._enqueue_conf_changes(changes)
        else:
            if not is_leader:
                proposer.record_forwarded(local)

    def _can_reach_leader(self) -> bool:
        raft = self._node.raft
        # Raft drops proposals during a leadership transfer, so they wait for the next leader.
        if raft.lead == NONE or raft.lead_transferee:
            return False
        # If a forwarded proposal gets lost, it cannot be sent again, because it might be applied
        # twice. So it waits for a connection, or for another leader.
        return self._is_leader or self._is_connected(raft.lead)

    def _take_conf_changes(self, is_leader: bool) -> list[Entry]:
        """Return the membership changes that may be proposed now. A leader may propose only one at
        a time: Raft would replace any further change with an empty entry, and that change would be
        rejected."""
        proposer = self._proposer
        self._enqueue_conf_changes(proposer.conf_changes)
        proposer.conf_changes = []
        pending = proposer.filter_pending_entries(self._conf_changes)
        raft = self._node.raft
        if not is_leader:
            count = len(pending)  # the leader takes them one by one
        else:
            # The last change in the log must be applied first (see `raft.membership`).
            count = 1 if raft.pending_conf_index <= raft.log.applied else 0
        self._conf_changes = pending[count:]
        return pending[:count]

    def _enqueue_conf_changes(self, changes: Sequence[Entry]) -> None:
        free_slots = MAX_CONF_CHANGES - len(self._conf_changes)
        self.dropped += max(0, len(changes) - free_slots)
        self._conf_changes.extend(changes[:free_slots])
        queued = len(self._conf_changes)
        assert queued <= MAX_CONF_CHANGES, (queued, MAX_CONF_CHANGES)
