"""What of other members' messages gets to raft, and into the log."""

from __future__ import annotations

import pytest

from kvorum.common.pb import etcdserverpb as pb
from kvorum.common.pb.wire import delimited, varint
from kvorum.common.types import Index, MemberID, Term
from kvorum.member.raft.types import Entry, Message, MsgType
from kvorum.member.server.consensus import message_filter as module
from kvorum.member.server.consensus.request import encode_request
from kvorum.member.server.errors import CannotApply, LostLog
from tests.unit.member.server.test_intake import LEADER, ME, OTHER, Bench

PATIENCE = 10
"""Ticks of an election time-out."""
BAD = b"? what nobody knows"


def heartbeat(commit: int = 1, term: int = 5, sender: MemberID = LEADER) -> Message:
    return Message(MsgType.HEARTBEAT, ME, sender, Term(term), commit=Index(commit))


def append(data: bytes, at: int = 2, term: int = 5) -> Message:
    entry = Entry(Term(term), Index(at), data=data)
    before = Index(at - 1)
    return Message(
        MsgType.APP, ME, LEADER, Term(term), log_term=Term(1), index=before, entries=[entry]
    )


def hear(bench: Bench, *messages: Message) -> None:
    for message in messages:
        bench.intake.receive(message)
    bench.intake.step_messages()
    bench.run()


def hear_often(bench: Bench, *messages: Message) -> None:
    """In every tick of an election time-out."""
    for _ in range(PATIENCE + 1):
        hear(bench, *messages)
        bench.intake.tick()


def refused(bench: Bench) -> int:
    return bench.intake.filter.refused


def follower() -> Bench:
    return Bench(ME, LEADER, OTHER).follow()


def test_one_forged_message_changes_nothing() -> None:
    bench = follower()
    raft = bench.node.raft
    before = (raft.hard_state(), raft.lead, raft.state, raft.log.applied)
    hear(bench, heartbeat(commit=99), heartbeat(term=(1 << 64) - 1), heartbeat(term=0))
    assert (raft.hard_state(), raft.lead, raft.state, raft.log.applied) == before
    assert refused(bench) == 3


def test_a_member_that_lost_its_log_hears_of_it() -> None:
    """Its leader knows what it had, and says so with each heartbeat. Appends, which do not tell,
    come between."""
    bench = follower()
    with pytest.raises(LostLog, match="acknowledgement of entry 9"):
        hear_often(bench, heartbeat(commit=9), append(b"x", at=30))
    assert refused(bench) == PATIENCE


def test_who_is_contradicted_by_a_leader_is_not_believed() -> None:
    bench = follower()
    for _ in range(5 * PATIENCE):
        hear(bench, heartbeat(commit=9), heartbeat())
        bench.intake.tick()
    assert refused(bench) == 5 * PATIENCE


def test_a_forged_message_now_and_then_is_not_believed() -> None:
    bench = follower()
    for _ in range(10):
        hear(bench, heartbeat(commit=9))
        for _ in range(PATIENCE):
            bench.intake.tick()
    assert refused(bench) == 10


def test_a_leader_believes_no_heartbeat() -> None:
    bench = Bench(ME).lead()
    for _ in range(3 * PATIENCE):
        hear(bench, heartbeat(term=1 << 40))
        bench.intake.tick()
    assert refused(bench) == 3 * PATIENCE


def test_a_cluster_of_very_many_terms_can_be_joined() -> None:
    bench = Bench(ME, LEADER, OTHER)
    hear_often(bench, heartbeat(term=1 << 40))
    assert bench.node.raft.term == 1 << 40


def test_entries_that_cannot_be_applied_do_not_get_into_the_log() -> None:
    bench = follower()
    hear(bench, append(BAD))
    assert (refused(bench), bench.logged()) == (1, [])
    hear(bench, append(b"good"))
    assert [entry.data for entry in bench.logged()] == [b"good"]


