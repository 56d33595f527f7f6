"""Tests that the cache of parsed HTTP/1.1 request headers is bounded and does not change
behavior."""

from __future__ import annotations

from itertools import pairwise

from hypothesis import given
from hypothesis import strategies as st

from kvorum._wire.http2.core.limits import Limits
from kvorum._wire.http2.server import http1
from kvorum._wire.http2.server.http1 import Http1Connection
from kvorum._wire.http2.server.http_messages import HttpRequest, ResponseWriter

HOST_HEADER = b"Host: x\r\n"


class Http1PathEchoHarness:
    """Drives an HTTP/1.1 connection that echoes each request's path, but leaves /keep pending."""

    def __init__(self) -> None:
        self.requests: list[object] = []
        self.conn = Http1Connection(self.handle_request, Limits(), lambda: None, 100.0)

    def handle_request(self, writer: ResponseWriter, request: HttpRequest) -> None:
        self.requests.append((request.method, request.path, request.headers, request.body))
        if request.path != "/keep":
            writer.write_headers(200, [], len(request.path))
            writer.write(request.path.encode())
            writer.end()

    def send(self, data: bytes) -> bytes:
        self.conn.receive(data, 100.0)
        return self.conn.take_output()


POST_PREFIX = b"POST /p HTTP/1.1\r\n" + HOST_HEADER
INPUT_FRAGMENTS = (
    POST_PREFIX + b"Content-Length: 5\r\n\r\nhello",
    POST_PREFIX + b"Content-Length: 5\r\n\r\n\r\n\r\nx",
    POST_PREFIX + b"Content-Length: 0\r\n\r\n",
    POST_PREFIX + b"Transfer-Encoding: chunked\r\n\r\n1\r\na\r\n0\r\n\r\n",
    POST_PREFIX + b"Expect: 100-continue\r\nContent-Length: 1\r\n\r\na",
    POST_PREFIX + b"Upgrade: x\r\nConnection: upgrade\r\nContent-Length: 1\r\n\r\na",
    POST_PREFIX + b"Connection: close\r\n\r\n",
    POST_PREFIX + b"Content-Length: 4\n\nab\r\n\r\n",
    b"GET /keep HTTP/1.1\r\n" + HOST_HEADER + b"\r\n",
    b"GET / HTTP/1.0\r\n\r\n",
    b"GET / HTTP/1.0\r\nConnection: keep-alive\r\n\r\n",
    b"GET / HTTP/1.1\r\n\r\n",
    b"\r\n",
    b"hello",
)


@given(
    st.lists(st.sampled_from(INPUT_FRAGMENTS), max_size=6),
    st.lists(st.integers(0, 400), max_size=4),
)
def test_header_cache_does_not_change_results(
    fragments: list[bytes], split_offsets: list[int]
) -> None:
    data = b"".join(fragments)
    boundaries = [0, *sorted(split_offsets), len(data)]
    split_reads = [data[first:last] for first, last in pairwise(boundaries)]

    def run_connection(reads: list[bytes], *, clear_cache: bool) -> object:
        driver, responses = Http1PathEchoHarness(), []
        for read in reads:
            if clear_cache:
                http1._header_cache.clear()
            responses.append(driver.send(read))
        return responses, driver.requests, driver.conn.closed

    for reads in (fragments, split_reads):
        uncached = run_connection(reads, clear_cache=True)
        assert [run_connection(reads, clear_cache=False) for _ in range(3)] == [uncached] * 3


def test_header_cache_size_is_limited() -> None:
    http1._header_cache.clear()
    for number in range(http1.HEADER_CACHE_ENTRIES + 1):
        Http1PathEchoHarness().send(b"GET /%d HTTP/1.1\r\n" % number + HOST_HEADER + b"\r\n")
    assert len(http1._header_cache) == 1
    Http1PathEchoHarness().send(
        b"GET /long HTTP/1.1\r\n" + HOST_HEADER + b"X: " + b"x" * 5000 + b"\r\n\r\n"
    )
    assert len(http1._header_cache) == 1
