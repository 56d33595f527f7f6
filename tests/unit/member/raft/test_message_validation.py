"""Tests that Raft rejects messages that no correct peer could have sent. The simulator checks that
valid messages are accepted."""

from __future__ import annotations

from typing import Any

import pytest

from kvorum._common.types import Index, MemberID, Term
from kvorum._member.raft.message_validation import MAX_TERM_JUMP, validate_message
from kvorum._member.raft.types import (
    LOCAL_MSGS,
    MAX_MEMBER_ID,
    ConfState,
    Entry,
    Message,
    MsgType,
    Snapshot,
    SnapshotMetadata,
)
from tests.unit.member.raft.rafttest.node_driver import (
    BASE_INDEX,
    make_entries,
    make_node,
    to_member_ids,
)

CURRENT_TERM = 3
UINT64_LIMIT = 1 << 64


def make_message(
    msg_type: MsgType, term: int = CURRENT_TERM, from_: int = 2, **fields: Any
) -> Message:
    return Message(msg_type, MemberID(1), MemberID(from_), Term(term), **fields)


def make_snapshot(*voters: int, term: int = 1, index: int = 9, learners: Any = ()) -> Snapshot:
    state = ConfState(to_member_ids(*voters), to_member_ids(*learners))
    return Snapshot(b"", SnapshotMetadata(state, Index(index), Term(term)))


FORGED_MESSAGES = {
    "a heartbeat without a term": make_message(MsgType.HEARTBEAT, 0),
    "a vote request without a term": make_message(MsgType.VOTE, 0),
    "the maximum term": make_message(MsgType.APP_RESP, UINT64_LIMIT - 1),
    "a term that is too far ahead": make_message(
        MsgType.PRE_VOTE_RESP, CURRENT_TERM + MAX_TERM_JUMP + 1
    ),
    "a commit index beyond the log": make_message(MsgType.HEARTBEAT, commit=Index(4)),
    "an entry committed in a future term": make_message(MsgType.HEARTBEAT, 9, commit=Index(4)),
    "a candidate from the future": make_message(MsgType.VOTE, log_term=Term(4), index=Index(9)),
    "entries with a gap": make_message(
        MsgType.APP, log_term=Term(1), index=BASE_INDEX, entries=make_entries(1, 1)[1:]
    ),
    "entries from a future term": make_message(
        MsgType.APP, log_term=Term(1), index=BASE_INDEX, entries=make_entries(9)
    ),
    "entries whose terms decrease": make_message(
        MsgType.APP, log_term=Term(1), index=BASE_INDEX, entries=make_entries(3, 2)
    ),
    "an empty proposal": make_message(MsgType.PROP, 0),
    "a proposal with a term": make_message(MsgType.PROP, 9, entries=[Entry()]),
    "a read with a term": make_message(MsgType.READ_INDEX, UINT64_LIMIT - 1, entries=[Entry()]),
    "a response from the member itself": make_message(MsgType.APP_RESP, from_=1, index=Index(2)),
    "a response without a sender": make_message(MsgType.HEARTBEAT_RESP, from_=0),
    "a local storage response": make_message(MsgType.STORAGE_APPEND_RESP, from_=MAX_MEMBER_ID + 2),
    "a vote from local storage": make_message(MsgType.VOTE_RESP, from_=MAX_MEMBER_ID + 2),
    "no snapshot": make_message(MsgType.SNAP),
    "a snapshot from a future term": make_message(
        MsgType.SNAP, snapshot=make_snapshot(1, 2, term=4)
    ),
    "a snapshot without voters": make_message(MsgType.SNAP, snapshot=make_snapshot(learners=(1,))),
    "a voter that is a learner": make_message(
        MsgType.SNAP, snapshot=make_snapshot(1, 2, learners=(2,))
    ),
    **{msg_type.label: make_message(msg_type) for msg_type in (*LOCAL_MSGS, MsgType.FORGET_LEADER)},
}


@pytest.mark.parametrize("forged", FORGED_MESSAGES.values(), ids=list(FORGED_MESSAGES))
def test_forged_message_is_rejected(forged: Message) -> None:
    assert validate_message(make_node(1, (1, 2, 3), 1, term=CURRENT_TERM).raft, forged)


def test_ack_beyond_leader_log_is_rejected() -> None:
    leader = make_node(1, (1, 2, 3)).win_election()
    response = make_message(MsgType.APP_RESP, leader.term, index=leader.last_index)
    assert not validate_message(leader.raft, response)
    response.index = Index(leader.last_index + 1)
    assert validate_message(leader.raft, response)


@pytest.mark.parametrize(
    "message",
    [
        make_message(MsgType.HEARTBEAT, commit=Index(2)),
        make_message(MsgType.HEARTBEAT, CURRENT_TERM + MAX_TERM_JUMP),
        # The term is stale, so the out-of-range commit index is ignored.
        make_message(MsgType.HEARTBEAT, 1, commit=Index(99)),
        make_message(MsgType.APP, log_term=Term(2), index=Index(70), commit=Index(90)),
        # A proposal that was forwarded back to its original sender.
        make_message(MsgType.PROP, 0, from_=1, entries=[Entry(data=b"x")]),
        make_message(MsgType.SNAP, snapshot=make_snapshot(1, 2, learners=(3,))),
    ],
)
def test_valid_message_is_accepted(message: Message) -> None:
    assert not validate_message(make_node(1, (1, 2, 3), 1, term=CURRENT_TERM).raft, message)
