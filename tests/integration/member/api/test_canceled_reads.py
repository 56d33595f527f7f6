"""Tests for reads that the client has canceled.

Reads that run to completion are tested in test_kv_rpcs.py.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from math import inf
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast
from unittest.mock import Mock

import pytest
from google.protobuf.message import Message

from kvorum._common.metrics.definitions import MemberMetricGroups
from kvorum._common.scheduler import FairScheduler
from kvorum._common.types import ANONYMOUS, LeaseID, MemberID
from kvorum._member.api.rpc.kv import KVService
from kvorum._member.api.rpc.unary import make_unary_method
from kvorum._member.backend import Backend
from kvorum._member.config import make_config
from kvorum._member.mvcc.store import Store
from kvorum._member.server.kv.response_header import ResponseHeaderEncoder
from kvorum._member.server.responses.chunked_reads import ChunkedReadScheduler
from kvorum._member.server.responses.latency_metrics import ReadLatencyRecorder
from kvorum._member.server.server import Server
from kvorum._wire.http2.server import GrpcMethod
from kvorum._wire.http2.server.call_memory import CallMemory
from kvorum._wire.http2.server.memory_budget import MemoryAccount, MemoryBudget
from kvorum._wire.pb import etcdserverpb as pb

pytestmark = pytest.mark.interpreted_only

KEY_COUNT = 500
RANGE_ALL_REQUEST = pb.RangeRequest(key=b"\0", range_end=b"\0")
COUNT_REQUEST = pb.RangeRequest(key=b"\0", range_end=b"\0", count_only=True)
TXN_REQUEST = pb.TxnRequest(success=[pb.RequestOp(request_range=RANGE_ALL_REQUEST)])


class ReadCountingStore:
    """Wraps a store and counts the reads."""

    def __init__(self, store: Store) -> None:
        self.store = store
        self.read_count = 0

    def __getattr__(self, name: str) -> Any:
        self.read_count += name == "snapshot"
        return getattr(self.store, name)


class FakeReadQueuingMember:
    """A fake member that stores `KEY_COUNT` keys. It queues linearizable reads, so that the test
    decides when they run."""

    def __init__(self, backend: Backend) -> None:
        self.store = ReadCountingStore(Store(backend))
        for number in range(KEY_COUNT):
            self.store.put(b"%04d" % number, b"", LeaseID(0))
        self.waiting: list[Callable[[], None]] = []
        header = ResponseHeaderEncoder(1, MemberID(2))
        scheduler = FairScheduler(cast(Any, SimpleNamespace(call_soon=self.waiting.append)))
        reads = ChunkedReadScheduler(cast(Store, self.store), header, scheduler, Mock())
        server = SimpleNamespace(
            state=SimpleNamespace(
                store=self.store,
                lessor=None,
                header=header,
                quota=SimpleNamespace(has_headroom=True),
                chunked_reads=reads,
                auth=SimpleNamespace(enabled=False),
            ),
            authn=SimpleNamespace(authenticator=SimpleNamespace(check_permission=lambda *_: None)),
            reporter=SimpleNamespace(calls=Mock()),
            consensus=SimpleNamespace(
                proposer=None,
                read_latency=ReadLatencyRecorder(MemberMetricGroups().server),
                reads=SimpleNamespace(
                    read=self._queue_read, wait_seconds=0.0, can_skip=lambda _: False
                ),
            ),
            maintenance=SimpleNamespace(
                slow_requests=SimpleNamespace(threshold=inf), no_space=None
            ),
            events=SimpleNamespace(on_key_read=None),
            config=make_config(),
            scheduler=scheduler,
        )
        kv = KVService(cast(Server, server))
        self.methods = {
            "Range": make_unary_method(pb.RangeRequest, kv.range),
            "Txn": make_unary_method(pb.TxnRequest, kv.txn),
            "RangeStream": GrpcMethod(kv.range_stream, streaming=True),
        }

    def _queue_read(self, run: Callable[[Any, Any], None], request: object, caller: object) -> None:
        self.waiting.append(lambda: run(request, caller))

    def dispatch_request(self, name: str, request: Message, call: FakeCancelingCall) -> None:
        """Pass the request to the handler of the named method."""
        method = self.methods[name]
        if method.streaming:
            method.handler(call)
            assert call.on_message is not None
            call.on_message(request.SerializeToString())
        else:
            method.handler(call, request.SerializeToString())


class FakeCancelingCall:
    """A fake call that the client cancels after `max_messages` messages."""

    principal = ANONYMOUS

    def __init__(self, max_messages: int = KEY_COUNT) -> None:
        self.conn = self
        self.memory = CallMemory(MemoryAccount(MemoryBudget()))
        self.done = False
        self.backlog = 0
        self.remaining_messages = max_messages
        self.on_message: Callable[[bytes], None] | None = None

    def send(self, message: bytes) -> None:
        assert not self.done
        self.remaining_messages -= 1
        self.done = not self.remaining_messages

    def can_write(self, size: int) -> bool:
        return not self.done

    def finish(self) -> None:
        self.done = True

    def reply(self, message: bytes) -> None:
        self.send(message)
        self.finish()


@pytest.fixture
def member(tmp_path: Path) -> Iterator[FakeReadQueuingMember]:
    backend = Backend(tmp_path / "kvorum.mdb")
    yield FakeReadQueuingMember(backend)
    backend.close()


@pytest.mark.parametrize(
    ("name", "request_"),
    [
        ("Range", RANGE_ALL_REQUEST),
        ("Txn", TXN_REQUEST),
        ("RangeStream", RANGE_ALL_REQUEST),
        ("RangeStream", COUNT_REQUEST),
    ],
)
def test_read_canceled_while_queued_is_not_executed(
    member: FakeReadQueuingMember, name: str, request_: Message
) -> None:
    active, canceled = FakeCancelingCall(), FakeCancelingCall()
    member.dispatch_request(name, request_, canceled)
    canceled.done = True
    member.dispatch_request(name, request_, active)
    first, second = member.waiting
    first()
    assert member.store.read_count == 0
    second()
    while len(member.waiting) > 2:  # produce the remaining chunks of the stream
        member.waiting.pop()()
    assert member.store.read_count > 0
    assert active.done


def test_canceled_stream_stops_reading(member: FakeReadQueuingMember) -> None:
    request = pb.RangeRequest(key=b"\0", range_end=b"\0", serializable=True)
    member.dispatch_request("RangeStream", request, FakeCancelingCall(max_messages=2))
    while member.waiting:
        member.waiting.pop()()
    assert member.store.read_count == 2
