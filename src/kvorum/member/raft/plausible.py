"""Checks whether a message can really come from another member, before it is passed to raft.

Raft trusts its messages. A term of 2**64 - 1, or a commit index beyond the log, would stop a
member, and stop it again on every restart. ``flaw`` detects messages that no member would send. It
cannot detect forged messages that look like real ones.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from kvorum.member.raft.core import Raft
from kvorum.member.raft.log import LogSlice
from kvorum.member.raft.types import (
    MAX_MEMBER_ID,
    NONE,
    EntryID,
    Message,
    MsgType,
    Snapshot,
    StateType,
)

MAX_TERM_STEP: Final = 1 << 32
"""How far another member's term can be ahead. At one election per second, this is more than a
century. No realistic number of forged messages with steps of this size can exhaust the 64 bits of a
term."""

CheckMessage = Callable[[Raft, Message], str]


def flaw(r: Raft, m: Message) -> str:
    """Return why no member can have sent ``m`` to this one, for the log.

    Return "" if ``m`` is plausible.
    """
    kind = m.type
    check = _CHECKS.get(kind)
    if check is None:
        return "members do not send this type of message to each other"
    sender = m.from_
    if sender == NONE or sender > MAX_MEMBER_ID:
        return f"{sender:x} is not a valid member ID"
    # Followers forward these messages, also for other members, and keep the original sender.
    if kind in _PASSED_ON:
        return f"it has term {m.term}, but its type has none" if m.term else check(r, m)
    if sender == r.id and kind is not MsgType.TRANSFER_LEADER:  # which contains the next leader
        return "it claims to come from this member"
    if m.term <= r.term:
        if not m.term:
            return "it has no term"
        # A message from an older term is answered or ignored, whatever it contains.
        return check(r, m) if m.term == r.term else ""
    if m.term - r.term > MAX_TERM_STEP:
        return f"its term is {m.term}, far beyond the current term {r.term}"
    return check(r, m)


_PASSED_ON: Final = frozenset({MsgType.PROP, MsgType.READ_INDEX})
"""These have no term, and contain the ID of the original sender, which can be this member."""


def _anything(r: Raft, m: Message) -> str:
    return ""


def _proposal(r: Raft, m: Message) -> str:
    return "" if m.entries else "it contains no entries"


def _append(r: Raft, m: Message) -> str:
    return LogSlice(m.term, EntryID(m.log_term, m.index), m.entries).flaw() or ""


def _heartbeat(r: Raft, m: Message) -> str:
    """Check the commit index. A leader sends none that this member has not acknowledged."""
    last = r.log.last_index()
    return f"it commits entry {m.commit}, but the log ends at {last}" if m.commit > last else ""


def _append_response(r: Raft, m: Message) -> str:
    """Check the index.

    A follower accepts or rejects only entries that its leader has in its log.
    """
    if r.state is not StateType.LEADER or m.term != r.term:
        return ""
    last = r.log.last_index()
    return f"it refers to entry {m.index}, but the log ends at {last}" if m.index > last else ""


def _vote_request(r: Raft, m: Message) -> str:
    # No member has entries from a future term.
    return f"its last entry is from the future term {m.log_term}" if m.log_term > m.term else ""


def _snapshot(r: Raft, m: Message) -> str:
    meta = (m.snapshot or _NO_SNAPSHOT).metadata
    if not meta.index or not 0 < meta.term <= m.term:
        return f"its snapshot has an invalid index or term: {meta.index}, {meta.term}"
    state = meta.conf_state
    # In such a configuration, nobody could be elected, or votes would be counted incorrectly.
    members = (*state.voters, *state.learners)
    if not state.voters or NONE in members or len(set(members)) < len(members):
        return f"its snapshot has an invalid configuration: {state}"
    return ""


_NO_SNAPSHOT: Final = Snapshot()

_CHECKS: Final[dict[MsgType, CheckMessage]] = {
    MsgType.PROP: _proposal,
    MsgType.APP: _append,
    MsgType.APP_RESP: _append_response,
    MsgType.VOTE: _vote_request,
    MsgType.VOTE_RESP: _anything,
    MsgType.SNAP: _snapshot,
    MsgType.HEARTBEAT: _heartbeat,
    MsgType.HEARTBEAT_RESP: _anything,
    MsgType.TRANSFER_LEADER: _anything,
    MsgType.TIMEOUT_NOW: _anything,
    MsgType.READ_INDEX: _anything,
    MsgType.READ_INDEX_RESP: _anything,
    MsgType.PRE_VOTE: _vote_request,
    MsgType.PRE_VOTE_RESP: _anything,
}
"""The messages that members send to each other, each with the function that checks its content.

All other types are used only within a member.
"""
