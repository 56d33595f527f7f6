"""Tests for non-gRPC requests over HTTP/1.1 and HTTP/2, without sockets."""

from __future__ import annotations

import tracemalloc

import hpack
import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvorum._wire.http2.core import frames
from kvorum._wire.http2.core.limits import Limits
from kvorum._wire.http2.server.http1 import Http1Connection
from kvorum._wire.http2.server.http_messages import (
    Headers,
    HttpRequest,
    RemotePeerInfo,
    RequestBodyStream,
    ResponseWriter,
    split_request_target,
)
from kvorum._wire.http2.server.memory_budget import MemoryAccount, MemoryBudget
from tests.integration.wire.http2.connection_driver import InMemoryHttp2Client, expected_response

LIMITS = Limits()


def respond_too_large(writer: ResponseWriter) -> None:
    """Respond with 413, as `HttpDispatcher` does when a request body is too large."""
    writer.write_headers(413, [], 0)
    writer.end()


class InMemoryHttp1Client:
    """Acts as the client of an in-memory HTTP/1.1 server connection.

    The handler responds with a summary of each request, but leaves requests for /keep pending.
    """

    def __init__(self, limits: Limits = LIMITS, budget: MemoryBudget | None = None) -> None:
        self.now = 100.0
        self.requests: list[HttpRequest] = []
        self.pending_writers: list[ResponseWriter] = []
        self.cancel_count = 0
        self.wake_count = 0
        self.pushed: list[bytes] = []
        self.conn = Http1Connection(
            self._handle_request,
            limits,
            self._on_wake,
            self.now,
            flush=self._on_push,
            remote=RemotePeerInfo("here:1"),
            account=MemoryAccount(budget or MemoryBudget()),
        )

    def _on_push(self) -> None:
        self.pushed.append(self.conn.take_output())

    def _on_wake(self) -> None:
        self.wake_count += 1

    def _handle_request(self, writer: ResponseWriter, request: HttpRequest) -> None:
        self.requests.append(request)
        if request.path == "/keep":
            self.pending_writers.append(writer)
            writer.on_cancel = self._on_cancel
            return
        if request.oversized_body_bytes:
            respond_too_large(writer)
            return
        body = f"{request.method} {request.path}?{request.query} {len(request.body)}".encode()
        writer.write_headers(200, [("content-type", "text/plain")], len(body))
        writer.write(body)
        writer.end()

    def _on_cancel(self) -> None:
        self.cancel_count += 1

    def send(self, data: bytes) -> str:
        self.conn.receive(data, self.now)
        return self.flush()

    def flush(self) -> str:
        return self.conn.take_output().decode()

    def advance_clock(self, seconds: float) -> str:
        self.now += seconds
        if self.conn.next_check <= self.now:
            self.conn.check_timeouts(self.now)
        return self.flush()


def expected_ok_response(body: str, *, connection: str = "", omit_body: bool = False) -> str:
    lines = ["HTTP/1.1 200 OK", "content-type: text/plain", f"content-length: {len(body)}"]
    if connection:
        lines.append(f"connection: {connection}")
    return "\r\n".join(lines) + "\r\n\r\n" + ("" if omit_body else body)


HOST_HEADER = b"Host: x\r\n"


def test_connection_serves_several_requests() -> None:
    driver = InMemoryHttp1Client()
    assert driver.send(
        b"GET /a?b=1&c HTTP/1.1\r\n" + HOST_HEADER + b"X-A:  b \r\n\r\n"
    ) == expected_ok_response("GET /a?b=1&c 0")
    assert driver.requests[0].headers == [("host", "x"), ("x-a", "b")]
    assert driver.requests[0].header("x-a") == "b"
    assert driver.requests[0].header("none", "-") == "-"
    assert driver.requests[0].peer == "here:1"
    post = b"POST /p HTTP/1.1\r\n" + HOST_HEADER + b"Content-Length: 5\r\n\r\nhel"
    assert driver.send(post) == ""
    assert driver.send(b"lo") == expected_ok_response("POST /p? 5")
    assert driver.requests[1].body == b"hello"
    assert not driver.conn.closed


def test_chunked_body_is_reassembled() -> None:
    driver = InMemoryHttp1Client()
    headers = b"POST / HTTP/1.1\r\n" + HOST_HEADER + b"Transfer-Encoding: chunked\r\n\r\n"
    body = b"5\r\nhello\r\n6;x=y\r\n world\r\n0\r\nX-Trailer: 1\r\n\r\n"
    assert driver.send(headers + body) == expected_ok_response("POST /? 11")
    assert driver.requests[0].body == b"hello world"
    assert driver.requests[0].header("x-trailer") == ""


