"""Requests as people write them by hand in a shell: which are taken, here and by etcd."""

from __future__ import annotations

import socket
from pathlib import Path

import pytest

from tests.harness.member import MemberFactory
from tests.integration.common.h2.test_http import Http1Wire

GET = b"GET /health HTTP/1.1"
REQUESTS = {
    "CRLF": (GET + b"\r\nHost: x\r\n\r\n", 200, 200),
    "bare line feeds": (GET + b"\nHost: x\n\n", 200, 200),
    "echo -e adds a line": (GET + b"\nhost: x\n\n\n", 200, 200),
    "and after CRLF, too": (GET + b"\r\nhost: x\r\n\r\n\n", 200, 200),
    "CRLF only in the first line": (GET + b"\r\nHost: x\n\n", 200, 200),
    "CRLF only at the end": (GET + b"\nHost: x\r\n\r\n", 200, 200),
    "HTTP/1.0 needs no host": (b"GET /health HTTP/1.0\n\n", 200, 200),
    "HTTP/1.1 does": (GET + b"\n\n", 400, 400),
    "with CRLF as well": (GET + b"\r\n\r\n", 400, 400),
    "a query": (b"GET /health?serializable=true HTTP/1.1\nHost: x\n\n", 200, 200),
    "a single check": (b"GET /livez/serializable_read HTTP/1.1\nHost: x\n\n", 200, 200),
    "readiness": (b"GET /readyz HTTP/1.1\nHost: x\n\n", 200, 200),
    "metrics": (b"GET /metrics HTTP/1.1\nHost: x\n\n", 200, 200),
    # What could hide a second request, or do more than look.
    "another path": (b"GET /version HTTP/1.1\nHost: x\n\n", 400, 200),
    "a path that only begins alike": (b"GET /healthy HTTP/1.1\nHost: x\n\n", 400, 404),
    "another method": (b"POST /health HTTP/1.1\nHost: x\n\n", 400, 405),
    "a body": (GET + b"\nHost: x\nContent-Length: 3\n\nabc", 400, 200),
    "an empty body": (GET + b"\nHost: x\nContent-Length : 0\n\n", 400, 400),
    "chunks": (GET + b"\nHost: x\nTransfer-Encoding: chunked\n\n0\n\n", 400, 200),
    "a folded line": (GET + b"\nHost: x\nA: b\n c\n\n", 400, 200),
    "a carriage return alone": (GET + b"\nHost: x\rA: b\n\n", 400, 400),
    "a long head": (GET + b"\nHost: x\nA: " + b"b" * 5000 + b"\n\n", 400, 200),
}


@pytest.mark.parametrize("what", REQUESTS)
@pytest.mark.parametrize("size", [1, 30, 10_000])
def test_what_is_taken(what: str, size: int) -> None:
    raw, status, _ = REQUESTS[what]
    wire = Http1Wire()
    answer = "".join(wire.send(raw[at : at + size]) for at in range(0, len(raw), size))
    assert answer.startswith(f"HTTP/1.1 {status} ")
    assert len(wire.requests) == (status == 200)


def test_nothing_after_a_handwritten_request_is_taken() -> None:
    wire = Http1Wire()
    late = b"GET /late HTTP/1.1\r\nHost: x\r\n\r\n"
    answer = wire.send(GET + b"\nHost: x\n\n" + late)
    assert "\r\nconnection: close\r\n" in answer
    assert wire.conn.closed
    assert wire.send(late) == ""
    assert [request.path for request in wire.requests] == ["/health"]


def test_only_the_first_request_of_a_connection_may_be_handwritten() -> None:
    wire = Http1Wire()
    assert wire.send(GET + b"\r\nHost: x\r\n\r\n").startswith("HTTP/1.1 200 ")
    assert wire.send(GET + b"\nHost: x\n\n").startswith("HTTP/1.1 400 ")


def test_a_client_that_closes_its_sending_side_is_answered() -> None:
    """As ``nc`` does at the end of its input, while the health is still being found out."""
    wire = Http1Wire()
    wire.conn.receive(b"GET /health HTTP/1.0\n\n", wire.now)
    assert wire.conn.finish()
    assert wire.flush().startswith("HTTP/1.1 200 ")


def test_what_etcd_takes(members: MemberFactory, new_etcd: Path) -> None:
    member = members(new_etcd).start()
    found = {}
    for what, (raw, _, _) in REQUESTS.items():
        with socket.create_connection(("127.0.0.1", member.client_port), 10) as sock:
            sock.sendall(raw)
            found[what] = int(sock.recv(4096).split()[1])
    assert found == {what: status for what, (_, _, status) in REQUESTS.items()}