def test_if_the_leader_has_nothing_else_the_member_ends() -> None:
    bench = follower()
    with pytest.raises(CannotApply, match="nobody knows"):
        hear_often(bench, heartbeat(), append(BAD))
    assert bench.logged() == []


def test_what_is_in_the_log_already_is_not_missed() -> None:
    bench = follower()
    hear(bench, append(b"good"))
    for _ in range(3 * PATIENCE):
        hear(bench, append(BAD))
        bench.intake.tick()
    assert refused(bench) == 3 * PATIENCE


def test_a_proposal_loses_only_what_cannot_be_applied() -> None:
    bench = Bench(ME).lead()
    before = len(bench.logged())
    entries = [Entry(data=data) for data in (b"a", BAD, b"b")]
    hear(bench, Message(MsgType.PROP, ME, OTHER, entries=entries))
    bench.intake.propose(writing=False)
    bench.run()
    assert [entry.data for entry in bench.logged()[before:]] == [b"a", b"b"]


PUT = pb.PutRequest(key=b"k", value=b"v").SerializeToString()
LONG = b"\xff" * 9 + b"\x7f"


def deep(put: bytes, depth: int = 45) -> bytes:
    """An entry with a transaction in so many others."""
    txn = delimited(2, delimited(2, put))
    for _ in range(depth):
        txn = delimited(2, delimited(4, txn))
    return encode_request("txn", txn, varint(7))


@pytest.mark.parametrize(
    ("data", "as_logged"),
    [
        (encode_request("put", PUT, varint(1 << 60)), encode_request("put", PUT, varint(1 << 60))),
        (
            encode_request("put", PUT + b"\x78" + LONG, varint(7)),
            encode_request("put", PUT, varint(7)),
        ),
        (
            delimited(4, PUT) + b"\xa2\x06\x0b\x08" + LONG,
            encode_request("put", PUT, LONG[:9] + b"\1"),
        ),
        (
            encode_request("lease_revoke", b"\x08\x05\x78\x01", varint(7)),
            encode_request("lease_revoke", b"\x08\x05", varint(7)),
        ),
        (deep(PUT + b"\x78" + LONG), deep(PUT)),
        (deep(PUT + b"\x78" + LONG, 100), deep(PUT, 100)),
    ],
)
def test_what_others_propose_is_logged_as_all_can_read_it(
    data: bytes, as_logged: bytes, monkeypatch: pytest.MonkeyPatch
) -> None:
    bench = Bench(ME).lead()
    monkeypatch.setattr(
        bench.intake.filter, "_examine", lambda entry: bench.proposer.recognise(entry.data)
    )
    hear(bench, Message(MsgType.PROP, ME, OTHER, entries=[Entry(data=data)]))
    bench.intake.propose(writing=False)
    bench.run()
    assert bench.logged()[-1].data == as_logged


def test_what_a_member_of_etcd_s_cannot_store_is_not_logged(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    bench = Bench(ME).lead()
    monkeypatch.setattr(
        bench.intake.filter, "_examine", lambda entry: bench.proposer.recognise(entry.data)
    )
    roles = (pb.AuthRoleAddRequest(name="r" * size) for size in (32_769, 32_768))
    entries = [
        Entry(data=encode_request("auth_role_add", role.SerializeToString(), varint(7)))
        for role in roles
    ]
    before = len(bench.logged())
    hear(bench, Message(MsgType.PROP, ME, OTHER, entries=entries))
    bench.intake.propose(writing=False)
    bench.run()
    assert [entry.data for entry in bench.logged()[before:]] == [entries[1].data]


def test_thousands_of_forged_messages_make_one_line(monkeypatch: pytest.MonkeyPatch) -> None:
    lines: list[int] = []

    class Log:
        def warn(self, text: str, **fields: int) -> None:
            lines.append(fields["since_the_last_line"])

    monkeypatch.setattr(module, "lg", Log())
    bench = follower()
    hear(bench, *[heartbeat(term=0)] * 1000)
    for _ in range(PATIENCE):
        bench.intake.tick()
    hear(bench, heartbeat(term=0))
    assert lines == [1, 1000]
