"""Nobody gets more than a share of a turn of the loop, or of what all may have under way."""

from __future__ import annotations

import asyncio
import socket
from collections import Counter

import pytest

from kvorum.common import errors
from kvorum.common.h2.core import frames
from kvorum.common.h2.core.limits import CALL_COST, Limits
from kvorum.common.h2.server import Call, Method
from kvorum.common.h2.server import server as engine
from kvorum.common.h2.server.budget import Account, MemoryBudget
from kvorum.common.h2.server.call import CALL_MEMORY
from kvorum.common.h2.server.connection import ServerConnection
from kvorum.common.pb import etcdserverpb as pb
from kvorum.common.types import MemberID
from kvorum.member.server.consensus.proposer import NOBODY, Proposer
from kvorum.member.server.consensus.request import RequestIds
from tests.harness.channels import Channel
from tests.harness.loops import run, story, until
from tests.integration.common.h2.h2site import serving
from tests.integration.common.h2.h2wire import Wire, answer, grpc
from tests.integration.common.h2.test_http import HOST, Http1Wire, ok

LIMITS = Limits()
NOW, HOLD, STREAM = "/t.S/Now", "/t.S/Hold", "/t.S/Stream"


class HastyWire(Wire):
    """A server that has time for one call in a turn."""

    def send(self, data: bytes) -> list[str]:
        self.conn.receive(data, self.now, 0.0)
        return self.flush()

    def turn(self) -> list[str]:
        assert self.conn.behind
        return self.send(b"")


# Without sockets


def test_requests_wait_for_the_next_turn() -> None:
    wire = HastyWire()
    assert wire.send(b"".join(map(wire.request, (1, 3, 5)))) == answer(1, b"hello")
    assert wire.turn() == answer(3, b"hello")
    assert wire.turn() == answer(5, b"hello")
    assert not wire.conn.behind


@pytest.mark.parametrize("apart", [False, True])
def test_messages_of_one_stream_take_their_turns(apart: bool) -> None:
    """Whether they come in a frame of their own each, or all in one."""
    wire = HastyWire()
    wire.send(wire.head(1, STREAM))
    wire.turn() if wire.conn.behind else None
    messages = [grpc(b"%d" % number) for number in range(3)]
    if apart:
        raw = b"".join(wire.data(1, message) for message in messages) + wire.data(1, b"", end=True)
    else:
        raw = wire.data(1, b"".join(messages), end=True)
    wire.send(raw + wire.request(3))
    assert wire.seen == ["message b'0'"]
    wire.turn()
    assert wire.seen == ["message b'0'", "message b'1'"]
    lines: list[str] = []
    while wire.conn.behind:
        lines += wire.turn()
    assert wire.seen == ["message b'0'", "message b'1'", "message b'2'", "end"]
    assert lines == answer(3, b"hello")


def test_a_stream_that_goes_on_reading_has_the_owner_called() -> None:
    """It may do so at any time, when this turn's share is long used up."""
    wire = HastyWire()
    wire.send(wire.head(1, STREAM))
    wire.calls[0].pause_reading()
    wire.send(wire.data(1, grpc(b"a") + grpc(b"b")))
    assert wire.seen == []
    assert not wire.conn.behind
    wire.calls[0].resume_reading()
    assert wire.seen == ["message b'a'"]
    assert wire.woken == 1
    wire.flush()
    wire.turn()
    assert wire.seen == ["message b'a'", "message b'b'"]
    assert not wire.conn.behind


def test_a_fault_ends_the_connection_in_its_turn() -> None:
    wire = HastyWire()
    raw = wire.request(1) + frames.frame(frames.DATA, 0, 0, b"") + wire.request(3)
    assert wire.send(raw) == answer(1, b"hello")
    assert wire.turn()[0].startswith("GOAWAY 0 last=1 PROTOCOL_ERROR")
    assert not wire.conn.behind


