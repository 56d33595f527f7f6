from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any

import pytest

from kvorum.common.types import Index, MemberID, Term
from kvorum.member.raft.types import Entry, Message, MsgType
from kvorum.member.server.consensus.outbox import ASKED_SECONDS, NEWS_SECONDS, Outbox, condense

A, B = MemberID(1), MemberID(2)


def app(to: MemberID, index: int, entries: int = 0, **fields: Any) -> Message:
    return Message(
        MsgType.APP,
        to,
        term=fields.pop("term", Term(3)),
        index=Index(index),
        entries=[Entry() for _ in range(entries)],
        **fields,
    )


def resp(to: MemberID, index: int, **fields: Any) -> Message:
    return Message(MsgType.APP_RESP, to, term=Term(3), index=Index(index), **fields)


def beat(to: MemberID, context: bytes = b"") -> Message:
    return Message(MsgType.HEARTBEAT, to, term=Term(3), context=context)


def test_one_for_each_stays_as_it_is() -> None:
    messages = [app(A, 5), app(B, 5)]
    assert condense(messages) == messages


def test_a_commit_index_goes_with_the_entries_after_it() -> None:
    first, second = app(A, 5, commit=Index(4)), app(A, 5, entries=2, commit=Index(5))
    other = app(B, 5)
    assert condense([first, other, second]) == [other, second]


def test_entries_are_never_left_out() -> None:
    messages = [app(A, 5, entries=1), app(A, 6, entries=1), app(A, 7)]
    assert condense(messages) == messages


def test_a_probe_further_back_replaces_nothing() -> None:
    messages = [app(A, 5), app(A, 3)]
    assert condense(messages) == messages


def test_what_was_said_in_another_term_stands() -> None:
    messages = [app(A, 5, term=Term(2)), app(A, 5)]
    assert condense(messages) == messages


def test_the_last_acknowledgement_stands_for_those_before() -> None:
    assert condense([resp(A, 5), resp(A, 6), resp(A, 9)]) == [resp(A, 9)]


def test_a_rejection_asks_for_something() -> None:
    messages = [resp(A, 5, reject=True), resp(A, 6)]
    assert condense(messages) == messages
    messages = [resp(A, 6), resp(A, 5, reject=True)]
    assert condense(messages) == messages


def test_the_last_heartbeat_confirms_all_reads() -> None:
    messages = [beat(A, b"1"), beat(B, b"1"), beat(A, b"2"), beat(B, b"2")]
    assert condense(messages) == [beat(A, b"2"), beat(B, b"2")]


def test_all_else_goes_out_in_order() -> None:
    vote = Message(MsgType.VOTE_RESP, A, term=Term(3))
    messages = [vote, resp(A, 3), vote, beat(A), resp(A, 4)]
    assert condense(messages) == [vote, vote, beat(A), resp(A, 4)]


class Timer:
    """A loop with one timer."""

    def __init__(self) -> None:
        self.now = 100.0
        self.due: tuple[float, Callable[[], None]] | None = None

    def time(self) -> float:
        return self.now

    def call_at(self, when: float, callback: Callable[[], None]) -> Timer:
        assert self.due is None, "one timer is enough"
        self.due = (when, callback)
        return self

    def call_later(self, delay: float, callback: Callable[[], None]) -> Timer:
        return self.call_at(self.now + delay, callback)

    def cancel(self) -> None:
        self.due = None

    def advance(self, seconds: float) -> None:
        end = self.now + seconds
        while self.due is not None and self.due[0] <= end:
            (self.now, callback), self.due = self.due, None
            callback()
        self.now = end


class Sender:
    """An outbox, and what left it."""

    def __init__(self) -> None:
        self.sent: list[Message] = []
        self.loop = Timer()
        self.outbox = Outbox(self.sent.extend, self.loop)  # type: ignore[arg-type]

    def send(self, *messages: Message) -> list[Message]:
        """What leaves at once."""
        del self.sent[:]
        self.outbox.send(messages)
        return list(self.sent)

    def wait(self, seconds: float) -> list[Message]:
        """What leaves meanwhile."""
        del self.sent[:]
        self.loop.advance(seconds)
        return list(self.sent)


@pytest.fixture
def sender() -> Iterator[Sender]:
    sender = Sender()
    yield sender
    sender.outbox.stop()
    assert sender.loop.due is None


def news(to: MemberID, index: int) -> Message:
    return app(to, index, commit=Index(index))


def test_the_next_entries_bring_the_commit_index(sender: Sender) -> None:
    first, second = news(A, 5), news(B, 5)
    entries = app(A, 5, entries=1, commit=Index(5))
    assert sender.send(first, second) == []
    assert sender.send(entries) == [entries]
    assert sender.wait(1.0) == [second]


def test_a_commit_index_waits_but_a_moment(sender: Sender) -> None:
    sender.send(news(A, 5))
    assert sender.wait(NEWS_SECONDS / 2) == []
    sender.send(last := news(A, 6), other := news(B, 6))
    assert sender.wait(NEWS_SECONDS / 2) == [last]  # newer, and no later for that
    assert sender.wait(NEWS_SECONDS / 2) == [other]


def test_who_has_a_client_that_waits_is_told_at_once(sender: Sender) -> None:
    kept, later, last = news(A, 5), news(A, 6), news(A, 7)
    sender.send(kept)
    sender.outbox.asked(A)
    assert sender.sent == [kept]
    assert sender.send(later) == [later]
    sender.wait(ASKED_SECONDS)
    assert sender.send(last) == []
    assert sender.wait(NEWS_SECONDS) == [last]


def test_what_asks_for_an_answer_does_not_wait(sender: Sender) -> None:
    """An append without entries also finds out what a member has that lags behind."""
    probe = app(A, 3, commit=Index(9))
    assert sender.send(probe, beat(A), resp(B, 4)) == [probe, beat(A), resp(B, 4)]


def test_entries_from_further_back_do_not_overtake(sender: Sender) -> None:
    kept, again = news(A, 5), app(A, 3, entries=1, commit=Index(5))
    sender.send(kept)
    assert sender.send(again) == [kept, again]


def test_an_acknowledgement_is_repeated_only_after_a_heartbeat(sender: Sender) -> None:
    """The first one may have been lost, and the leader then probes after each heartbeat."""
    assert sender.send(resp(A, 5)) == [resp(A, 5)]
    assert sender.send(resp(A, 5)) == []
    sender.send(Message(MsgType.HEARTBEAT_RESP, A, term=Term(3)))
    assert sender.send(resp(A, 5)) == [resp(A, 5)]


def test_a_rejection_or_another_term_is_not_a_repetition(sender: Sender) -> None:
    later = Message(MsgType.APP_RESP, A, term=Term(4), index=Index(5))
    for message in (resp(A, 5), resp(A, 5, reject=True), resp(A, 5, reject=True), later):
        assert sender.send(message) == [message]
