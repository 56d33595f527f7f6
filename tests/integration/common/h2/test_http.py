"""Plain HTTP: HTTP/1.1 without sockets, and HTTP/2 requests that are not gRPC."""

from __future__ import annotations

import tracemalloc

import hpack
import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvorum.common.h2.core import frames
from kvorum.common.h2.core.limits import Limits
from kvorum.common.h2.server.http import (
    BodySource,
    Headers,
    HttpRequest,
    OtherEnd,
    ResponseWriter,
    split_target,
)
from kvorum.common.h2.server.http1 import Http1Connection
from tests.integration.common.h2.h2wire import Wire, answer

LIMITS = Limits()


def refuse_size(answer: ResponseWriter) -> None:
    """What `Responder` does for requests whose body is too large."""
    answer.begin(413, [], 0)
    answer.end()


class Http1Wire:
    """An HTTP/1.1 connection, and a handler that tells of the request or keeps the answer."""

    def __init__(self, limits: Limits = LIMITS) -> None:
        self.now = 100.0
        self.requests: list[HttpRequest] = []
        self.kept: list[ResponseWriter] = []
        self.cancelled = 0
        self.woken = 0
        self.pushed: list[bytes] = []
        self.conn = Http1Connection(
            self._run, limits, self._wake, self.now, push=self._push, end=OtherEnd("here:1")
        )

    def _push(self) -> None:
        self.pushed.append(self.conn.take())

    def _wake(self) -> None:
        self.woken += 1

    def _run(self, answer: ResponseWriter, request: HttpRequest) -> None:
        self.requests.append(request)
        if request.path == "/keep":
            self.kept.append(answer)
            answer.on_cancel = self._cancel
            return
        if request.too_large:
            refuse_size(answer)
            return
        body = f"{request.method} {request.path}?{request.query} {len(request.body)}".encode()
        answer.begin(200, [("content-type", "text/plain")], len(body))
        answer.write(body)
        answer.end()

    def _cancel(self) -> None:
        self.cancelled += 1

    def send(self, data: bytes) -> str:
        self.conn.receive(data, self.now)
        return self.flush()

    def flush(self) -> str:
        return self.conn.take().decode()

    def tick(self, seconds: float) -> str:
        self.now += seconds
        if self.conn.next_check <= self.now:
            self.conn.tick(self.now)
        return self.flush()


def ok(body: str, *, last: str = "", head: bool = False) -> str:
    lines = ["HTTP/1.1 200 OK", "content-type: text/plain", f"content-length: {len(body)}"]
    if last:
        lines.append(f"connection: {last}")
    return "\r\n".join(lines) + "\r\n\r\n" + ("" if head else body)


HOST = b"Host: x\r\n"


def test_requests_of_one_connection() -> None:
    wire = Http1Wire()
    assert wire.send(b"GET /a?b=1&c HTTP/1.1\r\n" + HOST + b"X-A:  b \r\n\r\n") == ok(
        "GET /a?b=1&c 0"
    )
    assert wire.requests[0].headers == [("host", "x"), ("x-a", "b")]
    assert wire.requests[0].header("x-a") == "b"
    assert wire.requests[0].header("none", "-") == "-"
    assert wire.requests[0].peer == "here:1"
    post = b"POST /p HTTP/1.1\r\n" + HOST + b"Content-Length: 5\r\n\r\nhel"
    assert wire.send(post) == ""
    assert wire.send(b"lo") == ok("POST /p? 5")
    assert wire.requests[1].body == b"hello"
    assert not wire.conn.closed


def test_chunked_bodies() -> None:
    wire = Http1Wire()
    head = b"POST / HTTP/1.1\r\n" + HOST + b"Transfer-Encoding: chunked\r\n\r\n"
    body = b"5\r\nhello\r\n6;x=y\r\n world\r\n0\r\nX-Trailer: 1\r\n\r\n"
    assert wire.send(head + body) == ok("POST /? 11")
    assert wire.requests[0].body == b"hello world"
    assert wire.requests[0].header("x-trailer") == ""


