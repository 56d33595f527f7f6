"""Tests for the filter that decides which peer messages reach Raft and the log."""

from __future__ import annotations

import pytest

from kvorum._common.types import Index, MemberID, Term
from kvorum._member.raft.types import Entry, Message, MsgType
from kvorum._member.server.consensus import message_filter as filter_module
from kvorum._member.server.consensus.request_codec import encode_request
from kvorum._member.server.errors import ApplyError, LogLossError
from kvorum._wire.pb import etcdserverpb as pb
from kvorum._wire.pb.varint import encode_varint
from kvorum._wire.pb.wire_encoding import encode_delimited
from tests.unit.member.server.test_raft_message_inbox import (
    LEADER_ID,
    LOCAL_ID,
    PEER_ID,
    InboxHarness,
)

ELECTION_TICKS = 10
"""The election timeout, in ticks."""
INVALID_ENTRY_DATA = b"? what nobody knows"


def make_heartbeat(commit: int = 1, term: int = 5, sender: MemberID = LEADER_ID) -> Message:
    return Message(MsgType.HEARTBEAT, LOCAL_ID, sender, Term(term), commit=Index(commit))


def make_append(data: bytes, index: int = 2, term: int = 5) -> Message:
    entry = Entry(Term(term), Index(index), data=data)
    prev_index = Index(index - 1)
    return Message(
        MsgType.APP,
        LOCAL_ID,
        LEADER_ID,
        Term(term),
        log_term=Term(1),
        index=prev_index,
        entries=[entry],
    )


def deliver_messages(harness: InboxHarness, *messages: Message) -> None:
    for message in messages:
        harness.inbox.receive(message)
    harness.inbox.step_messages()
    harness.process_raft_output()


def deliver_repeatedly(harness: InboxHarness, *messages: Message) -> None:
    """Deliver the messages on every tick for just over an election timeout."""
    for _ in range(ELECTION_TICKS + 1):
        deliver_messages(harness, *messages)
        harness.inbox.tick()


def count_rejected(harness: InboxHarness) -> int:
    return harness.inbox.filter.rejected


def make_follower() -> InboxHarness:
    return InboxHarness(LOCAL_ID, LEADER_ID, PEER_ID).become_follower()


def test_isolated_forged_messages_change_nothing() -> None:
    harness = make_follower()
    raft = harness.node.raft
    before = (raft.hard_state(), raft.lead, raft.state, raft.log.applied)
    deliver_messages(
        harness,
        make_heartbeat(commit=99),
        make_heartbeat(term=(1 << 64) - 1),
        make_heartbeat(term=0),
    )
    assert (raft.hard_state(), raft.lead, raft.state, raft.log.applied) == before
    assert count_rejected(harness) == 3


def test_repeated_heartbeats_reveal_log_loss() -> None:
    """Each heartbeat has a commit index beyond the end of the member's log, which shows that the
    member has lost entries. The loss must be detected even though normal-looking appends arrive
    between the heartbeats."""
    harness = make_follower()
    with pytest.raises(LogLossError, match="acknowledgement of entry 9"):
        deliver_repeatedly(harness, make_heartbeat(commit=9), make_append(b"x", index=30))
    assert count_rejected(harness) == ELECTION_TICKS


def test_forged_heartbeats_between_valid_heartbeats_are_rejected() -> None:
    harness = make_follower()
    for _ in range(5 * ELECTION_TICKS):
        deliver_messages(harness, make_heartbeat(commit=9), make_heartbeat())
        harness.inbox.tick()
    assert count_rejected(harness) == 5 * ELECTION_TICKS


def test_occasional_forged_messages_are_rejected() -> None:
    harness = make_follower()
    for _ in range(10):
        deliver_messages(harness, make_heartbeat(commit=9))
        for _ in range(ELECTION_TICKS):
            harness.inbox.tick()
    assert count_rejected(harness) == 10


def test_leader_rejects_repeated_implausible_heartbeats() -> None:
    harness = InboxHarness(LOCAL_ID).become_leader()
    for _ in range(3 * ELECTION_TICKS):
        deliver_messages(harness, make_heartbeat(term=1 << 40))
        harness.inbox.tick()
    assert count_rejected(harness) == 3 * ELECTION_TICKS


def test_member_can_join_cluster_with_very_high_term() -> None:
    harness = InboxHarness(LOCAL_ID, LEADER_ID, PEER_ID)
    deliver_repeatedly(harness, make_heartbeat(term=1 << 40))
    assert harness.node.raft.term == 1 << 40


def test_unappliable_entries_are_not_appended() -> None:
    harness = make_follower()
    deliver_messages(harness, make_append(INVALID_ENTRY_DATA))
    assert (count_rejected(harness), harness.get_log_entries()) == (1, [])
    deliver_messages(harness, make_append(b"good"))
    assert [entry.data for entry in harness.get_log_entries()] == [b"good"]


def test_member_fails_if_leader_keeps_sending_unappliable_entry() -> None:
    harness = make_follower()
    with pytest.raises(ApplyError, match="nobody knows"):
        deliver_repeatedly(harness, make_heartbeat(), make_append(INVALID_ENTRY_DATA))
    assert harness.get_log_entries() == []


