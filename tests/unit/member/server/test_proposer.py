from __future__ import annotations

import pytest

from kvorum.common import errors
from kvorum.common.pb import etcdserverpb as pb
from kvorum.common.pb import membershippb
from kvorum.common.types import MemberID
from kvorum.member.server.consensus import proposer as module
from kvorum.member.server.consensus.proposer import Proposer
from kvorum.member.server.consensus.request import TAGS, RequestIds, decode_request
from kvorum.member.server.kv.operations import take_apart
from kvorum.member.server.kv.puts import parse_put
from tests.unit.member.server.server_kit import Asker


class Bench:
    """A proposer with a clock that the test moves, and a count of its wake-ups."""

    def __init__(self, max_request_bytes: int = 1000) -> None:
        self.now = 0.0
        self.woken = 0
        self.proposer = Proposer(
            RequestIds(MemberID(5), 0),
            max_request_bytes=max_request_bytes,
            clock=lambda: self.now,
        )
        self.proposer.wake = self._wake

    def _wake(self) -> None:
        self.woken += 1

    def put(self, key: bytes = b"k") -> Asker:
        caller = Asker()
        request = pb.PutRequest(key=key)
        self.proposer.propose("put", request, caller)
        return caller


@pytest.fixture
def bench() -> Bench:
    return Bench()


def test_a_batch_wakes_once_and_keeps_the_order(bench: Bench) -> None:
    bench.put(b"a")
    bench.put(b"b")
    entries = bench.proposer.take_batch()
    assert [decode_request(e.data)[2].key for e in entries] == [b"a", b"b"]  # type: ignore[index]
    assert [e.local.request.key for e in entries] == [b"a", b"b"]  # type: ignore[attr-defined]
    assert bench.woken == 1
    assert bench.proposer.take_batch() == []
    bench.put()
    assert bench.woken == 2


def test_a_request_waits_until_it_is_done(bench: Bench) -> None:
    caller = bench.put()
    (entry,) = bench.proposer.take_batch()
    request_id = entry.local.id  # type: ignore[attr-defined]
    assert decode_request(entry.data)[0] == request_id  # type: ignore[index]
    found = bench.proposer.done(request_id)
    assert found is not None
    assert found.caller is caller
    assert bench.proposer.done(request_id) is None


def test_too_large_is_measured_as_it_goes_into_the_log() -> None:
    bench = Bench(max_request_bytes=40)
    caller = bench.put(b"x" * 40)
    assert caller.answers == [errors.RequestTooLarge.message]
    assert bench.proposer.take_batch() == []
    fits = bench.put(b"x" * 10)
    assert fits.answers == []


@pytest.mark.parametrize("kind", ["auth_user_add", "auth_role_add"])
def test_no_name_is_longer_than_a_key_in_etcd_s_database(kind: str) -> None:
    """Every member of etcd's would end by it, at each start anew."""
    bench = Bench(max_request_bytes=100_000)
    field = pb.InternalRaftRequest.DESCRIPTOR.fields_by_name[kind]
    make = getattr(pb, field.message_type.name)
    caller = Asker()
    bench.proposer.propose(kind, make(name="é" * 16_384), caller)
    assert len(bench.proposer.take_batch()) == 1
    bench.proposer.propose(kind, make(name="é" * 16_385), caller)
    assert caller.answers == [errors.RequestTooLarge.message]
    assert bench.proposer.take_batch() == []


@pytest.mark.parametrize(("name", "limit"), [("MAX_WAITING", 2), ("MAX_WAITING_BYTES", 20)])
@pytest.mark.interpreted_only
def test_more_than_may_wait_is_refused(
    bench: Bench, monkeypatch: pytest.MonkeyPatch, name: str, limit: int
) -> None:
    monkeypatch.setattr(module, name, limit)
    callers = [bench.put() for _ in range(4)]
    refused = [c for c in callers if c.answers == [errors.RequestTooManyRequests.message]]
    assert refused
    assert callers[0].answers == []
    assert bench.proposer.failed == len(refused)
    for entry in bench.proposer.take_batch():
        bench.proposer.done(entry.local.id)  # type: ignore[attr-defined]
    assert bench.put().answers == []


def test_what_waited_too_long_is_given_up_and_the_rest_is_not(bench: Bench) -> None:
    old = bench.put()
    bench.now = 5.0
    young = bench.put()
    bench.proposer.expire(5.0, lambda started: errors.Timeout)
    assert old.answers == [errors.Timeout.message]
    assert young.answers == []
    assert len(bench.proposer.waiting) == 1


def test_closing_fails_all_that_wait_and_all_that_comes(bench: Bench) -> None:
    before = bench.put()
    bench.proposer.close(errors.Stopped)
    after = bench.put()
    assert before.answers == after.answers == [errors.Stopped.message]
    assert bench.proposer.take_batch() == []


UNREADABLE = b"\x78" + b"\xff" * 9 + b"\x7f"
"""Field 15, a number whose tenth byte is too large: our parser takes it, members of etcd end."""


@pytest.mark.parametrize("kind", TAGS)
def test_no_byte_of_a_client_s_gets_into_the_log_unread(bench: Bench, kind: str) -> None:
    """Whatever the kind, those to come included: nobody has to remember it."""
    field = pb.InternalRaftRequest.DESCRIPTOR.fields_by_name[kind]
    message = getattr(pb, field.message_type.name, None)
    if message is None:
        message = getattr(membershippb, field.message_type.name)
    request = message.FromString(UNREADABLE)
    carried = take_apart(request) if kind == "txn" else request
    if kind == "put":
        carried = parse_put(b"\n\1k\x12\1v" + UNREADABLE)
    bench.proposer.propose(kind, carried, Asker())
    (entry,) = bench.proposer.take_batch()
    assert b"\xff" * 9 not in entry.data
    assert decode_request(entry.data)[1] == kind
