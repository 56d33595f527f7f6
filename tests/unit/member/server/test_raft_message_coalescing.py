from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any

import pytest

from kvorum._common.types import Index, MemberID, Term
from kvorum._member.raft.types import Entry, Message, MsgType
from kvorum._member.server.consensus.outbox import (
    COMMIT_UPDATE_DELAY_SECONDS,
    NO_DELAY_WINDOW_SECONDS,
    RaftOutbox,
    drop_redundant_messages,
)

PEER_A, PEER_B = MemberID(1), MemberID(2)


def make_append(to: MemberID, index: int, entries: int = 0, **fields: Any) -> Message:
    return Message(
        MsgType.APP,
        to,
        term=fields.pop("term", Term(3)),
        index=Index(index),
        entries=[Entry() for _ in range(entries)],
        **fields,
    )


def make_append_response(to: MemberID, index: int, **fields: Any) -> Message:
    return Message(MsgType.APP_RESP, to, term=Term(3), index=Index(index), **fields)


def make_heartbeat(to: MemberID, context: bytes = b"") -> Message:
    return Message(MsgType.HEARTBEAT, to, term=Term(3), context=context)


def test_messages_to_different_peers_are_not_merged() -> None:
    messages = [make_append(PEER_A, 5), make_append(PEER_B, 5)]
    assert drop_redundant_messages(messages) == messages


def test_commit_update_is_merged_into_next_append() -> None:
    first, second = (
        make_append(PEER_A, 5, commit=Index(4)),
        make_append(PEER_A, 5, entries=2, commit=Index(5)),
    )
    other = make_append(PEER_B, 5)
    assert drop_redundant_messages([first, other, second]) == [other, second]


def test_appends_with_entries_are_never_dropped() -> None:
    messages = [
        make_append(PEER_A, 5, entries=1),
        make_append(PEER_A, 6, entries=1),
        make_append(PEER_A, 7),
    ]
    assert drop_redundant_messages(messages) == messages


def test_probe_at_lower_index_does_not_replace_append() -> None:
    messages = [make_append(PEER_A, 5), make_append(PEER_A, 3)]
    assert drop_redundant_messages(messages) == messages


def test_messages_from_different_terms_are_not_merged() -> None:
    messages = [make_append(PEER_A, 5, term=Term(2)), make_append(PEER_A, 5)]
    assert drop_redundant_messages(messages) == messages


def test_last_ack_supersedes_earlier_acks() -> None:
    assert drop_redundant_messages(
        [
            make_append_response(PEER_A, 5),
            make_append_response(PEER_A, 6),
            make_append_response(PEER_A, 9),
        ]
    ) == [make_append_response(PEER_A, 9)]


def test_rejections_are_not_merged_with_acks() -> None:
    messages = [make_append_response(PEER_A, 5, reject=True), make_append_response(PEER_A, 6)]
    assert drop_redundant_messages(messages) == messages
    messages = [make_append_response(PEER_A, 6), make_append_response(PEER_A, 5, reject=True)]
    assert drop_redundant_messages(messages) == messages


def test_last_heartbeat_supersedes_earlier_heartbeats() -> None:
    messages = [
        make_heartbeat(PEER_A, b"1"),
        make_heartbeat(PEER_B, b"1"),
        make_heartbeat(PEER_A, b"2"),
        make_heartbeat(PEER_B, b"2"),
    ]
    assert drop_redundant_messages(messages) == [
        make_heartbeat(PEER_A, b"2"),
        make_heartbeat(PEER_B, b"2"),
    ]


def test_other_messages_keep_their_order() -> None:
    vote = Message(MsgType.VOTE_RESP, PEER_A, term=Term(3))
    messages = [
        vote,
        make_append_response(PEER_A, 3),
        vote,
        make_heartbeat(PEER_A),
        make_append_response(PEER_A, 4),
    ]
    assert drop_redundant_messages(messages) == [
        vote,
        vote,
        make_heartbeat(PEER_A),
        make_append_response(PEER_A, 4),
    ]


class FakeTimerLoop:
    """A fake event loop that supports a single timer."""

    def __init__(self) -> None:
        self.now = 100.0
        self.timer: tuple[float, Callable[[], None]] | None = None

    def time(self) -> float:
        return self.now

    def call_at(self, when: float, callback: Callable[[], None]) -> FakeTimerLoop:
        assert self.timer is None, "a timer is already scheduled"
        self.timer = (when, callback)
        return self

    def call_later(self, delay: float, callback: Callable[[], None]) -> FakeTimerLoop:
        return self.call_at(self.now + delay, callback)

    def cancel(self) -> None:
        self.timer = None

    def advance(self, seconds: float) -> None:
        end = self.now + seconds
        while self.timer is not None and self.timer[0] <= end:
            (self.now, callback), self.timer = self.timer, None
            callback()
        self.now = end