def test_unappliable_entry_at_existing_index_is_not_fatal() -> None:
    harness = make_follower()
    deliver_messages(harness, make_append(b"good"))
    for _ in range(3 * ELECTION_TICKS):
        deliver_messages(harness, make_append(INVALID_ENTRY_DATA))
        harness.inbox.tick()
    assert count_rejected(harness) == 3 * ELECTION_TICKS


def test_only_unappliable_entries_are_dropped_from_proposal() -> None:
    harness = InboxHarness(LOCAL_ID).become_leader()
    before = len(harness.get_log_entries())
    entries = [Entry(data=data) for data in (b"a", INVALID_ENTRY_DATA, b"b")]
    deliver_messages(harness, Message(MsgType.PROP, LOCAL_ID, PEER_ID, entries=entries))
    harness.inbox.flush_proposals(writing=False)
    harness.process_raft_output()
    assert [entry.data for entry in harness.get_log_entries()[before:]] == [b"a", b"b"]


ENCODED_PUT = pb.PutRequest(key=b"k", value=b"v").SerializeToString()
OVERFLOWING_VARINT = b"\xff" * 9 + b"\x7f"


def encode_nested_txn(put: bytes, depth: int = 45) -> bytes:
    """Encode a transaction request in which the put is nested ``depth`` levels deep."""
    txn = encode_delimited(2, encode_delimited(2, put))
    for _ in range(depth):
        txn = encode_delimited(2, encode_delimited(4, txn))
    return encode_request("txn", txn, encode_varint(7))


@pytest.mark.parametrize(
    ("data", "expected"),
    [
        (
            encode_request("put", ENCODED_PUT, encode_varint(1 << 60)),
            encode_request("put", ENCODED_PUT, encode_varint(1 << 60)),
        ),
        (
            encode_request("put", ENCODED_PUT + b"\x78" + OVERFLOWING_VARINT, encode_varint(7)),
            encode_request("put", ENCODED_PUT, encode_varint(7)),
        ),
        (
            encode_delimited(4, ENCODED_PUT) + b"\xa2\x06\x0b\x08" + OVERFLOWING_VARINT,
            encode_request("put", ENCODED_PUT, OVERFLOWING_VARINT[:9] + b"\1"),
        ),
        (
            encode_request("lease_revoke", b"\x08\x05\x78\x01", encode_varint(7)),
            encode_request("lease_revoke", b"\x08\x05", encode_varint(7)),
        ),
        (
            encode_nested_txn(ENCODED_PUT + b"\x78" + OVERFLOWING_VARINT),
            encode_nested_txn(ENCODED_PUT),
        ),
        (
            encode_nested_txn(ENCODED_PUT + b"\x78" + OVERFLOWING_VARINT, 100),
            encode_nested_txn(ENCODED_PUT, 100),
        ),
    ],
)
def test_forwarded_proposals_are_reencoded_canonically(
    data: bytes, expected: bytes, monkeypatch: pytest.MonkeyPatch
) -> None:
    harness = InboxHarness(LOCAL_ID).become_leader()
    monkeypatch.setattr(
        harness.inbox.filter,
        "_validate_entry",
        lambda entry: harness.proposer.decode_and_match_entry(entry.data),
    )
    deliver_messages(harness, Message(MsgType.PROP, LOCAL_ID, PEER_ID, entries=[Entry(data=data)]))
    harness.inbox.flush_proposals(writing=False)
    harness.process_raft_output()
    assert harness.get_log_entries()[-1].data == expected


def test_proposal_that_etcd_cannot_store_is_dropped(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    harness = InboxHarness(LOCAL_ID).become_leader()
    monkeypatch.setattr(
        harness.inbox.filter,
        "_validate_entry",
        lambda entry: harness.proposer.decode_and_match_entry(entry.data),
    )
    roles = (pb.AuthRoleAddRequest(name="r" * size) for size in (32_769, 32_768))
    entries = [
        Entry(data=encode_request("auth_role_add", role.SerializeToString(), encode_varint(7)))
        for role in roles
    ]
    before = len(harness.get_log_entries())
    deliver_messages(harness, Message(MsgType.PROP, LOCAL_ID, PEER_ID, entries=entries))
    harness.inbox.flush_proposals(writing=False)
    harness.process_raft_output()
    assert [entry.data for entry in harness.get_log_entries()[before:]] == [entries[1].data]


def test_warnings_about_forged_messages_are_rate_limited(monkeypatch: pytest.MonkeyPatch) -> None:
    lines: list[int] = []

    class FakeLogger:
        def warn(self, text: str, **fields: int) -> None:
            lines.append(fields["since_the_last_line"])

    monkeypatch.setattr(filter_module, "lg", FakeLogger())
    harness = make_follower()
    deliver_messages(harness, *[make_heartbeat(term=0)] * 1000)
    for _ in range(ELECTION_TICKS):
        harness.inbox.tick()
    deliver_messages(harness, make_heartbeat(term=0))
    assert lines == [1, 1000]