def test_head_requests_get_no_body() -> None:
    wire = Http1Wire()
    assert wire.send(b"HEAD /a HTTP/1.1\r\n" + HOST + b"\r\n") == ok("HEAD /a? 0", head=True)


def test_the_absolute_form() -> None:
    wire = Http1Wire()
    wire.send(b"GET http://x:1/a/b?q HTTP/1.1\r\n" + HOST + b"\r\n")
    assert (wire.requests[0].path, wire.requests[0].query) == ("/a/b", "q")
    assert split_target("*") == ("*", "")
    assert split_target("http://host") == ("/", "")


@pytest.mark.parametrize(
    ("head", "last"),
    [
        (b"GET / HTTP/1.1\r\n" + HOST + b"Connection: close\r\n\r\n", "close"),
        (b"GET / HTTP/1.0\r\n\r\n", "close"),
        (b"GET / HTTP/1.0\r\nConnection: keep-alive\r\n\r\n", "keep-alive"),
        (b"GET / HTTP/1.1\r\n" + HOST + b"\r\n", ""),
    ],
)
def test_connections_stay_or_close(head: bytes, last: str) -> None:
    wire = Http1Wire()
    assert wire.send(head) == ok("GET /? 0", last=last)
    assert wire.conn.closed is (last == "close")


def test_pipelined_requests_are_answered_in_order() -> None:
    wire = Http1Wire()
    keep, get = (b"GET /%s HTTP/1.1\r\n" % name + HOST + b"\r\n" for name in (b"keep", b"a"))
    assert wire.send(keep + get + get) == ""
    assert len(wire.requests) == 1
    wire.kept[0].begin(204, [], 0)
    wire.kept[0].end()
    assert wire.woken == 1
    assert wire.flush() == "HTTP/1.1 204 No Content\r\n\r\n" + ok("GET /a? 0") * 2


def test_reading_stops_while_too_much_is_read_ahead() -> None:
    wire = Http1Wire(Limits(max_pipelined=3))
    get = b"GET /keep HTTP/1.1\r\n" + HOST + b"\r\n"
    wire.send(get * 4)
    assert not wire.conn.choked
    wire.send(get)
    assert wire.conn.choked
    wire.kept[0].begin(200, [], 0)
    wire.kept[0].end()
    assert not wire.conn.choked


def test_expect_continue() -> None:
    wire = Http1Wire()
    head = b"POST / HTTP/1.1\r\n" + HOST + b"Expect: 100-continue\r\nContent-Length: 2\r\n\r\n"
    assert wire.send(head) == "HTTP/1.1 100 Continue\r\n\r\n"
    assert wire.send(b"hi") == ok("POST /? 2")


def test_pipelined_requests_of_a_client_that_does_not_read_wait() -> None:
    wire = Http1Wire()
    get = b"GET /a HTTP/1.1\r\n" + HOST + b"\r\n"
    wire.conn.hold()
    assert wire.send(get * 2 + b"nonsense\r\n\r\n") == ""
    assert not wire.requests
    wire.conn.release()
    assert wire.flush().startswith(ok("GET /a? 0") * 2 + "HTTP/1.1 400")


def test_what_was_asked_before_a_half_close_is_answered() -> None:
    wire = Http1Wire()
    get, keep = (b"GET /%s HTTP/1.1\r\n" % name + HOST + b"\r\n" for name in (b"a", b"keep"))
    wire.conn.receive(get + keep + get, wire.now)
    assert wire.conn.finish()
    assert wire.flush() == ok("GET /a? 0")
    wire.kept[0].begin(204, [], 0)
    wire.kept[0].end()
    assert wire.flush() == "HTTP/1.1 204 No Content\r\n\r\n" + ok("GET /a? 0", last="close")
    assert wire.conn.closed
    quick = Http1Wire()
    quick.conn.receive(get, quick.now)
    assert quick.conn.finish()
    assert quick.flush() == ok("GET /a? 0")
    assert quick.conn.closed


