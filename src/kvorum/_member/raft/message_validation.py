"""Checks whether a message can really come from another member, before it is passed to raft.

Raft trusts its messages. A term of 2**64 - 1, or a commit index beyond the log, would stop a
member, and stop it again on every restart. ``validate_message`` detects messages that no member
would send. It cannot detect forged messages that look like real ones.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from kvorum._member.raft.core import Raft
from kvorum._member.raft.log import LogSlice
from kvorum._member.raft.types import (
    MAX_MEMBER_ID,
    NONE,
    EntryID,
    Message,
    MsgType,
    Snapshot,
    StateType,
)

MAX_TERM_JUMP: Final = 1 << 32
"""How far another member's term can be ahead. At one election per second, this is more than a
century. No realistic number of forged messages with jumps of this size can exhaust the 64 bits of a
term."""

MessageValidator = Callable[[Raft, Message], str]


def validate_message(r: Raft, m: Message) -> str:
    """Return the reason why ``m`` cannot have come from a member, for the log.

    Return "" if ``m`` is valid.
    """
    kind = m.type
    validate = _VALIDATORS.get(kind)
    if validate is None:
        return "members do not send this type of message to each other"
    sender = m.from_
    if sender == NONE or sender > MAX_MEMBER_ID:
        return f"{sender:x} is not a valid member ID"
    # Followers forward these messages, also for other members, and keep the original sender.
    if kind in _FORWARDED_MSGS:
        return f"it has term {m.term}, but its type has none" if m.term else validate(r, m)
    if sender == r.id and kind is not MsgType.TRANSFER_LEADER:  # its sender is the transferee
        return "it claims to come from this member"
    if m.term <= r.term:
        if not m.term:
            return "it has no term"
        # Raft never uses the content of a message from an older term.
        return validate(r, m) if m.term == r.term else ""
    if m.term - r.term > MAX_TERM_JUMP:
        return f"its term is {m.term}, far beyond the current term {r.term}"
    return validate(r, m)


_FORWARDED_MSGS: Final = frozenset({MsgType.PROP, MsgType.READ_INDEX})
"""These have no term, and contain the ID of the original sender, which can be this member."""


def _accept_any_message(r: Raft, m: Message) -> str:
    return ""


def _validate_proposal(r: Raft, m: Message) -> str:
    return "" if m.entries else "it contains no entries"


def _validate_append(r: Raft, m: Message) -> str:
    return LogSlice(m.term, EntryID(m.log_term, m.index), m.entries).find_violation() or ""


def _validate_heartbeat(r: Raft, m: Message) -> str:
    """Check the commit index. A leader only sends indexes that this member has acknowledged."""
    last = r.log.last_index()
    return f"it commits entry {m.commit}, but the log ends at {last}" if m.commit > last else ""


def _validate_append_response(r: Raft, m: Message) -> str:
    """Check the index.

    A follower accepts or rejects only entries that its leader has in its log.
    """
    if r.state is not StateType.LEADER or m.term != r.term:
        return ""
    last = r.log.last_index()
    return f"it refers to entry {m.index}, but the log ends at {last}" if m.index > last else ""


def _validate_vote_request(r: Raft, m: Message) -> str:
    # No member has entries from a future term.
    return f"its last entry is from the future term {m.log_term}" if m.log_term > m.term else ""


def _validate_snapshot(r: Raft, m: Message) -> str:
    meta = (m.snapshot or _EMPTY_SNAPSHOT).metadata
    if not meta.index or not 0 < meta.term <= m.term:
        return f"its snapshot has an invalid index or term: {meta.index}, {meta.term}"
    state = meta.conf_state
    # In such a configuration, nobody could be elected, or votes would be counted incorrectly.
    members = (*state.voters, *state.learners)
    if not state.voters or NONE in members or len(set(members)) < len(members):
        return f"its snapshot has an invalid configuration: {state}"
    return ""


_EMPTY_SNAPSHOT: Final = Snapshot()

_VALIDATORS: Final[dict[MsgType, MessageValidator]] = {
    MsgType.PROP: _validate_proposal,
    MsgType.APP: _validate_append,
    MsgType.APP_RESP: _validate_append_response,
    MsgType.VOTE: _validate_vote_request,
    MsgType.VOTE_RESP: _accept_any_message,
    MsgType.SNAP: _validate_snapshot,
    MsgType.HEARTBEAT: _validate_heartbeat,
    MsgType.HEARTBEAT_RESP: _accept_any_message,
    MsgType.TRANSFER_LEADER: _accept_any_message,
    MsgType.TIMEOUT_NOW: _accept_any_message,
    MsgType.READ_INDEX: _accept_any_message,
    MsgType.READ_INDEX_RESP: _accept_any_message,
    MsgType.PRE_VOTE: _validate_vote_request,
    MsgType.PRE_VOTE_RESP: _accept_any_message,
}
"""The messages that members send to each other, each with the function that checks its content.

All other types are used only within a member.
"""
