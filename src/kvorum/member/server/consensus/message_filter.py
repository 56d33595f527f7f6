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

from kvorum.common.log import get_logger
from kvorum.member.raft.core import Raft
from kvorum.member.raft.plausible import flaw
from kvorum.member.raft.types import Entry, Message, MsgType, StateType
from kvorum.member.server.consensus.proposer import Proposal
from kvorum.member.server.consensus.request import is_storable, readable_by_all
from kvorum.member.server.errors import CannotApply, LostLog

Examine = Callable[[Entry], Proposal | None]
"""Return the decoded request of an entry, which is then kept with the entry, or None if the entry
contains no request. Raise CannotApply if the entry cannot be applied."""

MAX_DECODED: Final = 10_000
"""If the log is ahead of the last applied entry by more entries than this, decoded requests are no
longer kept with new entries, because they take several times as much memory as encoded ones."""
HIGHEST_TERM: Final = 1 << 63
"""Messages with a higher term are rejected. Terms can only grow, so a single message with the
highest possible term would prevent all further elections."""

lg = get_logger(__name__)


class MessageFilter:
    """Checks messages and the entries in them. ``refused`` counts the dropped messages.

    ``late`` is the index of the last entry that may have been committed long before it arrived: it
    was in the log at the start, or the leader had committed it before sending it.
    """

    def __init__(self, raft: Raft, examine: Examine) -> None:
        self.refused = 0
        self.late = raft.log.last_index()
        self._raft = raft
        self._examine = examine
        # The time after which a follower considers an unresponsive leader dead.
        self._patience = raft.config.election_tick
        self._ticks = 0
        # The tick of the last log line, and the value of `refused` at that time.
        self._told = (-self._patience, 0)
        self._heartbeats = _Repeated(self._patience)
        self._appends = _Repeated(self._patience)

    def tick(self) -> None:
        self._ticks += 1

    def accept(self, m: Message) -> bool:
        """Whether Raft may receive a message. If not, the message is counted and logged.

        Raises:
            CannotApply: the leader's log contains an entry that this member cannot apply. The
                member must stop, because it could only skip the entry.
            LostLog: this member's log has lost entries that it had acknowledged.
        """
        why = flaw(self._raft, m)
        kind = m.type
        if why:
            # For example: entries 1 to 100 were acknowledged, and the log was truncated to 90. The
            # leader keeps sending heartbeats with commit index 100.
            if kind is MsgType.HEARTBEAT and self._must_be_true(m):
                last = self._raft.log.last_index()
                if m.commit <= last:
                    return True  # only its term was implausible
                raise LostLog(
                    f"the log ends at entry {last}, but the leader has received this member's"
                    f" acknowledgement of entry {m.commit}"
                )
            self._refuse(m, why)
            return False
        if kind is MsgType.HEARTBEAT:
            # This heartbeat is valid, so the leader is not insisting on an impossible index.
            self._heartbeats.forget()
        elif kind is MsgType.APP and m.entries:
            return self._accept_entries(m)
        return True

    def accept_proposed(self, m: Message) -> list[Entry]:
        """Return the entries of a forwarded proposal that may enter the log, encoded so that every
        member can read them."""
        accepted = []
        for entry in m.entries:
            try:
                proposal = entry.local = self._examine(entry)
            except CannotApply as error:
                self._refuse(m, str(error))
                continue
            if proposal is not None:
                if not is_storable(proposal.request):
                    self._refuse(m, "the user or role name is too long for some members")
                    continue
                # etcd's members forward requests as their clients sent them.
                entry.data = readable_by_all(entry.data, proposal.request)
            accepted.append(entry)
        return accepted

    def _must_be_true(self, m: Message) -> bool:
        """Whether a member has sent nothing but heartbeats with an impossible commit index for an
        election timeout. A leader never believes them, because no other member sends heartbeats in
        its term."""
        return (
            self._raft.state is not StateType.LEADER
            and m.term < HIGHEST_TERM
            and self._heartbeats.heard((m.from_, 0, 0), self._ticks)
        )

    def _accept_entries(self, m: Message) -> bool:
        """Check the entries of an append, and keep the decoded requests with them."""
        log = self._raft.log
        last = log.last_index()
        decoded = last - log.applied < MAX_DECODED
        for entry in m.entries:
            try:
                request = self._examine(entry)
            except CannotApply as error:
                at = (m.from_, m.term, entry.index)
                # A leader repeats an append that is not acknowledged. If the same entry keeps
                # arriving for an election timeout, the leader's log really contains it.
                if entry.index > last and self._appends.heard(at, self._ticks):
                    raise
                self._refuse(m, str(error))
                return False
            if decoded:
                entry.local = request
        if m.entries[0].index <= m.commit:
            self.late = max(self.late, min(m.entries[-1].index, m.commit))
        return True

    def _refuse(self, m: Message, why: str) -> None:
        """Drop a message. This writes at most one log line per election timeout, because a broken
        or hostile sender may send thousands of messages."""
        self.refused += 1
        when, count = self._told
        if self._ticks - when >= self._patience:
            self._told = (self._ticks, self.refused)
            lg.warn(
                "ignored an invalid message from a member",
                message_type=m.type.label,
                from_member=f"{m.from_:x}",
                reason=why,
                since_the_last_line=self.refused - count,
            )


class _Repeated:
    """A claim that is believed only if it is repeated for ``patience`` ticks, without a pause of
    more than half that time."""

    def __init__(self, patience: int) -> None:
        self._patience = patience
        self._what = (0, 0, 0)
        self._since = 0
        self._last = 0

    def heard(self, what: tuple[int, int, int], now: int) -> bool:
        """Record that a claim was heard at tick ``now``. Return whether it has been repeated long
        enough."""
        if what != self._what or now - self._last > self._patience // 2:
            # A different claim, or a repetition after a pause: start counting from zero.
            self._what, self._since = what, now
        self._last = now
        return now - self._since >= self._patience

    def forget(self) -> None:
        self._what = (0, 0, 0)
