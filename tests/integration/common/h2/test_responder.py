"""Plain HTTP among other work: how much of a turn of the loop it may take. Time is what the test
says it is: every request takes one second, and two a turn."""

from __future__ import annotations

import asyncio
from math import inf
from types import SimpleNamespace

import pytest

from kvorum.common.failures import log_failure
from kvorum.common.h2.core import frames
from kvorum.common.h2.core.limits import Limits
from kvorum.common.h2.server import HttpRequest, HttpResponse, responder
from kvorum.common.h2.server.http import LaterResponse, OtherEnd
from kvorum.common.h2.server.http1 import Http1Connection
from kvorum.common.h2.server.responder import Responder
from tests.harness.loops import story
from tests.integration.common.h2.h2wire import Wire

pytestmark = pytest.mark.interpreted_only  # time is the test's, and responses are of its own kind

GET = [(":method", "GET"), (":scheme", "http"), (":path", ""), (":authority", "x")]


class Site:
    """Connections that share a responder. ``ran`` has the paths in the order they were run."""

    def __init__(self, version: str) -> None:
        self.version = version
        self.ran: list[str] = []
        self.responder = Responder(self.handle, log_failure)

    def handle(self, request: HttpRequest) -> HttpResponse:
        self.ran.append(request.path)
        return HttpResponse()

    def ask(self, *paths: str) -> Http1Connection | Wire:
        """A new connection that sends all these requests in one piece."""
        if self.version == "1.1":
            conn = Http1Connection(
                self.responder.run, Limits(), lambda: None, 0.0, end=OtherEnd(paths[0][:2])
            )
            asks = [f"GET {path} HTTP/1.1\r\nHost: x\r\n\r\n".encode() for path in paths]
            conn.receive(b"".join(asks), 0.0)
            return conn
        wire = Wire(http=self.responder.run)
        wire.conn.peer = paths[0][:2]
        flags = frames.END_HEADERS | frames.END_STREAM
        heads = [
            frames.frame(frames.HEADERS, flags, 2 * at + 1, wire.block(path, head=GET))
            for at, path in enumerate(paths)
        ]
        wire.conn.receive(b"".join(heads), 0.0)
        return wire


@pytest.fixture(params=["1.1", "2"])
def site(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> Site:
    site = Site(request.param)
    clock = SimpleNamespace(perf_counter=lambda: float(len(site.ran)), time=lambda: 0.0)
    monkeypatch.setattr(responder, "time", clock)
    monkeypatch.setattr(responder, "_TURN_SECONDS", 2.0)
    site.responder = Responder(site.handle, log_failure)
    return site


@story
async def test_requests_that_take_long_are_answered_in_order_over_several_turns(site: Site) -> None:
    first = [f"/a{number}" for number in range(20)]
    site.ask(*first)
    site.ask("/b")
    counts = [len(site.ran)]
    while len(site.ran) < 21:
        await asyncio.sleep(0)
        counts.append(len(site.ran))
    assert counts == [*range(2, 21, 2), 21]
    assert [path for path in site.ran if path != "/b"] == first
    assert site.ran.index("/b") <= 4, "it waits for one turn of the other client, not for all"
    await asyncio.sleep(0)
    site.ask("/c")
    assert site.ran[-1] == "/c", "at once, if nobody else wants the time"


@story
async def test_requests_that_are_given_up_while_they_wait_are_not_run(site: Site) -> None:
    given_up = site.ask("/a0", "/a1", "/a2", "/a3")
    site.ask("/b")
    conn = given_up if isinstance(given_up, Http1Connection) else given_up.conn
    conn.lost()
    for _ in range(5):
        await asyncio.sleep(0)
    assert site.ran == ["/a0", "/a1", "/b"]


class Later(LaterResponse):
    """Tells when nobody waits for it any more. ``answer`` settles it."""

    def __init__(self, given_up: list[LaterResponse]) -> None:
        super().__init__()
        self.given_up = given_up
        self.response: HttpResponse | None = None

    def answer(self, response: HttpResponse | None) -> None:
        """Have this response sent; with None it fails when it is made."""
        self.response = response
        self.settle()

    def _respond(self) -> HttpResponse:
        if self.response is None:
            raise KeyError("no response")
        return self.response

    def cancel(self) -> None:
        self.given_up.append(self)


class Promises:
    """Connections whose requests are answered later, or never."""

    def __init__(self) -> None:
        self.made: list[Later] = []
        self.given_up: list[LaterResponse] = []
        self.failures: list[BaseException] = []
        self.responder = Responder(self.handle, lambda _, error: self.failures.append(error))
        self.responder._time_left = inf  # nothing is put off, however busy the machine is

    def ask_twice(self) -> Http1Connection:
        """A new connection with two requests, of which the second waits for the first."""
        conn = Http1Connection(self.responder.run, Limits(), lambda: None, 0.0)
        conn.receive(b"GET / HTTP/1.1\r\nHost: x\r\n\r\n" * 2, 0.0)
        return conn

    def handle(self, request: HttpRequest) -> LaterResponse:
        later = Later(self.given_up)
        later.add_headers([("x", "common")])
        self.made.append(later)
        return later


@story
async def test_a_later_response_starts_no_other_request_amid_the_work_that_made_it() -> None:
    site = Promises()
    conn = site.ask_twice()
    site.made[0].answer(HttpResponse(200, b"first"))
    assert (len(site.made), conn.take()) == (1, b"")
    await asyncio.sleep(0)
    sent = conn.take()
    assert sent.endswith(b"first")
    assert b"x: common\r\n" in sent
    assert len(site.made) == 2
    conn.lost()
    assert site.given_up == site.made[1:]


@pytest.mark.parametrize(
    ("bad", "why"), [(None, KeyError), (HttpResponse(200, b"", [("x", "\u20ac")]), ValueError)]
)
@story
async def test_a_later_response_that_cannot_be_made_or_sent_keeps_no_other_from_its_client(
    bad: HttpResponse | None, why: type[Exception], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(responder, "_TURN_SECONDS", inf)  # the machine may be busy
    site = Promises()
    one, other = site.ask_twice(), site.ask_twice()
    site.made[0].answer(bad)
    site.made[1].answer(HttpResponse(200, b"good"))
    await asyncio.sleep(0)
    assert one.take().startswith(b"HTTP/1.1 500 ")
    assert [type(error) for error in site.failures] == [why]
    assert other.take().endswith(b"good")


@story
async def test_later_responses_that_take_long_are_sent_over_several_turns(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Making a response takes a second of this test's time, and a turn has two."""
    sent: list[int] = []
    clock = SimpleNamespace(perf_counter=lambda: float(len(sent)), time=lambda: 0.0)
    monkeypatch.setattr(responder, "time", clock)
    monkeypatch.setattr(responder, "_TURN_SECONDS", 2.0)
    make = Later.make

    def counted(later: Later) -> HttpResponse:
        sent.append(1)
        return make(later)

    monkeypatch.setattr(Later, "make", counted)
    site = Promises()
    conns = [site.ask_twice() for _ in range(7)]
    for number, later in enumerate(site.made[:]):
        later.answer(HttpResponse(200, b"%d" % number))
    counts = []
    while len(sent) < 7:
        await asyncio.sleep(0)
        counts.append(len(sent))
    assert counts == [2, 4, 6, 7]
    assert [conn.take()[-1:] for conn in conns] == [b"%d" % number for number in range(7)]
