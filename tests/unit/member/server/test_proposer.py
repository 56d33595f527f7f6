from __future__ import annotations

import pytest

from kvorum._common import errors
from kvorum._common.types import MemberID
from kvorum._member.server.consensus.proposer import Proposer
from kvorum._member.server.consensus.request_codec import (
    REQUEST_TAGS,
    RequestIdGenerator,
    decode_request,
)
from kvorum._wire.pb import etcdserverpb as pb
from kvorum._wire.pb import membershippb
from tests.unit.member.server.caller_and_store_fixtures import MessageRecordingCaller


class ProposerHarness:
    """A proposer with a fake clock and a wake-up counter."""

    def __init__(self, max_request_bytes: int = 1000) -> None:
        self.now = 0.0
        self.wake_count = 0
        self.proposer = Proposer(
            RequestIdGenerator(MemberID(5), 0),
            max_request_bytes=max_request_bytes,
            clock=lambda: self.now,
        )
        self.proposer.wake = self._wake

    def _wake(self) -> None:
        self.wake_count += 1

    def propose_put(self, key: bytes = b"k") -> MessageRecordingCaller:
        caller = MessageRecordingCaller()
        request = pb.PutRequest(key=key)
        self.proposer.propose("put", request, caller)
        return caller


@pytest.fixture
def harness() -> ProposerHarness:
    return ProposerHarness()


def test_batch_wakes_once_and_preserves_order(harness: ProposerHarness) -> None:
    harness.propose_put(b"a")
    harness.propose_put(b"b")
    entries = harness.proposer.take_batch()
    assert [decode_request(e.data)[2].steps[0].key for e in entries] == [b"a", b"b"]
    assert [e.local.request.steps[0].key for e in entries] == [b"a", b"b"]
    assert harness.wake_count == 1
    assert harness.proposer.take_batch() == []
    harness.propose_put()
    assert harness.wake_count == 2


def test_proposal_is_pending_until_completed(harness: ProposerHarness) -> None:
    caller = harness.propose_put()
    (entry,) = harness.proposer.take_batch()
    request_id = entry.local.id
    assert decode_request(entry.data)[0] == request_id
    proposal = harness.proposer.pop_pending(request_id)
    assert proposal is not None
    assert proposal.caller is caller
    assert harness.proposer.pop_pending(request_id) is None


def test_size_limit_applies_to_encoded_entry() -> None:
    harness = ProposerHarness(max_request_bytes=40)
    caller = harness.propose_put(b"x" * 40)
    assert caller.responses == [errors.RequestTooLarge.message]
    assert harness.proposer.take_batch() == []
    fits = harness.propose_put(b"x" * 10)
    assert fits.responses == []


@pytest.mark.parametrize("kind", ["auth_user_add", "auth_role_add"])
def test_user_and_role_names_are_limited_to_bbolt_key_size(kind: str) -> None:
    """A longer name would crash every etcd member, both when the request is first applied and on
    every restart."""
    harness = ProposerHarness(max_request_bytes=100_000)
    field = pb.InternalRaftRequest.DESCRIPTOR.fields_by_name[kind]
    request_type = getattr(pb, field.message_type.name)
    caller = MessageRecordingCaller()
    harness.proposer.propose(kind, request_type(name="é" * 16_384), caller)
    assert len(harness.proposer.take_batch()) == 1
    harness.proposer.propose(kind, request_type(name="é" * 16_385), caller)
    assert caller.responses == [errors.RequestTooLarge.message]
    assert harness.proposer.take_batch() == []


def test_only_timed_out_proposals_expire(harness: ProposerHarness) -> None:
    old = harness.propose_put()
    harness.now = 5.0
    recent = harness.propose_put()
    harness.proposer.expire(5.0, lambda *_: errors.Timeout)
    assert old.responses == [errors.Timeout.message]
    assert recent.responses == []
    assert len(harness.proposer.pending) == 1


def test_close_fails_pending_and_future_proposals(harness: ProposerHarness) -> None:
    before = harness.propose_put()
    harness.proposer.close(errors.Stopped)
    after = harness.propose_put()
    assert before.responses == after.responses == [errors.Stopped.message]
    assert harness.proposer.take_batch() == []


OVERFLOWING_VARINT_FIELD = b"\x78" + b"\xff" * 9 + b"\x7f"
"""An unknown field (number 15) whose varint value overflows 64 bits. Kvorum can parse this field,
but etcd crashes on it."""


@pytest.mark.parametrize("kind", REQUEST_TAGS)
def test_unknown_fields_never_reach_log(harness: ProposerHarness, kind: str) -> None:
    """The test iterates over all request types, so new types are covered automatically."""
    field = pb.InternalRaftRequest.DESCRIPTOR.fields_by_name[kind]
    message = getattr(pb, field.message_type.name, None)
    if message is None:
        message = getattr(membershippb, field.message_type.name)
    request = message.FromString(OVERFLOWING_VARINT_FIELD)
    harness.proposer.propose(kind, request, MessageRecordingCaller())
    (entry,) = harness.proposer.take_batch()
    assert b"\xff" * 9 not in entry.data
    assert decode_request(entry.data)[1] == kind


def test_wrapped_transaction_is_applied_as_its_client_sent_it(harness: ProposerHarness) -> None:
    """The entry may be decoded again, but the wrapper must not appear in the response."""
    request = pb.TxnRequest()
    request.success.add().request_txn.success.add().request_put.key = b"k"
    harness.proposer.propose("txn", request, MessageRecordingCaller())
    (entry,) = harness.proposer.take_batch()
    logged = pb.InternalRaftRequest.FromString(entry.data).txn
    assert not logged.compare
    assert [op.request_txn for op in logged.success] == [request]
    assert [op.request_put.key for op in logged.failure] == [b"k"]
    decoded = harness.proposer.decode_and_match_entry(entry.data)
    assert decoded.request.encoded == request.SerializeToString()