def test_head_requests_get_no_body() -> None:
    driver = InMemoryHttp1Client()
    assert driver.send(b"HEAD /a HTTP/1.1\r\n" + HOST_HEADER + b"\r\n") == expected_ok_response(
        "HEAD /a? 0", omit_body=True
    )


def test_absolute_form_target_is_parsed() -> None:
    driver = InMemoryHttp1Client()
    driver.send(b"GET http://x:1/a/b?q HTTP/1.1\r\n" + HOST_HEADER + b"\r\n")
    assert (driver.requests[0].path, driver.requests[0].query) == ("/a/b", "q")
    assert split_request_target("*") == ("*", "")
    assert split_request_target("http://host") == ("/", "")


@pytest.mark.parametrize(
    ("headers", "connection"),
    [
        (b"GET / HTTP/1.1\r\n" + HOST_HEADER + b"Connection: close\r\n\r\n", "close"),
        (b"GET / HTTP/1.0\r\n\r\n", "close"),
        (b"GET / HTTP/1.0\r\nConnection: keep-alive\r\n\r\n", "keep-alive"),
        (b"GET / HTTP/1.1\r\n" + HOST_HEADER + b"\r\n", ""),
    ],
)
def test_keep_alive_depends_on_version_and_connection_header(
    headers: bytes, connection: str
) -> None:
    driver = InMemoryHttp1Client()
    assert driver.send(headers) == expected_ok_response("GET /? 0", connection=connection)
    assert driver.conn.closed is (connection == "close")


def test_pipelined_requests_get_responses_in_order() -> None:
    driver = InMemoryHttp1Client()
    pending_request, get = (
        b"GET /%s HTTP/1.1\r\n" % name + HOST_HEADER + b"\r\n" for name in (b"keep", b"a")
    )
    assert driver.send(pending_request + get + get) == ""
    assert len(driver.requests) == 1
    driver.pending_writers[0].write_headers(204, [], 0)
    driver.pending_writers[0].end()
    assert driver.wake_count == 1
    assert (
        driver.flush() == "HTTP/1.1 204 No Content\r\n\r\n" + expected_ok_response("GET /a? 0") * 2
    )


def test_reading_pauses_when_too_many_requests_are_pipelined() -> None:
    driver = InMemoryHttp1Client(Limits(max_pipelined=3))
    get = b"GET /keep HTTP/1.1\r\n" + HOST_HEADER + b"\r\n"
    driver.send(get * 4)
    assert not driver.conn.should_pause_reading
    driver.send(get)
    assert driver.conn.should_pause_reading
    driver.pending_writers[0].write_headers(200, [], 0)
    driver.pending_writers[0].end()
    assert not driver.conn.should_pause_reading


def test_expect_header_gets_100_continue() -> None:
    driver = InMemoryHttp1Client()
    headers = (
        b"POST / HTTP/1.1\r\n" + HOST_HEADER + b"Expect: 100-continue\r\nContent-Length: 2\r\n\r\n"
    )
    assert driver.send(headers) == "HTTP/1.1 100 Continue\r\n\r\n"
    assert driver.send(b"hi") == expected_ok_response("POST /? 2")


def test_pipelined_requests_wait_while_socket_is_full() -> None:
    driver = InMemoryHttp1Client()
    get = b"GET /a HTTP/1.1\r\n" + HOST_HEADER + b"\r\n"
    driver.conn.pause_writing()
    assert driver.send(get * 2 + b"nonsense\r\n\r\n") == ""
    assert not driver.requests
    driver.conn.resume_writing()
    assert driver.flush().startswith(expected_ok_response("GET /a? 0") * 2 + "HTTP/1.1 400")


def test_requests_before_half_close_get_responses() -> None:
    driver = InMemoryHttp1Client()
    get, pending_request = (
        b"GET /%s HTTP/1.1\r\n" % name + HOST_HEADER + b"\r\n" for name in (b"a", b"keep")
    )
    driver.conn.receive(get + pending_request + get, driver.now)
    assert driver.conn.on_eof()
    assert driver.flush() == expected_ok_response("GET /a? 0")
    driver.pending_writers[0].write_headers(204, [], 0)
    driver.pending_writers[0].end()
    assert driver.flush() == "HTTP/1.1 204 No Content\r\n\r\n" + expected_ok_response(
        "GET /a? 0", connection="close"
    )
    assert driver.conn.closed
    quick = InMemoryHttp1Client()
    quick.conn.receive(get, quick.now)
    assert quick.conn.on_eof()
    assert quick.flush() == expected_ok_response("GET /a? 0")
    assert quick.conn.closed


