"""Reads that nobody waits for any more. What reads answer is in embed/test_kv_rpcs.py."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from math import inf
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

import pytest
from google.protobuf.message import Message

from kvorum.common.config import make_config
from kvorum.common.h2.server import Method
from kvorum.common.pb import etcdserverpb as pb
from kvorum.common.telemetry import Telemetry
from kvorum.common.types import ANONYMOUS, LeaseID, MemberID
from kvorum.member.api.rpc.kv import KVService
from kvorum.member.api.rpc.unary import unary
from kvorum.member.backend import Backend
from kvorum.member.mvcc.store import Store
from kvorum.member.server.kv.header import HeaderWriter
from kvorum.member.server.server import Server

pytestmark = pytest.mark.interpreted_only

KEYS = 500
ALL = pb.RangeRequest(key=b"\0", range_end=b"\0")
COUNT = pb.RangeRequest(key=b"\0", range_end=b"\0", count_only=True)
TXN = pb.TxnRequest(success=[pb.RequestOp(request_range=ALL)])


class Asked:
    """A store, and how often it was asked for keys."""

    def __init__(self, store: Store) -> None:
        self.store = store
        self.times = 0

    def __getattr__(self, name: str) -> Any:
        self.times += name in ("range_kvs", "slices", "count")
        return getattr(self.store, name)


class Member:
    """A member with ``KEYS`` keys that answers linearizable reads when the test says so."""

    def __init__(self, backend: Backend) -> None:
        self.store = Asked(Store(backend))
        for number in range(KEYS):
            self.store.put(b"%04d" % number, b"", LeaseID(0))
        self.waiting: list[Callable[[], None]] = []
        server = SimpleNamespace(
            state=SimpleNamespace(
                store=self.store,
                lessor=None,
                header=HeaderWriter(1, MemberID(2)),
                quota=SimpleNamespace(ample=True),
                long_reads=None,
                auth=SimpleNamespace(enabled=False),
            ),
            users=SimpleNamespace(callers=SimpleNamespace(check_permission=lambda *_: None)),
            reporter=SimpleNamespace(calls=None),
            consensus=SimpleNamespace(
                proposer=None,
                reads=SimpleNamespace(read=self._read, waited=0.0),
            ),
            telemetry=Telemetry(),
            upkeep=SimpleNamespace(late=SimpleNamespace(limit=inf), no_space=None),
            config=make_config(),
            loop=SimpleNamespace(call_soon=self.waiting.append),
        )
        kv = KVService(cast(Server, server))
        self.methods = {
            "Range": unary(pb.RangeRequest, kv.range),
            "Txn": unary(pb.TxnRequest, kv.txn),
            "RangeStream": Method(kv.range_stream, streaming=True),
        }

    def _read(self, run: Callable[[Any, Any], None], request: object, caller: object) -> None:
        self.waiting.append(lambda: run(request, caller))

    def call(self, name: str, request: Message, call: Call) -> None:
        """The request arrives."""
        method = self.methods[name]
        if method.streaming:
            method.handler(call)
            assert call.on_message is not None
            call.on_message(request.SerializeToString())
        else:
            method.handler(call, request.SerializeToString())


class Call:
    """A call whose client gives up after so many messages."""

    principal = ANONYMOUS

    def __init__(self, patience: int = KEYS) -> None:
        self.conn = self
        self.done = False
        self.backlog = 0
        self.patience = patience
        self.on_message: Callable[[bytes], None] | None = None

    def send(self, message: bytes) -> None:
        assert not self.done
        self.patience -= 1
        self.done = not self.patience

    def charge(self, cost: int) -> None:
        pass

    retain = charge

    def writable(self, size: int) -> bool:
        return not self.done

    def finish(self) -> None:
        self.done = True

    def reply(self, message: bytes) -> None:
        self.send(message)
        self.finish()


@pytest.fixture
def member(tmp_path: Path) -> Iterator[Member]:
    backend = Backend(tmp_path / "kvorum.mdb")
    yield Member(backend)
    backend.close()


@pytest.mark.parametrize(
    ("name", "request_"),
    [("Range", ALL), ("Txn", TXN), ("RangeStream", ALL), ("RangeStream", COUNT)],
)
def test_a_read_that_was_given_up_while_it_waited_is_not_carried_out(
    member: Member, name: str, request_: Message
) -> None:
    wanted, given_up = Call(), Call()
    member.call(name, request_, given_up)
    given_up.done = True
    member.call(name, request_, wanted)
    first, second = member.waiting
    first()
    assert member.store.times == 0
    second()
    while len(member.waiting) > 2:  # the next chunks of a stream
        member.waiting.pop()()
    assert member.store.times > 0
    assert wanted.done


def test_a_stream_that_is_given_up_on_the_way_reads_no_further(member: Member) -> None:
    request = pb.RangeRequest(key=b"\0", range_end=b"\0", serializable=True)
    member.call("RangeStream", request, Call(patience=2))
    while member.waiting:
        member.waiting.pop()()
    assert member.store.times == 2