@pytest.mark.parametrize("end", [b"0\r\nX: ", b"1;x="], ids=["trailer", "extension"])
def test_what_comes_between_and_after_chunks_is_bounded(end: bytes) -> None:
    wire = Http1Wire(Limits(max_http_head=100))
    assert wire.send(b"POST / HTTP/1.1\r\n" + HOST + b"Transfer-Encoding: chunked\r\n\r\n") == ""
    for _ in range(5):
        assert wire.send(b"50\r\n" + b"a" * 80 + b"\r\n") == ""
    assert wire.send(end + b"a" * 50) == ""
    assert wire.send(b"a" * 100).startswith("HTTP/1.1 431")
    assert wire.conn.closed


def test_an_upgrade_is_not_taken_and_its_body_not_run() -> None:
    wire = Http1Wire()
    body = b"GET /b HTTP/1.1\r\n" + HOST + b"\r\n"
    asks = b"Connection: upgrade\r\nUpgrade: x\r\nContent-Length: %d\r\n\r\n" % len(body)
    post = b"POST /a?b HTTP/1.1\r\n" + HOST + asks + body
    assert wire.send(post * 2) == ok(f"POST /a?b {len(body)}") * 2
    assert wire.requests[0].body == body


def test_no_tunnels() -> None:
    wire = Http1Wire()
    assert wire.send(b"CONNECT a:1 HTTP/1.1\r\n" + HOST + b"\r\nabc").startswith("HTTP/1.1 405")
    assert wire.conn.closed


def test_a_growing_answer_is_chunked() -> None:
    wire = Http1Wire()
    wire.send(b"GET /keep HTTP/1.1\r\n" + HOST + b"\r\n")
    kept = wire.kept[0]
    kept.begin(200, [], None)
    kept.write(b"hello")
    kept.write(b"")
    kept.write(b"0123456789abcdef")
    kept.end()
    expected = "5\r\nhello\r\n10\r\n0123456789abcdef\r\n0\r\n\r\n"
    assert wire.flush() == "HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n" + expected
    assert not wire.conn.closed


def test_a_growing_answer_for_http_1_0_ends_with_the_connection() -> None:
    wire = Http1Wire()
    wire.send(b"GET /keep HTTP/1.0\r\n\r\n")
    wire.kept[0].begin(200, [], None)
    wire.kept[0].write(b"hello")
    wire.kept[0].end()
    assert wire.flush() == "HTTP/1.1 200 OK\r\nconnection: close\r\n\r\nhello"
    assert wire.conn.closed


def test_a_client_that_leaves_cancels_the_answer() -> None:
    wire = Http1Wire()
    wire.send(b"GET /keep HTTP/1.1\r\n" + HOST + b"\r\n")
    wire.conn.lost()
    assert wire.cancelled == 1
    wire.kept[0].begin(200, [], 2)
    wire.kept[0].write(b"no")
    wire.kept[0].end()
    wire.kept[0].abort()
    assert wire.flush() == ""


def test_what_is_written_now_leaves_at_once() -> None:
    wire = Http1Wire()
    wire.send(b"GET /keep HTTP/1.1\r\n" + HOST + b"\r\n")
    kept = wire.kept[0]
    kept.begin(200, [], None)
    wire.flush()
    woken = wire.woken
    kept.write_now(b"now")
    assert (wire.pushed, wire.woken) == ([b"3\r\nnow\r\n"], woken)
    kept.write(b"later")
    kept.write_now(b"!")  # it may not overtake what waits, and leaves with that
    assert (len(wire.pushed), wire.woken) == (1, woken + 1)
    assert wire.flush() == "5\r\nlater\r\n1\r\n!\r\n"