@pytest.mark.parametrize("prefix", [b"0\r\nX: ", b"1;x="], ids=["trailer", "extension"])
def test_chunk_extensions_and_trailers_are_limited_in_size(prefix: bytes) -> None:
    driver = InMemoryHttp1Client(Limits(max_http_header_bytes=100))
    assert (
        driver.send(b"POST / HTTP/1.1\r\n" + HOST_HEADER + b"Transfer-Encoding: chunked\r\n\r\n")
        == ""
    )
    for _ in range(5):
        assert driver.send(b"50\r\n" + b"a" * 80 + b"\r\n") == ""
    assert driver.send(prefix + b"a" * 50) == ""
    assert driver.send(b"a" * 100).startswith("HTTP/1.1 431")
    assert driver.conn.closed


def test_upgrade_is_ignored_and_body_is_not_parsed_as_request() -> None:
    driver = InMemoryHttp1Client()
    body = b"GET /b HTTP/1.1\r\n" + HOST_HEADER + b"\r\n"
    upgrade_headers = b"Connection: upgrade\r\nUpgrade: x\r\nContent-Length: %d\r\n\r\n" % len(body)
    post = b"POST /a?b HTTP/1.1\r\n" + HOST_HEADER + upgrade_headers + body
    assert driver.send(post * 2) == expected_ok_response(f"POST /a?b {len(body)}") * 2
    assert driver.requests[0].body == body


def test_connect_method_is_rejected() -> None:
    driver = InMemoryHttp1Client()
    assert driver.send(b"CONNECT a:1 HTTP/1.1\r\n" + HOST_HEADER + b"\r\nabc").startswith(
        "HTTP/1.1 405"
    )
    assert driver.conn.closed


def test_streamed_response_is_chunked() -> None:
    driver = InMemoryHttp1Client()
    driver.send(b"GET /keep HTTP/1.1\r\n" + HOST_HEADER + b"\r\n")
    writer = driver.pending_writers[0]
    writer.write_headers(200, [], None)
    writer.write(b"hello")
    writer.write(b"")
    writer.write(b"0123456789abcdef")
    writer.end()
    expected = "5\r\nhello\r\n10\r\n0123456789abcdef\r\n0\r\n\r\n"
    assert driver.flush() == "HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n" + expected
    assert not driver.conn.closed


def test_streamed_http_1_0_response_ends_by_closing_connection() -> None:
    driver = InMemoryHttp1Client()
    driver.send(b"GET /keep HTTP/1.0\r\n\r\n")
    driver.pending_writers[0].write_headers(200, [], None)
    driver.pending_writers[0].write(b"hello")
    driver.pending_writers[0].end()
    assert driver.flush() == "HTTP/1.1 200 OK\r\nconnection: close\r\n\r\nhello"
    assert driver.conn.closed


def test_client_disconnect_cancels_response() -> None:
    driver = InMemoryHttp1Client()
    driver.send(b"GET /keep HTTP/1.1\r\n" + HOST_HEADER + b"\r\n")
    driver.conn.on_connection_lost()
    assert driver.cancel_count == 1
    driver.pending_writers[0].write_headers(200, [], 2)
    driver.pending_writers[0].write(b"no")
    driver.pending_writers[0].end()
    driver.pending_writers[0].abort()
    assert driver.flush() == ""


def test_immediate_write_is_sent_unless_data_is_buffered() -> None:
    driver = InMemoryHttp1Client()
    driver.send(b"GET /keep HTTP/1.1\r\n" + HOST_HEADER + b"\r\n")
    writer = driver.pending_writers[0]
    writer.write_headers(200, [], None)
    driver.flush()
    wake_count = driver.wake_count
    writer.write_now(b"now")
    assert (driver.pushed, driver.wake_count) == ([b"3\r\nnow\r\n"], wake_count)
    writer.write(b"later")
    # This write must not overtake the buffered data, so the two are sent together.
    writer.write_now(b"!")
    assert (len(driver.pushed), driver.wake_count) == (1, wake_count + 1)
    assert driver.flush() == "5\r\nlater\r\n1\r\n!\r\n"


