"""JSON on its way to clients: in order, as fast as they read, and in their share of each turn."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from unittest.mock import Mock

import pytest

from kvorum.common.h2.server import HttpRequest
from kvorum.common.h2.server.budget import Account, MemoryBudget
from kvorum.common.pb import etcdserverpb as pb
from kvorum.member.api import shares as shares_module
from kvorum.member.api.gateway.answers import Lines
from kvorum.member.api.gateway.output import MOST_UNREAD, Output
from kvorum.member.api.shares import Shares
from tests.harness.loops import story


class Reader:
    """A client that reads only if ``takes`` is set."""

    def __init__(self) -> None:
        self.takes = True
        self.got: list[bytes] = []
        self.how = ""
        self.backlog = 0
        self.on_writable: Callable[[], None] | None = None
        self.on_cancel: Callable[[], None] | None = None
        self.stuck = False

    def begin(self, status: int, headers: object, length: int | None) -> None: ...

    def write(self, data: bytes) -> None:
        self.got.append(data)
        self.backlog += 0 if self.takes else len(data)

    write_now = write

    def read(self) -> None:
        self.backlog = 0
        assert self.on_writable is not None
        self.on_writable()

    def end(self) -> None:
        self.how = "complete"

    def abort(self) -> None:
        self.how = "broken off"


class Bench:
    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        # One step in each turn of the loop.
        monkeypatch.setattr(shares_module, "TURN_SECONDS", 0.0)
        self.shares = Shares(asyncio.get_running_loop())
        self.failures: list[BaseException] = []
        self.reader = Reader()
        self.output = self.another("a")

    def another(self, client: str) -> Output:
        account = Account(MemoryBudget())
        return Output(self.shares, client, account, lambda _, error: self.failures.append(error))


async def turns(count: int) -> None:
    for _ in range(count):
        await asyncio.sleep(0)


@story
async def test_messages_come_in_order_and_clients_take_turns(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    bench = Bench(monkeypatch)
    bench.output.put(9, iter([b"1", b"", b"2"]))
    bench.output.put(9, iter([b"3"] * 100))
    bench.output.end()
    bench.output.put(9, iter([b"too late"]))
    other = Reader()
    beside = bench.another("b")
    beside.put(1, iter([b"short"]))
    beside.end()
    bench.output.open(bench.reader)
    beside.open(other)
    await turns(10)
    assert other.how == "complete"
    assert len(bench.reader.got) < 10
    await turns(200)
    assert bench.reader.got == [b"1", b"2", *[b"3"] * 100]
    assert (bench.reader.how, bench.output.backlog) == ("complete", 0)


@story
async def test_nothing_is_made_for_a_client_that_does_not_read(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    bench = Bench(monkeypatch)
    drained: list[int] = []
    bench.output.on_drained = lambda: drained.append(1)
    bench.reader.takes = False
    bench.output.put(500, iter([b"x" * MOST_UNREAD, b"y", b"z"]))
    bench.output.open(bench.reader)
    await turns(20)
    assert len(bench.reader.got) == 2
    assert bench.output.backlog == MOST_UNREAD + 1 + 500
    assert not drained
    bench.reader.read()
    await turns(20)
    assert len(bench.reader.got) == 3
    assert drained


@story
async def test_an_answer_that_cannot_be_made_is_broken_off(monkeypatch: pytest.MonkeyPatch) -> None:
    """The client must not take what it has for the whole answer."""

    def broken() -> Iterator[bytes]:
        yield b"half"
        raise KeyError("no such field")

    bench = Bench(monkeypatch)
    bench.output.put(9, broken())
    bench.output.end()
    bench.output.open(bench.reader)
    await turns(10)
    assert (bench.reader.got, bench.reader.how) == ([b"half"], "broken off")
    assert isinstance(bench.failures[0], KeyError)
    assert bench.output.backlog == 0


@story
@pytest.mark.interpreted_only
async def test_no_json_is_made_for_a_client_that_has_gone(monkeypatch: pytest.MonkeyPatch) -> None:
    bench = Bench(monkeypatch)
    request = HttpRequest("POST", "/v3/watch", "", [], b"", "1.1")
    request.account = Account(MemoryBudget())
    lines = Lines(pb.SnapshotResponse, bench.shares, request, lambda *_: None)
    lines.call = Mock()
    lines.send(pb.SnapshotResponse(blob=b"x" * 1_000_000).SerializeToString())
    write = (await lines.response).body
    assert callable(write)
    write(bench.reader)
    await turns(4)
    assert bench.reader.on_cancel is not None
    bench.reader.on_cancel()
    got = len(bench.reader.got)
    await turns(20)
    assert len(bench.reader.got) == got
    lines.call.reset.assert_called_once()