class OutboxHarness:
    """An outbox whose outgoing messages are recorded."""

    def __init__(self) -> None:
        self.sent: list[Message] = []
        self.loop = FakeTimerLoop()
        self.outbox = RaftOutbox(self.sent.extend, self.loop)

    def send(self, *messages: Message) -> list[Message]:
        """Pass messages to the outbox and return those that it sends immediately."""
        del self.sent[:]
        self.outbox.send(messages)
        return list(self.sent)

    def advance_time(self, seconds: float) -> list[Message]:
        """Advance the clock and return the messages sent during that time."""
        del self.sent[:]
        self.loop.advance(seconds)
        return list(self.sent)


@pytest.fixture
def harness() -> Iterator[OutboxHarness]:
    harness = OutboxHarness()
    yield harness
    harness.outbox.stop()
    assert harness.loop.timer is None


def make_commit_update(to: MemberID, index: int) -> Message:
    return make_append(to, index, commit=Index(index))


def test_next_append_replaces_deferred_commit_update(harness: OutboxHarness) -> None:
    first, second = make_commit_update(PEER_A, 5), make_commit_update(PEER_B, 5)
    entries = make_append(PEER_A, 5, entries=1, commit=Index(5))
    assert harness.send(first, second) == []
    assert harness.send(entries) == [entries]
    assert harness.advance_time(1.0) == [second]


def test_commit_update_is_deferred_only_briefly(harness: OutboxHarness) -> None:
    harness.send(make_commit_update(PEER_A, 5))
    assert harness.advance_time(COMMIT_UPDATE_DELAY_SECONDS / 2) == []
    harness.send(last := make_commit_update(PEER_A, 6), other := make_commit_update(PEER_B, 6))
    # The newer update for peer A inherits the deadline of the update that it replaced.
    assert harness.advance_time(COMMIT_UPDATE_DELAY_SECONDS / 2) == [last]
    assert harness.advance_time(COMMIT_UPDATE_DELAY_SECONDS / 2) == [other]


def test_peer_with_waiting_client_gets_commit_update_immediately(harness: OutboxHarness) -> None:
    deferred, later, last = (
        make_commit_update(PEER_A, 5),
        make_commit_update(PEER_A, 6),
        make_commit_update(PEER_A, 7),
    )
    harness.send(deferred)
    harness.outbox.record_forwarded_request(PEER_A)
    assert harness.sent == [deferred]
    assert harness.send(later) == [later]
    harness.advance_time(NO_DELAY_WINDOW_SECONDS)
    assert harness.send(last) == []
    assert harness.advance_time(COMMIT_UPDATE_DELAY_SECONDS) == [last]


def test_probes_heartbeats_and_acks_are_not_deferred(harness: OutboxHarness) -> None:
    """An empty append is not always a commit update. The leader also sends one as a probe, to find
    out where a lagging member's log ends."""
    probe = make_append(PEER_A, 3, commit=Index(9))
    assert harness.send(probe, make_heartbeat(PEER_A), make_append_response(PEER_B, 4)) == [
        probe,
        make_heartbeat(PEER_A),
        make_append_response(PEER_B, 4),
    ]


def test_resent_entries_do_not_overtake_deferred_commit_update(harness: OutboxHarness) -> None:
    deferred, resent = (
        make_commit_update(PEER_A, 5),
        make_append(PEER_A, 3, entries=1, commit=Index(5)),
    )
    harness.send(deferred)
    assert harness.send(resent) == [deferred, resent]


def test_ack_is_repeated_only_after_heartbeat(harness: OutboxHarness) -> None:
    """If the first acknowledgment is lost, the leader sends a probe after each heartbeat. The
    response to that probe must not be dropped as a duplicate."""
    assert harness.send(make_append_response(PEER_A, 5)) == [make_append_response(PEER_A, 5)]
    assert harness.send(make_append_response(PEER_A, 5)) == []
    harness.send(Message(MsgType.HEARTBEAT_RESP, PEER_A, term=Term(3)))
    assert harness.send(make_append_response(PEER_A, 5)) == [make_append_response(PEER_A, 5)]


def test_response_to_stale_leader_is_repeated(harness: OutboxHarness) -> None:
    """If the only one were lost, the member could neither follow that leader nor depose it."""
    response = make_append_response(PEER_A, 0)
    assert harness.send(response) == [response]
    assert harness.send(response) == [response]


def test_rejections_and_acks_in_new_term_are_not_deduplicated(harness: OutboxHarness) -> None:
    later = Message(MsgType.APP_RESP, PEER_A, term=Term(4), index=Index(5))
    for message in (
        make_append_response(PEER_A, 5),
        make_append_response(PEER_A, 5, reject=True),
        make_append_response(PEER_A, 5, reject=True),
        later,
    ):
        assert harness.send(message) == [message]