def test_input_that_waits_is_not_taken_for_input_that_does_not_come() -> None:
    limits = Limits(keepalive_interval=60.0, keepalive_timeout=20.0)
    wire = HastyWire(limits=limits)
    wire.send(b"".join(map(wire.request, (1, 3, 5)))[:-3])
    assert wire.tick(limits.header_timeout + 1) == []
    assert wire.tick(100) == []  # nor is the client pinged while its answer would not be read
    assert wire.turn() == answer(3, b"hello")
    assert wire.turn() == []
    assert not wire.conn.behind
    assert wire.tick(limits.header_timeout - 1) == []
    assert wire.tick(2) == ["GOAWAY 0 last=5 ENHANCE_YOUR_CALM frame not completed in time"]


def test_a_deadline_counts_from_the_arrival() -> None:
    wire = HastyWire()
    first = wire.request(1)
    timed = wire.head(3, HOLD, ("grpc-timeout", "10S")) + wire.data(3, grpc(b""), end=True)
    wire.send(first + timed)
    wire.now += 8
    wire.turn()
    assert wire.deadlines.next_due == pytest.approx(wire.now + 2, abs=0.1)


# What is under way

FEW = Limits(max_under_way=2 * CALL_COST, small_share=CALL_COST)


def test_a_client_waits_for_answers_before_it_may_ask_more() -> None:
    wire = Wire(limits=FEW)
    raw = b"".join(wire.request(sid, b"", path=HOLD) for sid in range(1, 11, 2))
    wire.send(raw + wire.request(11))
    assert len(wire.calls) == 3  # the last one begun was within the limit
    assert wire.conn.behind
    assert wire.conn.choked
    wire.calls[1].reply(b"a")
    assert wire.flush() == answer(3, b"a")
    assert not wire.conn.choked
    wire.send(b"")
    assert len(wire.calls) == 4
    assert wire.conn.choked
    for call in wire.calls[2:]:
        call.fail(3, "no")
    assert wire.send(b"")[-3:] == answer(11, b"hello")
    assert not wire.conn.behind
    wire.calls[0].reply(b"")
    wire.calls[4].reply(b"")
    assert wire.conn.under_way == wire.conn.account.budget.requests == 0


@pytest.mark.parametrize("end", ["reset", "deadline", "lost"])
def test_calls_that_are_given_up_do_not_count(end: str) -> None:
    wire = Wire(limits=FEW)
    wire.send(wire.head(1, HOLD, ("grpc-timeout", "1S")) + wire.data(1, grpc(b""), end=True))
    assert wire.conn.under_way == CALL_COST
    if end == "reset":
        wire.send(frames.rst_stream(1, 8))
    elif end == "deadline":
        wire.tick(2)
    else:
        wire.conn.lost()
    assert wire.conn.under_way == wire.conn.running == 0


def test_a_canceled_write_counts_until_it_has_left_the_log() -> None:
    proposer = Proposer(RequestIds(MemberID(1), 0), max_request_bytes=1000, clock=lambda: 0.0)
    method = Method(lambda call, _: proposer.propose("put", pb.PutRequest(key=b"k"), call))
    wire = Wire({"/t.S/Put": method}, FEW)
    sids = range(1, 21, 2)
    wire.send(b"".join(wire.request(n, b"", "/t.S/Put") + frames.rst_stream(n, 8) for n in sids))
    assert len(proposer.waiting) == 3
    assert wire.conn.choked
    woken = wire.woken
    for proposal in proposer.waiting.values():
        proposal.caller = NOBODY  # the log of slow requests replaces callers, too
    proposer.done(next(iter(proposer.waiting)))
    assert (wire.conn.choked, wire.woken) == (False, woken + 1)
    wire.conn.lost()
    proposer.close(errors.Stopped)
    budget = wire.conn.account.budget
    assert wire.conn.under_way == budget.requests == budget.calls == 0


def test_calls_that_wait_for_other_clients_keep_nobody_waiting() -> None:
    """As those for a lock do: the client must be able to give back the one that it has."""
    wire = Wire({"/t.S/Lock": Method(lambda call, message: call.settle())}, FEW)
    wire.send(b"".join(wire.request(sid, path="/t.S/Lock") for sid in range(1, 41, 2)))
    assert len(wire.conn.streams) == 20
    assert not wire.conn.choked
    wire.conn.lost()
    assert wire.conn.under_way == wire.conn.running == 0


