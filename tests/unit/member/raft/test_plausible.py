"""What no member can have sent. That all they do send passes is checked by the simulation."""

from __future__ import annotations

from typing import Any

import pytest

from kvorum.common.types import Index, MemberID, Term
from kvorum.member.raft.plausible import MAX_TERM_STEP, flaw
from kvorum.member.raft.types import (
    LOCAL_MSGS,
    MAX_MEMBER_ID,
    ConfState,
    Entry,
    Message,
    MsgType,
    Snapshot,
    SnapshotMetadata,
)
from tests.unit.member.raft.raftlab.driver import BASE, ids, log_of, lone

TERM = 3
EVERYTHING = 1 << 64


def message(kind: MsgType, term: int = TERM, from_: int = 2, **fields: Any) -> Message:
    return Message(kind, MemberID(1), MemberID(from_), Term(term), **fields)


def snapshot(*voters: int, term: int = 1, index: int = 9, learners: Any = ()) -> Snapshot:
    state = ConfState(ids(*voters), ids(*learners))
    return Snapshot(b"", SnapshotMetadata(state, Index(index), Term(term)))


FORGED = {
    "a heartbeat without a term": message(MsgType.HEARTBEAT, 0),
    "a vote request without a term": message(MsgType.VOTE, 0),
    "the last term": message(MsgType.APP_RESP, EVERYTHING - 1),
    "a term that is too far ahead": message(MsgType.PRE_VOTE_RESP, TERM + MAX_TERM_STEP + 1),
    "a commit index beyond the log": message(MsgType.HEARTBEAT, commit=Index(4)),
    "an entry committed in a term to come": message(MsgType.HEARTBEAT, 9, commit=Index(4)),
    "a candidate from the future": message(MsgType.VOTE, log_term=Term(4), index=Index(9)),
    "entries with a gap": message(
        MsgType.APP, log_term=Term(1), index=BASE, entries=log_of(1, 1)[1:]
    ),
    "entries of a term to come": message(
        MsgType.APP, log_term=Term(1), index=BASE, entries=log_of(9)
    ),
    "entries whose terms decrease": message(
        MsgType.APP, log_term=Term(1), index=BASE, entries=log_of(3, 2)
    ),
    "a proposal of nothing": message(MsgType.PROP, 0),
    "a proposal with a term": message(MsgType.PROP, 9, entries=[Entry()]),
    "a read with a term": message(MsgType.READ_INDEX, EVERYTHING - 1, entries=[Entry()]),
    "an answer from ourselves": message(MsgType.APP_RESP, from_=1, index=Index(2)),
    "an answer from nobody": message(MsgType.HEARTBEAT_RESP, from_=0),
    "the disk's answer": message(MsgType.STORAGE_APPEND_RESP, from_=MAX_MEMBER_ID + 2),
    "a vote from our disk": message(MsgType.VOTE_RESP, from_=MAX_MEMBER_ID + 2),
    "no snapshot": message(MsgType.SNAP),
    "a snapshot of a term to come": message(MsgType.SNAP, snapshot=snapshot(1, 2, term=4)),
    "a snapshot without voters": message(MsgType.SNAP, snapshot=snapshot(learners=(1,))),
    "a voter that is a learner": message(MsgType.SNAP, snapshot=snapshot(1, 2, learners=(2,))),
    **{kind.label: message(kind) for kind in (*LOCAL_MSGS, MsgType.FORGET_LEADER)},
}


@pytest.mark.parametrize("forged", FORGED.values(), ids=list(FORGED))
def test_what_no_member_says(forged: Message) -> None:
    assert flaw(lone(1, (1, 2, 3), 1, term=TERM).raft, forged)


def test_a_leader_is_told_of_nothing_beyond_its_log() -> None:
    leader = lone(1, (1, 2, 3)).win()
    answer = message(MsgType.APP_RESP, leader.term, index=leader.last)
    assert not flaw(leader.raft, answer)
    answer.index = Index(leader.last + 1)
    assert flaw(leader.raft, answer)


@pytest.mark.parametrize(
    "true",
    [
        message(MsgType.HEARTBEAT, commit=Index(2)),
        message(MsgType.HEARTBEAT, TERM + MAX_TERM_STEP),
        message(MsgType.HEARTBEAT, 1, commit=Index(99)),  # answered, and not believed
        message(MsgType.APP, log_term=Term(2), index=Index(70), commit=Index(90)),
        message(MsgType.PROP, 0, from_=1, entries=[Entry(data=b"x")]),  # passed on and back
        message(MsgType.SNAP, snapshot=snapshot(1, 2, learners=(3,))),
    ],
)
def test_what_they_do_say(true: Message) -> None:
    assert not flaw(lone(1, (1, 2, 3), 1, term=TERM).raft, true)