def test_backlog_while_the_socket_is_full() -> None:
    wire = Http1Wire(Limits(max_send_backlog=5000))
    wire.send(b"GET /keep HTTP/1.1\r\n" + HOST + b"\r\n")
    kept = wire.kept[0]
    told = []
    kept.on_writable = lambda: told.append(kept.backlog)
    kept.begin(200, [], None)
    kept.write(b"x" * 1000)
    assert kept.backlog == 0
    wire.conn.hold()
    kept.write(b"x" * 1000)
    assert kept.backlog > 1000
    wire.conn.release()
    assert told == [0]
    wire.conn.hold()
    for _ in range(10):
        kept.write(b"x" * 1000)
    assert wire.conn.closed
    assert len(wire.flush()) < 9000


BIG = b"x" * 70_000


@pytest.mark.parametrize(
    ("raw", "status"),
    [
        (b"nonsense\r\n\r\n", 400),
        (b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03\x03", 400),
        (b"GET / HTTP/1.1\r\n\r\n", 400),
        (b"GET / HTTP/1.1\r\n" + HOST + HOST + b"\r\n", 400),
        (b"GET / HTTP/1.1\r\n" + HOST + b"bad header\r\n\r\n", 400),
        (b"GET / HTTP/1.1\r\n" + HOST + b"X: a\x00b\r\n\r\n", 400),
        (b"GET / HTTP/1.1\r\n" + HOST + b" folded: 1\r\n\r\n", 400),
        (b"POST / HTTP/1.1\r\n" + HOST + b"Content-Length: 1\r\nContent-Length: 2\r\n\r\n", 400),
        (
            b"POST / HTTP/1.1\r\n" + HOST + b"Content-Length: 1\r\n"
            b"Transfer-Encoding: chunked\r\n\r\n0\r\n\r\n",
            400,
        ),
        (b"POST / HTTP/1.1\r\n" + HOST + b"Transfer-Encoding: chunked\r\n\r\nzz\r\n", 400),
        (b"POST / HTTP/1.1\r\n" + HOST + b"Content-Length: -5\r\n\r\n", 400),
        (b"GET / HTTP/2.0\r\n" + HOST + b"\r\n", 505),
        (b"GET /" + BIG + b" HTTP/1.1\r\n", 431),
        (b"GET / HTTP/1.1\r\n" + HOST + b"X: " + BIG, 431),
        (b"GET / HTTP/1.1\r\n" + HOST + b"X-A: y\r\n" * 20_000, 431),
        (b"POST / HTTP/1.1\r\n" + HOST + b"Content-Length: 9000000\r\n\r\n", 413),
        (
            b"POST / HTTP/1.1\r\n" + HOST + b"Transfer-Encoding: chunked\r\n\r\n"
            b"900000\r\n" + b"x" * 0x900000,
            413,
        ),
    ],
    ids=lambda value: str(value[:40]) if isinstance(value, bytes) else str(value),
)
def test_bad_requests(raw: bytes, status: int) -> None:
    wire = Http1Wire()
    got = ""
    for at in range(0, len(raw), 60_000):
        got += wire.send(raw[at : at + 60_000])
    assert got.startswith(f"HTTP/1.1 {status} ")
    assert "\r\nconnection: close\r\n" in got
    assert wire.conn.closed
    assert [request for request in wire.requests if not request.too_large] == []
    assert wire.send(b"GET / HTTP/1.1\r\n" + HOST + b"\r\n") == ""


def test_a_bad_request_after_good_ones_waits_its_turn() -> None:
    wire = Http1Wire()
    keep = b"GET /keep HTTP/1.1\r\n" + HOST + b"\r\n"
    assert wire.send(keep + b"nonsense\r\n\r\n") == ""
    assert wire.send(keep) == ""
    wire.kept[0].begin(200, [], 0)
    wire.kept[0].end()
    first, second = wire.flush().split("HTTP/1.1 ")[1:]
    assert first.startswith("200")
    assert second.startswith("400")
    assert len(wire.requests) == 1
    assert wire.conn.closed


def test_a_slow_head_ends() -> None:
    wire = Http1Wire()
    wire.send(b"GET / HTTP/1.1\r\n")
    for _ in range(5):
        assert wire.tick(LIMITS.header_timeout / 6) == ""
        wire.send(b"X-Slow: 1\r\n")
    assert wire.tick(LIMITS.header_timeout / 3).startswith("HTTP/1.1 408 ")
    assert wire.conn.closed


def test_a_slow_body_and_an_idle_connection_end() -> None:
    wire = Http1Wire()
    head = b"POST / HTTP/1.1\r\n" + HOST + b"Content-Length: 100\r\n\r\n"
    wire.send(head)
    for _ in range(20):
        wire.send(b"x")
        assert wire.tick(LIMITS.header_timeout) == ""
    assert not wire.conn.closed
    while not wire.conn.closed:
        last = wire.tick(LIMITS.header_timeout)
    assert last.startswith("HTTP/1.1 408 ")

    idle = Http1Wire()
    idle.send(b"GET / HTTP/1.1\r\n" + HOST + b"\r\n")
    for _ in range(9):
        assert idle.tick(LIMITS.header_timeout) == ""
    assert not idle.conn.closed
    while not idle.conn.closed:
        assert idle.tick(LIMITS.header_timeout) == ""


def test_time_does_not_pass_while_the_handler_works() -> None:
    wire = Http1Wire()
    wire.send(b"GET /keep HTTP/1.1\r\n" + HOST + b"\r\n")
    for _ in range(100):
        wire.tick(100)
    assert not wire.conn.closed


def test_draining() -> None:
    idle = Http1Wire()
    idle.conn.drain(idle.now)
    assert idle.flush() == ""
    assert idle.conn.closed
    busy = Http1Wire()
    busy.send(b"GET /keep HTTP/1.1\r\n" + HOST + b"\r\n")
    busy.conn.drain(busy.now)
    assert not busy.conn.closed
    busy.kept[0].begin(200, [], 0)
    busy.kept[0].end()
    assert busy.flush().startswith("HTTP/1.1 200")
    assert busy.conn.closed


# --- bodies that come as they arrive -------------------------------------------------------------


class SourceWire(Http1Wire):
    """Bodies of /keep come as they arrive."""

    def __init__(self, limits: Limits = LIMITS) -> None:
        super().__init__(limits)
        self.conn._wants_source = lambda request: request.path == "/keep"

    def source(self) -> BodySource:
        found = self.requests[-1].source
        assert found is not None
        return found


UPLOAD = b"POST /keep HTTP/1.1\r\n" + HOST + b"Content-Length: 10\r\n\r\n"


def test_a_body_that_comes_as_it_arrives() -> None:
    wire = SourceWire()
    told: list[int] = []
    wire.send(UPLOAD)
    source = wire.source()
    source.on_ready = lambda: told.append(source.held)
    assert source.read() == b""
    wire.send(b"abc")
    wire.send(b"de")
    assert told == [3, 5]
    assert source.read() == b"abcde"
    wire.send(b"fghij" + b"GET /next HTTP/1.1\r\n" + HOST + b"\r\n")
    assert source.ended
    assert source.read() == b"fghij"
    wire.kept[0].begin(200, [], 0)
    wire.kept[0].end()
    assert wire.flush().endswith(ok("GET /next? 0"))
    assert not source.lost


def test_a_body_larger_than_the_limit_may_come_as_it_arrives() -> None:
    wire = SourceWire(Limits(max_http_body=1000, stream_window=100_000))
    wire.send(UPLOAD.replace(b" 10\r", b" 10000000\r"))
    size = 0
    while size < 10_000_000 - 125_000:
        wire.send(b"x" * 50_000)
        assert not wire.conn.choked
        wire.send(b"x" * 75_000)
        assert wire.conn.choked
        woken = wire.woken
        size += len(wire.source().read())
        assert not wire.conn.choked
        assert wire.woken == woken + 1
        wire.flush()
    source = wire.source()
    wire.send(b"x" * (10_000_000 - size))
    assert source.ended


@pytest.mark.parametrize("how", ["lost", "half-closed", "too slow", "broken"])
def test_a_body_whose_end_never_comes(how: str) -> None:
    wire = SourceWire()
    if how == "broken":
        wire.send(UPLOAD.replace(b"Content-Length: 10", b"Transfer-Encoding: chunked"))
        wire.send(b"zz\r\n")
    else:
        wire.send(UPLOAD + b"abc")
        assert wire.source().read() == b"abc"
    source = wire.source()
    if how == "lost":
        wire.conn.lost()
    elif how == "half-closed":
        assert wire.conn.finish()
    while how == "too slow" and not wire.conn.closed:
        wire.tick(LIMITS.header_timeout)
    assert source.lost
    assert not source.ended


def test_an_answer_before_the_end_of_the_body_ends_the_connection() -> None:
    wire = SourceWire()
    wire.send(UPLOAD + b"abc")
    wire.kept[0].begin(403, [], 0)
    wire.kept[0].end()
    assert "403 Forbidden" in wire.flush()
    assert wire.conn.closed


def test_a_slow_reader_of_a_body_does_not_end_it() -> None:
    wire = SourceWire()
    wire.send(UPLOAD + b"abc")
    for _ in range(100):
        wire.tick(LIMITS.header_timeout)
    assert not wire.conn.closed


@pytest.mark.parametrize("keep", [b"", b"Connection: keep-alive\r\n"])
def test_http_1_0_has_no_chunks(keep: bytes) -> None:
    """Whoever passed the request on may take all that follows for its body (RFC 9112, 6.1)."""
    wire = Http1Wire()
    head = b"POST /a HTTP/1.0\r\nTransfer-Encoding: chunked\r\n" + keep + b"\r\n"
    answers = wire.send(head + b"0\r\n\r\nGET /smuggled HTTP/1.1\r\n" + HOST + b"\r\n")
    assert [request.path for request in wire.requests] == ["/a"]
    assert answers.startswith(ok("POST /a? 0", last="keep-alive" if keep else "close"))
    assert answers.count("HTTP/1.1 400 Bad Request") == bool(keep)
    assert wire.conn.closed


@pytest.mark.parametrize("path", [b"/whole", b"/keep"])
def test_a_body_takes_no_more_memory_than_its_bytes(path: bytes) -> None:
    """Into however many pieces it was cut."""
    wire = SourceWire()
    wire.send(b"POST " + path + b" HTTP/1.1\r\n" + HOST + b"Transfer-Encoding: chunked\r\n\r\n")
    tracemalloc.start()
    for _ in range(100):
        wire.send(b"2\r\n{ \r\n" * 1000)
    held = tracemalloc.get_traced_memory()[0]
    tracemalloc.stop()
    assert held < 2 * 200_000


REQUEST = st.sampled_from(
    [
        b"GET /a?b HTTP/1.1\r\nHost: x\r\n\r\n",
        b"HEAD /h HTTP/1.1\r\nHost: x\r\nX-A: 1\r\n\r\n",
        b"POST /p HTTP/1.1\r\nHost: x\r\nContent-Length: 5\r\n\r\nhello",
        b"POST /c HTTP/1.1\r\nHost: x\r\nTransfer-Encoding: chunked\r\n\r\n3\r\nabc\r\n0\r\n\r\n",
        b"GET /u HTTP/1.1\r\nHost: x\r\nConnection: upgrade\r\nUpgrade: h2c\r\n\r\n",
        b"GET /x HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n",
        b"broken\r\n\r\n",
    ]
)


@given(st.lists(REQUEST, max_size=6), st.data())
def test_any_cuts_of_http_1_give_the_same_outcome(parts: list[bytes], data: st.DataObject) -> None:
    raw = b"".join(parts)
    whole = Http1Wire()
    expected = whole.send(raw)
    cuts = data.draw(st.lists(st.integers(0, len(raw)), max_size=8).map(sorted))
    cut = Http1Wire()
    got = "".join(cut.send(raw[a:b]) for a, b in zip([0, *cuts], [*cuts, len(raw)], strict=True))
    assert got == expected
    assert cut.conn.closed is whole.conn.closed


# --- over HTTP/2 ---------------------------------------------------------------------------------


class Http2Site:
    """Answers plain requests on an HTTP/2 connection."""

    def __init__(self) -> None:
        self.requests: list[HttpRequest] = []
        self.kept: list[ResponseWriter] = []

    def __call__(self, answer: ResponseWriter, request: HttpRequest) -> None:
        self.requests.append(request)
        if request.path == "/keep":
            self.kept.append(answer)
            return
        if request.too_large:
            refuse_size(answer)
            return
        headers: Headers = [("Content-Type", "text/plain"), ("Connection", "close")]
        answer.begin(200, headers, len(request.body))
        answer.write(request.body)
        answer.end()


def plain(wire: Wire, sid: int, method: str, path: str, *, end: bool = True) -> bytes:
    fields = [(":method", method), (":scheme", "http"), (":path", path), (":authority", "x")]
    flags = frames.END_HEADERS | (frames.END_STREAM if end else 0)
    return frames.frame(frames.HEADERS, flags, sid, wire.encoder.encode([*fields, ("a", "b")]))


def test_a_plain_request_over_http_2() -> None:
    site = Http2Site()
    wire = Wire(http=site)
    lines = wire.send(plain(wire, 1, "GET", "/health?x=1"))
    assert lines == ["HEADERS 1 END :status=200 content-type=text/plain content-length=0"]
    request = site.requests[0]
    assert (request.method, request.path, request.query) == ("GET", "/health", "x=1")
    assert request.headers == [("host", "x"), ("a", "b")]
    assert request.version == "2"
    raw = plain(wire, 3, "POST", "/p", end=False)
    assert wire.send(raw + wire.data(3, b"hel") + wire.data(3, b"lo", end=True)) == [
        "HEADERS 3 :status=200 content-type=text/plain content-length=5",
        "DATA 3 'hello'",
        "DATA 3 END ''",
    ]
    assert site.requests[1].body == b"hello"
    assert wire.send(wire.request(5)) == answer(5, b"hello")
    assert wire.conn.recv_backlog == 0
    assert wire.conn.message_bytes == (10, 10), "pages are counted as messages"


def test_an_answer_over_http_2_that_breaks_off() -> None:
    site = Http2Site()
    wire = Wire(http=site)
    wire.send(plain(wire, 1, "GET", "/keep"))
    site.kept[0].begin(200, [], 100)
    site.kept[0].write(b"one")
    site.kept[0].abort()
    assert wire.flush()[-1] == "RST_STREAM 1 INTERNAL_ERROR"


def test_large_bodies_over_http_2_are_refused() -> None:
    site = Http2Site()
    wire = Wire(http=site, limits=Limits(max_http_body=20_000))
    lines = wire.send(plain(wire, 1, "POST", "/p", end=False))
    lines += wire.send(wire.data(1, b"x" * 16_000))
    lines += wire.send(wire.data(1, b"x" * 16_000))
    assert lines == ["HEADERS 1 END :status=413 content-length=0", "RST_STREAM 1 NO_ERROR"]
    assert [(request.too_large, request.body) for request in site.requests] == [(32_000, b"")]
    assert wire.conn.recv_backlog == 0


def test_bodies_over_http_2_count_until_they_are_answered() -> None:
    """Their requests may wait for their turn, and there may be many."""
    site = Http2Site()
    wire = Wire(http=site, limits=Limits(max_receive_backlog=25_000))
    for sid in (1, 3):
        wire.send(plain(wire, sid, "POST", "/keep", end=False))
        lines = wire.send(wire.data(sid, b"x" * 16_000, end=True))
    assert lines == ["HEADERS 3 END :status=413 content-length=0"]
    assert wire.conn.recv_backlog == 16_000
    site.kept[0].begin(200, [], 0)
    assert wire.conn.recv_backlog == 0


def test_answers_are_decoded_with_another_library() -> None:
    """What the tests compare with is not our own decoder."""
    assert isinstance(Wire().reader._decoder, hpack.Decoder)