def test_each_connection_gets_a_few_calls_when_others_have_too_many() -> None:
    budget = MemoryBudget(40 * CALL_MEMORY)  # congested by more than ten calls
    wire = Wire(budget=budget)
    other = ServerConnection(
        wire.conn.service, wire.limits, lambda: None, wire.now, account=Account(budget)
    )
    sids = range(1, 201, 2)
    requests = b"".join(wire.request(sid, b"", path=HOLD) for sid in sids)
    wire.send(requests)
    assert len(wire.calls) == LIMITS.small_share // CALL_COST + 1
    assert wire.conn.choked
    wire.calls.clear()
    client = Wire(greet=False)
    other.receive(frames.PREFACE + frames.settings({}), wire.now)
    other.receive(b"".join(client.request(sid, b"", path=HOLD) for sid in sids), wire.now)
    assert len(wire.calls) == LIMITS.small_share // CALL_COST + 1


# HTTP/1.1

GET = b"GET /a HTTP/1.1\r\n" + HOST + b"\r\n"
MANY = 1000


class HastyHttp1(Http1Wire):
    def send(self, data: bytes) -> str:
        self.conn.receive(data, self.now, 0.0)
        return self.flush()


def test_pipelined_requests_take_their_turns() -> None:
    wire = HastyHttp1()
    answers = wire.send(GET * MANY)
    assert 0 < len(wire.requests) < MANY // 3
    turns = 1
    while wire.conn.behind:
        answers += wire.send(b"")
        turns += 1
    assert turns > 3
    assert answers == ok("GET /a? 0") * MANY


@pytest.mark.parametrize("how", ["half-closed", "drained"])
def test_requests_that_have_arrived_are_answered_before_the_end(how: str) -> None:
    wire = HastyHttp1()
    answers = wire.send(GET * MANY)
    if how == "drained":
        wire.conn.drain(wire.now)
    else:
        assert wire.conn.finish()
    assert not wire.conn.closed
    while wire.conn.behind:
        answers += wire.send(b"")
    assert answers == ok("GET /a? 0") * (MANY - 1) + ok("GET /a? 0", last="close")
    assert wire.conn.closed


def test_requests_behind_a_slow_one_are_not_read_ahead() -> None:
    wire = Http1Wire()
    wire.send(GET.replace(b"/a", b"/keep") + GET * MANY)
    assert wire.conn.behind
    assert wire.conn.choked
    assert len(wire.conn._waiting) < MANY // 3
    wire.kept[0].begin(204, [], 0)
    wire.kept[0].end()
    assert not wire.conn.choked
    wire.send(b"")
    assert len(wire.requests) == MANY + 1


def test_what_follows_a_refused_request_is_dropped() -> None:
    wire = HastyHttp1()
    assert wire.send(b"NONSENSE\r\n\r\n" + GET * MANY).startswith("HTTP/1.1 400")
    assert not wire.conn.behind


# With sockets


@story
async def test_a_flood_of_one_client_keeps_nobody_waiting() -> None:
    flood = 5000
    order: list[bytes] = []

    def note(call: Call, message: bytes) -> None:
        order.append(message)
        call.reply(message)

    async with serving(Limits(turn_seconds=0.0)) as site:
        site.methods["/t.S/Note"] = Method(note)
        client = Wire(greet=False)
        reader, writer = await asyncio.open_connection("127.0.0.1", site.port)
        raw = [client.request(sid, b"flood", "/t.S/Note") for sid in range(1, 2 * flood, 2)]
        async with Channel("127.0.0.1", site.port) as channel:
            await channel.unary(NOW, b"")
            writer.write(frames.PREFACE + frames.settings({}) + b"".join(raw))
            await until(lambda: order)
            for _ in range(10):
                begun = len(order)
                await channel.unary("/t.S/Note", b"other")
                assert len(order) - begun < 10
            while len(order) < flood + 10:
                await reader.read(1 << 20)
        writer.close()


