"""HTTP/1.1 requests with heads that were seen before are not parsed again, which nobody notices."""

from __future__ import annotations

from itertools import pairwise

from hypothesis import given
from hypothesis import strategies as st

from kvorum.common.h2.core.limits import Limits
from kvorum.common.h2.server import http1
from kvorum.common.h2.server.http import HttpRequest, ResponseWriter
from kvorum.common.h2.server.http1 import Http1Connection

HOST = b"Host: x\r\n"


class Wire:
    """A connection whose requests are answered with their paths, but for those to /keep."""

    def __init__(self) -> None:
        self.asked: list[object] = []
        self.conn = Http1Connection(self.run, Limits(), lambda: None, 100.0)

    def run(self, answer: ResponseWriter, request: HttpRequest) -> None:
        self.asked.append((request.method, request.path, request.headers, request.body))
        if request.path != "/keep":
            answer.begin(200, [], len(request.path))
            answer.write(request.path.encode())
            answer.end()

    def send(self, data: bytes) -> bytes:
        self.conn.receive(data, 100.0)
        return self.conn.take()


POST = b"POST /p HTTP/1.1\r\n" + HOST
PIECES = (
    POST + b"Content-Length: 5\r\n\r\nhello",
    POST + b"Content-Length: 5\r\n\r\n\r\n\r\nx",
    POST + b"Content-Length: 0\r\n\r\n",
    POST + b"Transfer-Encoding: chunked\r\n\r\n1\r\na\r\n0\r\n\r\n",
    POST + b"Expect: 100-continue\r\nContent-Length: 1\r\n\r\na",
    POST + b"Upgrade: x\r\nConnection: upgrade\r\nContent-Length: 1\r\n\r\na",
    POST + b"Connection: close\r\n\r\n",
    POST + b"Content-Length: 4\n\nab\r\n\r\n",
    b"GET /keep HTTP/1.1\r\n" + HOST + b"\r\n",
    b"GET / HTTP/1.0\r\n\r\n",
    b"GET / HTTP/1.0\r\nConnection: keep-alive\r\n\r\n",
    b"GET / HTTP/1.1\r\n\r\n",
    b"\r\n",
    b"hello",
)


@given(
    st.lists(st.sampled_from(PIECES), max_size=6),
    st.lists(st.integers(0, 400), max_size=4),
)
def test_remembered_heads_change_nothing(pieces: list[bytes], cuts: list[int]) -> None:
    data = b"".join(pieces)
    edges = [0, *sorted(cuts), len(data)]
    in_places = [data[first:last] for first, last in pairwise(edges)]

    def outcome(reads: list[bytes], *, forget: bool) -> object:
        wire, said = Wire(), []
        for read in reads:
            if forget:
                http1._known.clear()
            said.append(wire.send(read))
        return said, wire.asked, wire.conn.closed

    for reads in (pieces, in_places):
        parsed = outcome(reads, forget=True)
        assert [outcome(reads, forget=False) for _ in range(3)] == [parsed] * 3


def test_remembered_heads_are_bounded() -> None:
    http1._known.clear()
    for number in range(http1.MAX_KNOWN + 1):
        Wire().send(b"GET /%d HTTP/1.1\r\n" % number + HOST + b"\r\n")
    assert len(http1._known) == 1
    Wire().send(b"GET /long HTTP/1.1\r\n" + HOST + b"X: " + b"x" * 5000 + b"\r\n\r\n")
    assert len(http1._known) == 1