def test_backlog_is_tracked_while_socket_is_full() -> None:
    driver = InMemoryHttp1Client()
    driver.send(b"GET /keep HTTP/1.1\r\n" + HOST_HEADER + b"\r\n")
    writer = driver.pending_writers[0]
    backlogs = []
    writer.on_writable = lambda: backlogs.append(writer.backlog)
    writer.write_headers(200, [], None)
    writer.write(b"x" * 1000)
    assert writer.backlog == 0
    driver.conn.pause_writing()
    writer.write(b"x" * 1000)
    assert writer.backlog > 1000
    driver.conn.resume_writing()
    assert backlogs == [0]


OVERSIZED_VALUE = b"x" * 70_000


@pytest.mark.parametrize(
    ("raw", "status"),
    [
        (b"nonsense\r\n\r\n", 400),
        (b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03\x03", 400),
        (b"GET / HTTP/1.1\r\n\r\n", 400),
        (b"GET / HTTP/1.1\r\n" + HOST_HEADER + HOST_HEADER + b"\r\n", 400),
        (b"GET / HTTP/1.1\r\n" + HOST_HEADER + b"bad header\r\n\r\n", 400),
        (b"GET / HTTP/1.1\r\n" + HOST_HEADER + b"X: a\x00b\r\n\r\n", 400),
        (b"GET / HTTP/1.1\r\n" + HOST_HEADER + b" folded: 1\r\n\r\n", 400),
        (
            b"POST / HTTP/1.1\r\n"
            + HOST_HEADER
            + b"Content-Length: 1\r\nContent-Length: 2\r\n\r\n",
            400,
        ),
        (
            b"POST / HTTP/1.1\r\n" + HOST_HEADER + b"Content-Length: 1\r\n"
            b"Transfer-Encoding: chunked\r\n\r\n0\r\n\r\n",
            400,
        ),
        (b"POST / HTTP/1.1\r\n" + HOST_HEADER + b"Transfer-Encoding: chunked\r\n\r\nzz\r\n", 400),
        (b"POST / HTTP/1.1\r\n" + HOST_HEADER + b"Content-Length: -5\r\n\r\n", 400),
        (b"GET / HTTP/2.0\r\n" + HOST_HEADER + b"\r\n", 505),
        (b"GET /" + OVERSIZED_VALUE + b" HTTP/1.1\r\n", 431),
        (b"GET / HTTP/1.1\r\n" + HOST_HEADER + b"X: " + OVERSIZED_VALUE, 431),
        (b"GET / HTTP/1.1\r\n" + HOST_HEADER + b"X-A: y\r\n" * 20_000, 431),
        (b"POST / HTTP/1.1\r\n" + HOST_HEADER + b"Content-Length: 9000000\r\n\r\n", 413),
        (
            b"POST / HTTP/1.1\r\n" + HOST_HEADER + b"Transfer-Encoding: chunked\r\n\r\n"
            b"900000\r\n" + b"x" * 0x900000,
            413,
        ),
    ],
    ids=lambda value: str(value[:40]) if isinstance(value, bytes) else str(value),
)
def test_bad_request_is_rejected_and_closes_connection(raw: bytes, status: int) -> None:
    driver = InMemoryHttp1Client()
    output = ""
    for offset in range(0, len(raw), 60_000):
        output += driver.send(raw[offset : offset + 60_000])
    assert output.startswith(f"HTTP/1.1 {status} ")
    assert "\r\nconnection: close\r\n" in output
    assert driver.conn.closed
    assert [request for request in driver.requests if not request.oversized_body_bytes] == []
    assert driver.send(b"GET / HTTP/1.1\r\n" + HOST_HEADER + b"\r\n") == ""


def test_bad_request_is_rejected_after_earlier_responses() -> None:
    driver = InMemoryHttp1Client()
    pending_request = b"GET /keep HTTP/1.1\r\n" + HOST_HEADER + b"\r\n"
    assert driver.send(pending_request + b"nonsense\r\n\r\n") == ""
    assert driver.send(pending_request) == ""
    driver.pending_writers[0].write_headers(200, [], 0)
    driver.pending_writers[0].end()
    first, second = driver.flush().split("HTTP/1.1 ")[1:]
    assert first.startswith("200")
    assert second.startswith("400")
    assert len(driver.requests) == 1
    assert driver.conn.closed


def test_slow_headers_time_out() -> None:
    driver = InMemoryHttp1Client()
    driver.send(b"GET / HTTP/1.1\r\n")
    for _ in range(5):
        assert driver.advance_clock(LIMITS.header_timeout / 6) == ""
        driver.send(b"X-Slow: 1\r\n")
    assert driver.advance_clock(LIMITS.header_timeout / 3).startswith("HTTP/1.1 408 ")
    assert driver.conn.closed


def test_slow_body_and_idle_connection_time_out() -> None:
    driver = InMemoryHttp1Client()
    headers = b"POST / HTTP/1.1\r\n" + HOST_HEADER + b"Content-Length: 100\r\n\r\n"
    driver.send(headers)
    for _ in range(20):
        driver.send(b"x")
        assert driver.advance_clock(LIMITS.header_timeout) == ""
    assert not driver.conn.closed
    while not driver.conn.closed:
        response = driver.advance_clock(LIMITS.header_timeout)
    assert response.startswith("HTTP/1.1 408 ")

    idle = InMemoryHttp1Client()
    idle.send(b"GET / HTTP/1.1\r\n" + HOST_HEADER + b"\r\n")
    for _ in range(9):
        assert idle.advance_clock(LIMITS.header_timeout) == ""
    assert not idle.conn.closed
    while not idle.conn.closed:
        assert idle.advance_clock(LIMITS.header_timeout) == ""


def test_connection_does_not_time_out_while_handler_runs() -> None:
    driver = InMemoryHttp1Client()
    driver.send(b"GET /keep HTTP/1.1\r\n" + HOST_HEADER + b"\r\n")
    for _ in range(100):
        driver.advance_clock(100)
    assert not driver.conn.closed


def test_drain_closes_connection_after_pending_response() -> None:
    idle = InMemoryHttp1Client()
    idle.conn.drain(idle.now)
    assert idle.flush() == ""
    assert idle.conn.closed
    busy = InMemoryHttp1Client()
    busy.send(b"GET /keep HTTP/1.1\r\n" + HOST_HEADER + b"\r\n")
    busy.conn.drain(busy.now)
    assert not busy.conn.closed
    busy.pending_writers[0].write_headers(200, [], 0)
    busy.pending_writers[0].end()
    assert busy.flush().startswith("HTTP/1.1 200")
    assert busy.conn.closed


# Streamed request bodies


class StreamingBodyHttp1Client(InMemoryHttp1Client):
    """An `InMemoryHttp1Client` whose server streams the request bodies for /keep instead of
    buffering them."""

    def __init__(self, limits: Limits = LIMITS) -> None:
        super().__init__(limits)
        self.conn._wants_body_stream = lambda request: request.path == "/keep"

    def get_body_stream(self) -> RequestBodyStream:
        stream = self.requests[-1].body_stream
        assert stream is not None
        return stream


UPLOAD_HEADERS = b"POST /keep HTTP/1.1\r\n" + HOST_HEADER + b"Content-Length: 10\r\n\r\n"


def test_streamed_body_is_delivered_incrementally() -> None:
    driver = StreamingBodyHttp1Client()
    buffered_sizes: list[int] = []
    driver.send(UPLOAD_HEADERS)
    stream = driver.get_body_stream()
    stream.on_ready = lambda: buffered_sizes.append(stream.unread_bytes)
    assert stream.read() == b""
    driver.send(b"abc")
    driver.send(b"de")
    assert buffered_sizes == [3, 5]
    assert stream.read() == b"abcde"
    driver.send(b"fghij" + b"GET /next HTTP/1.1\r\n" + HOST_HEADER + b"\r\n")
    assert stream.ended
    assert stream.read() == b"fghij"
    driver.pending_writers[0].write_headers(200, [], 0)
    driver.pending_writers[0].end()
    assert driver.flush().endswith(expected_ok_response("GET /next? 0"))
    assert not stream.aborted


def test_streamed_body_can_exceed_size_limit() -> None:
    driver = StreamingBodyHttp1Client(Limits(max_http_body=1000, stream_window=100_000))
    driver.send(UPLOAD_HEADERS.replace(b" 10\r", b" 10000000\r"))
    size = 0
    while size < 10_000_000 - 125_000:
        driver.send(b"x" * 50_000)
        assert not driver.conn.should_pause_reading
        driver.send(b"x" * 75_000)
        assert driver.conn.should_pause_reading
        wake_count = driver.wake_count
        size += len(driver.get_body_stream().read())
        assert not driver.conn.should_pause_reading
        assert driver.wake_count == wake_count + 1
        driver.flush()
    stream = driver.get_body_stream()
    driver.send(b"x" * (10_000_000 - size))
    assert stream.ended


@pytest.mark.parametrize("failure", ["lost", "half-closed", "too slow", "broken"])
def test_incomplete_streamed_body_is_marked_lost(failure: str) -> None:
    driver = StreamingBodyHttp1Client()
    if failure == "broken":
        driver.send(UPLOAD_HEADERS.replace(b"Content-Length: 10", b"Transfer-Encoding: chunked"))
        driver.send(b"zz\r\n")
    else:
        driver.send(UPLOAD_HEADERS + b"abc")
        assert driver.get_body_stream().read() == b"abc"
    stream = driver.get_body_stream()
    if failure == "lost":
        driver.conn.on_connection_lost()
    elif failure == "half-closed":
        assert driver.conn.on_eof()
    while failure == "too slow" and not driver.conn.closed:
        driver.advance_clock(LIMITS.header_timeout)
    assert stream.aborted
    assert not stream.ended


def test_response_before_end_of_body_closes_connection() -> None:
    driver = StreamingBodyHttp1Client()
    driver.send(UPLOAD_HEADERS + b"abc")
    driver.pending_writers[0].write_headers(403, [], 0)
    driver.pending_writers[0].end()
    assert "403 Forbidden" in driver.flush()
    assert driver.conn.closed


def test_streamed_body_does_not_time_out_while_handler_is_slow() -> None:
    driver = StreamingBodyHttp1Client()
    driver.send(UPLOAD_HEADERS + b"abc")
    for _ in range(100):
        driver.advance_clock(LIMITS.header_timeout)
    assert not driver.conn.closed


@pytest.mark.parametrize("keep_alive_header", [b"", b"Connection: keep-alive\r\n"])
def test_http_1_0_ignores_chunked_encoding(keep_alive_header: bytes) -> None:
    """The bytes after the headers must not be served as a second request, because a proxy might
    have treated them all as the body (RFC 9112, section 6.1)."""
    driver = InMemoryHttp1Client()
    headers = b"POST /a HTTP/1.0\r\nTransfer-Encoding: chunked\r\n" + keep_alive_header + b"\r\n"
    responses = driver.send(
        headers + b"0\r\n\r\nGET /smuggled HTTP/1.1\r\n" + HOST_HEADER + b"\r\n"
    )
    assert [request.path for request in driver.requests] == ["/a"]
    assert responses.startswith(
        expected_ok_response(
            "POST /a? 0", connection="keep-alive" if keep_alive_header else "close"
        )
    )
    assert responses.count("HTTP/1.1 400 Bad Request") == bool(keep_alive_header)
    assert driver.conn.closed


@pytest.mark.parametrize("path", [b"/whole", b"/keep"])
def test_chunked_body_has_little_memory_overhead(path: bytes) -> None:
    """Many tiny chunks must not add significant memory overhead."""
    driver = StreamingBodyHttp1Client()
    driver.send(
        b"POST " + path + b" HTTP/1.1\r\n" + HOST_HEADER + b"Transfer-Encoding: chunked\r\n\r\n"
    )
    tracemalloc.start()
    for _ in range(100):
        driver.send(b"2\r\n{ \r\n" * 1000)
    used_bytes = tracemalloc.get_traced_memory()[0]
    tracemalloc.stop()
    assert used_bytes < 2 * 200_000


SAMPLE_REQUESTS = st.sampled_from(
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


@given(st.lists(SAMPLE_REQUESTS, max_size=6), st.data())
def test_split_http_1_input_gives_same_result(parts: list[bytes], data: st.DataObject) -> None:
    raw = b"".join(parts)
    unsplit = InMemoryHttp1Client()
    expected = unsplit.send(raw)
    split_offsets = data.draw(st.lists(st.integers(0, len(raw)), max_size=8).map(sorted))
    split = InMemoryHttp1Client()
    output = "".join(
        split.send(raw[a:b])
        for a, b in zip([0, *split_offsets], [*split_offsets, len(raw)], strict=True)
    )
    assert output == expected
    assert split.conn.closed is unsplit.conn.closed


# --- over HTTP/2 ---------------------------------------------------------------------------------


class EchoHttpHandler:
    """Echoes the body of each HTTP request, but leaves requests for /keep pending."""

    def __init__(self) -> None:
        self.requests: list[HttpRequest] = []
        self.pending_writers: list[ResponseWriter] = []

    def __call__(self, writer: ResponseWriter, request: HttpRequest) -> None:
        self.requests.append(request)
        if request.path == "/keep":
            self.pending_writers.append(writer)
            return
        if request.oversized_body_bytes:
            respond_too_large(writer)
            return
        headers: Headers = [("Content-Type", "text/plain"), ("Connection", "close")]
        writer.write_headers(200, headers, len(request.body))
        writer.write(request.body)
        writer.end()


def build_http_headers(
    driver: InMemoryHttp2Client, sid: int, method: str, path: str, *, end: bool = True
) -> bytes:
    fields = [(":method", method), (":scheme", "http"), (":path", path), (":authority", "x")]
    flags = frames.END_HEADERS | (frames.END_STREAM if end else 0)
    return frames.encode_frame(
        frames.HEADERS, flags, sid, driver.encoder.encode([*fields, ("a", "b")])
    )


def test_non_grpc_requests_are_served_over_http_2() -> None:
    handler = EchoHttpHandler()
    driver = InMemoryHttp2Client(http=handler)
    lines = driver.send(build_http_headers(driver, 1, "GET", "/health?x=1"))
    assert lines == ["HEADERS 1 END :status=200 content-type=text/plain content-length=0"]
    request = handler.requests[0]
    assert (request.method, request.path, request.query) == ("GET", "/health", "x=1")
    assert request.headers == [("host", "x"), ("a", "b")]
    assert request.version == "2"
    raw = build_http_headers(driver, 3, "POST", "/p", end=False)
    assert driver.send(
        raw + driver.build_data(3, b"hel") + driver.build_data(3, b"lo", end=True)
    ) == [
        "HEADERS 3 :status=200 content-type=text/plain content-length=5",
        "DATA 3 'hello'",
        "DATA 3 END ''",
    ]
    assert handler.requests[1].body == b"hello"
    assert driver.send(driver.build_request(5)) == expected_response(5, b"hello")
    assert driver.conn.recv_backlog == 0
    assert driver.conn.message_bytes == (10, 10), "HTTP bodies must not count as gRPC messages"


def test_aborted_http_2_response_resets_stream() -> None:
    handler = EchoHttpHandler()
    driver = InMemoryHttp2Client(http=handler)
    driver.send(build_http_headers(driver, 1, "GET", "/keep"))
    handler.pending_writers[0].write_headers(200, [], 100)
    handler.pending_writers[0].write(b"one")
    handler.pending_writers[0].abort()
    assert driver.flush()[-1] == "RST_STREAM 1 INTERNAL_ERROR"


def test_large_bodies_over_http_2_are_refused() -> None:
    handler = EchoHttpHandler()
    driver = InMemoryHttp2Client(http=handler, limits=Limits(max_http_body=20_000))
    lines = driver.send(build_http_headers(driver, 1, "POST", "/p", end=False))
    lines += driver.send(driver.build_data(1, b"x" * 16_000))
    lines += driver.send(driver.build_data(1, b"x" * 16_000))
    assert lines == ["HEADERS 1 END :status=413 content-length=0", "RST_STREAM 1 NO_ERROR"]
    assert [(request.oversized_body_bytes, request.body) for request in handler.requests] == [
        (32_000, b"")
    ]
    assert driver.conn.recv_backlog == 0


def test_http_2_body_counts_as_backlog_until_response_starts() -> None:
    """Many requests can be queued at once, so their bodies must count against the receive
    backlog."""
    handler = EchoHttpHandler()
    driver = InMemoryHttp2Client(http=handler)
    for sid in (1, 3):
        driver.send(build_http_headers(driver, sid, "POST", "/keep", end=False))
        driver.send(driver.build_data(sid, b"x" * 16_000, end=True))
    assert driver.conn.recv_backlog == 32_000
    handler.pending_writers[0].write_headers(200, [], 0)
    assert driver.conn.recv_backlog == 16_000


def test_driver_uses_independent_hpack_decoder() -> None:
    """These tests must not rely on Kvorum's own HPACK decoder."""
    assert isinstance(InMemoryHttp2Client().parser._decoder, hpack.Decoder)