def test_a_stream_that_goes_on_reading_gets_all_that_has_arrived() -> None:
    """Though its connection brings nothing more, and this turn's share is long used up."""
    seen: list[bytes] = []
    calls: list[Call] = []

    def take(call: Call) -> None:
        calls.append(call)
        call.pause_reading()
        call.on_message = seen.append
        call.on_end = call.finish

    async def story() -> None:
        async with serving(Limits(turn_seconds=0.0)) as site:
            site.methods["/t.S/Take"] = Method(take, streaming=True)
            async with Channel("127.0.0.1", site.port) as channel:
                call = await channel.stream("/t.S/Take")
                for number in range(5):
                    await call.send(b"%d" % number)
                await call.end()
                await until(lambda: calls and calls[0].peer_done)
                await channel.unary(NOW, b"")  # and all that the client has to say of it
                calls[0].resume_reading()
                assert await call.recv() is None

    run(story())
    assert seen == [b"0", b"1", b"2", b"3", b"4"]


@pytest.mark.parametrize("patient", [False, True])
@story
async def test_what_a_client_has_sent_is_dropped_when_it_has_gone(patient: bool) -> None:
    """Whether it goes before it was accepted, or while its requests take their turns."""
    order: list[bytes] = []
    async with serving(Limits(turn_seconds=0.0)) as site:
        site.methods["/t.S/Note"] = Method(lambda call, message: order.append(message))
        client = Wire(greet=False)
        raw = [client.request(sid, b"", "/t.S/Note") for sid in range(1, 1000, 2)]
        with socket.create_connection(("127.0.0.1", site.port)) as sock:
            sock.sendall(frames.PREFACE + frames.settings({}) + b"".join(raw))
            if patient:
                await until(lambda: order)
        before = len(order)
        async with Channel("127.0.0.1", site.port) as channel:
            await channel.unary(NOW, b"")
            await until(lambda: len(site.server.links) == 1)
        assert len(order) <= before + 1


@story
async def test_a_client_of_http_1_may_send_all_and_then_wait_for_the_answers() -> None:
    async with serving(Limits(turn_seconds=0.0)) as site:
        reader, writer = await asyncio.open_connection("127.0.0.1", site.port)
        writer.write(GET * MANY)
        writer.write_eof()
        assert (await reader.read(-1)).count(b"HTTP/1.1 200 OK") == MANY
        writer.close()


@pytest.mark.interpreted_only  # time is the test's
@story
async def test_many_connections_fill_no_turn(monkeypatch: pytest.MonkeyPatch) -> None:
    """A call takes a second, and a connection may take two; new input gets sixty in total, and the
    queue six."""
    calls: list[int] = []  # by their turns
    monkeypatch.setattr(engine, "perf_counter", lambda: float(len(calls)) + 1)
    async with serving(Limits(turn_seconds=2.0)) as site:
        site.methods["/t.S/Note"] = Method(lambda call, _: calls.append(site.server.turn))
        client = Wire(greet=False)
        raw = [client.request(sid, b"", "/t.S/Note") for sid in range(1, 20, 2)]
        socks = [socket.create_connection(("127.0.0.1", site.port)) for _ in range(100)]
        await until(lambda: len(site.server.links) == len(socks))
        for sock in socks:
            sock.sendall(frames.PREFACE + frames.settings({}) + b"".join(raw))
        await until(lambda: len(calls) == 1000)
        for sock in socks:
            sock.close()
    assert max(Counter(calls).values()) <= 60 + 6
    assert len(set(calls)) > 10


@story
async def test_new_clients_need_not_wait_for_a_turn_each() -> None:
    async with serving(sock=socket.create_server(("127.0.0.1", 0))) as site:
        port = site.server._listeners[0].sockets[0].getsockname()[1]
        socks = [socket.create_connection(("127.0.0.1", port)) for _ in range(40)]
        turns = 0
        while len(site.server.links) < len(socks):
            await asyncio.sleep(0)
            turns += 1
        assert turns < 20
        for sock in socks:
            sock.close()
