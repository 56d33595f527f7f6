"""Checks the messages of other members before Raft receives them.

A forged or corrupt message could crash a member. Through the log, it could crash all members, each
time they start. So a message that no correct member would send is dropped, as if the network had
lost it.

There is one exception. A member that has lost the end of its log receives heartbeats with a commit
index beyond its log. A single one is dropped like any other. But if the leader sends nothing else
for an election timeout, the index must be correct, and the member stops.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from kvorum._common.log import get_logger
from kvorum._member.raft.core import Raft
from kvorum._member.raft.message_validation import validate_message
from kvorum._member.raft.types import Entry, Message, MsgType, StateType
from kvorum._member.server.consensus.proposer import Proposal
from kvorum._member.server.consensus.request_codec import (
    canonicalize_forwarded_entry,
    is_auth_name_within_limit,
)
from kvorum._member.server.errors import ApplyError, LogLossError

EntryValidator = Callable[[Entry], Proposal | None]
"""Return the decoded request of an entry, which is then kept with the entry, or None if the entry
contains no request. Raise ApplyError if the entry cannot be applied.

In a member, this is `Applier.validate_entry`. Through `Proposer.decode_and_match_entry`, it also
finds the waiting caller of an entry that this member has forwarded."""

MAX_DECODED_ENTRIES: Final = 10_000
"""If the log is ahead of the last applied entry by more entries than this, decoded requests are no
longer kept with new entries, because they take several times as much memory as encoded ones."""
MAX_TERM: Final = 1 << 63
"""Messages with a higher term are rejected. Terms can only grow, so a single message with the
highest possible term would prevent all further elections."""

lg = get_logger(__name__)


class RaftMessageValidator:
    """Checks messages and the entries in them. ``rejected`` counts the dropped messages.

    ``last_catch_up_index`` is the index of the last entry that may have been committed long before
    it arrived: it was in the log at the start, or the leader had committed it before sending it.
    """

    def __init__(self, raft: Raft, validate_entry: EntryValidator) -> None:
        self.rejected = 0
        self.last_catch_up_index = raft.log.last_index()
        self._raft = raft
        self._validate_entry = validate_entry
        # The time after which a follower considers an unresponsive leader dead.
        self._timeout_ticks = raft.config.election_tick
        self._ticks = 0
        # The tick of the last log line, and the value of `rejected` at that time.
        self._last_warning = (-self._timeout_ticks, 0)
        self._invalid_heartbeats = _PersistentConditionDetector(self._timeout_ticks)
        self._invalid_appends = _PersistentConditionDetector(self._timeout_ticks)

    def tick(self) -> None:
        self._ticks += 1

    def accept(self, m: Message) -> bool:
        """Whether Raft may receive a message. If not, the message is counted and logged.

        Raises:
            ApplyError: the leader's log contains an entry that this member cannot apply. The
                member must stop, because it could only skip the entry.
            LogLossError: this member's log has lost entries that it had acknowledged.
        """
        reason = validate_message(self._raft, m)
        kind = m.type
        if reason:
            # For example: entries 1 to 100 were acknowledged, and the log was truncated to 90. The
            # leader keeps sending heartbeats with commit index 100.
            if kind is MsgType.HEARTBEAT and self._is_invalid_heartbeat_persistent(m):
                last_index = self._raft.log.last_index()
                if m.commit <= last_index:
                    return True  # only its term was implausible
                raise LogLossError(
                    f"the log ends at entry {last_index}, but the leader has received this member's"
                    f" acknowledgement of entry {m.commit}"
                )
            self._reject_message(m, reason)
            return False
        if kind is MsgType.HEARTBEAT:
            # This heartbeat is valid, so the leader is not insisting on an impossible index.
            self._invalid_heartbeats.reset()
        elif kind is MsgType.APP and m.entries:
            return self._validate_append_entries(m)
        return True

    def filter_proposed_entries(self, m: Message) -> list[Entry]:
        """Return the entries of a forwarded proposal that may enter the log, encoded so that every
        member can read them."""
        accepted = []
        for entry in m.entries:
            try:
                proposal = entry.local = self._validate_entry(entry)
            except ApplyError as error:
                self._reject_message(m, str(error))
                continue
            if proposal is not None:
                if not is_auth_name_within_limit(proposal.request):
                    self._reject_message(m, "the user or role name is too long for some members")
                    continue
                # etcd's members forward requests as their clients sent them.
                data = canonicalize_forwarded_entry(entry.data, proposal.request)
                if data != entry.data:
                    entry.data = data
                    # The leader must apply the same as the members that read the entry.
                    entry.local = self._validate_entry(entry)
            accepted.append(entry)
        return accepted

    def _is_invalid_heartbeat_persistent(self, m: Message) -> bool:
        """Whether a member has sent nothing but heartbeats with an impossible commit index for an
        election timeout. A leader never believes them, because no other member sends heartbeats in
        its term."""
        return (
            self._raft.state is not StateType.LEADER
            and m.term < MAX_TERM
            and self._invalid_heartbeats.observe((m.from_, 0, 0), self._ticks)
        )

    def _validate_append_entries(self, m: Message) -> bool:
        """Check the entries of an append, and keep the decoded requests with them."""
        log = self._raft.log
        last_index = log.last_index()
        keep_decoded = last_index - log.applied < MAX_DECODED_ENTRIES
        for entry in m.entries:
            try:
                request = self._validate_entry(entry)
            except ApplyError as error:
                claim = (m.from_, m.term, entry.index)
                # A leader repeats an append that is not acknowledged. If the same entry keeps
                # arriving for an election timeout, the leader's log really contains it.
                if entry.index > last_index and self._invalid_appends.observe(claim, self._ticks):
                    raise
                self._reject_message(m, str(error))
                return False
            if keep_decoded:
                entry.local = request
        if m.entries[0].index <= m.commit:
            self.last_catch_up_index = max(
                self.last_catch_up_index, min(m.entries[-1].index, m.commit)
            )
        return True

    def _reject_message(self, m: Message, reason: str) -> None:
        """Drop a message. This writes at most one log line per election timeout, because a broken
        or hostile sender may send thousands of messages."""
        self.rejected += 1
        logged_at, count = self._last_warning
        if self._ticks - logged_at >= self._timeout_ticks:
            self._last_warning = (self._ticks, self.rejected)
            lg.warn(
                "ignored an invalid message from a member",
                message_type=m.type.label,
                from_member=f"{m.from_:x}",
                reason=reason,
                since_the_last_line=self.rejected - count,
            )


class _PersistentConditionDetector:
    """Detects a claim that is repeated for ``timeout_ticks``, with no gap longer than half that
    time."""

    def __init__(self, timeout_ticks: int) -> None:
        self._timeout_ticks = timeout_ticks
        self._claim = (0, 0, 0)
        self._first_tick = 0
        self._last_tick = 0

    def observe(self, claim: tuple[int, int, int], now: int) -> bool:
        """Record that a claim was received at tick ``now``. Return whether it has been repeated
        long enough."""
        if claim != self._claim or now - self._last_tick > self._timeout_ticks // 2:
            # A different claim, or a repetition after a pause: start counting from zero.
            self._claim, self._first_tick = claim, now
        self._last_tick = now
        return now - self._first_tick >= self._timeout_ticks

    def reset(self) -> None:
        self._claim = (0, 0, 0)
