"""Test how Kvorum and etcd handle HTTP requests whose lines end in LF instead of CRLF.

Shell scripts often send health checks in this form.
"""

from __future__ import annotations

import socket
from pathlib import Path

import pytest

from harness.member_process import MemberFactory
from tests.integration.wire.http2.test_http_requests import InMemoryHttp1Client

GET_HEALTH = b"GET /health HTTP/1.1"
REQUEST_CASES = {
    "CRLF": (GET_HEALTH + b"\r\nHost: x\r\n\r\n", 200, 200),
    "bare line feeds": (GET_HEALTH + b"\nHost: x\n\n", 200, 200),
    "echo -e adds a line": (GET_HEALTH + b"\nhost: x\n\n\n", 200, 200),
    "echo -e adds a line after CRLF": (GET_HEALTH + b"\r\nhost: x\r\n\r\n\n", 200, 200),
    "CRLF only in the first line": (GET_HEALTH + b"\r\nHost: x\n\n", 200, 200),
    "CRLF only at the end": (GET_HEALTH + b"\nHost: x\r\n\r\n", 200, 200),
    "HTTP/1.0 needs no host": (b"GET /health HTTP/1.0\n\n", 200, 200),
    "HTTP/1.1 without a host": (GET_HEALTH + b"\n\n", 400, 400),
    "HTTP/1.1 without a host, with CRLF": (GET_HEALTH + b"\r\n\r\n", 400, 400),
    "a query": (b"GET /health?serializable=true HTTP/1.1\nHost: x\n\n", 200, 200),
    "a single check": (b"GET /livez/serializable_read HTTP/1.1\nHost: x\n\n", 200, 200),
    "readiness": (b"GET /readyz HTTP/1.1\nHost: x\n\n", 200, 200),
    "metrics": (b"GET /metrics HTTP/1.1\nHost: x\n\n", 200, 200),
    # Kvorum accepts a bare LF only in health checks, and only where the LF cannot be used to
    # smuggle in a second request.
    "another path": (b"GET /version HTTP/1.1\nHost: x\n\n", 400, 200),
    "a path with the same prefix": (b"GET /healthy HTTP/1.1\nHost: x\n\n", 400, 404),
    "another method": (b"POST /health HTTP/1.1\nHost: x\n\n", 400, 405),
    "a body": (GET_HEALTH + b"\nHost: x\nContent-Length: 3\n\nabc", 400, 200),
    "an empty body": (GET_HEALTH + b"\nHost: x\nContent-Length : 0\n\n", 400, 400),
    "chunks": (GET_HEALTH + b"\nHost: x\nTransfer-Encoding: chunked\n\n0\n\n", 400, 200),
    "a folded line": (GET_HEALTH + b"\nHost: x\nA: b\n c\n\n", 400, 200),
    "a bare carriage return": (GET_HEALTH + b"\nHost: x\rA: b\n\n", 400, 400),
    "long headers": (GET_HEALTH + b"\nHost: x\nA: " + b"b" * 5000 + b"\n\n", 400, 200),
}


@pytest.mark.parametrize("case", REQUEST_CASES)
@pytest.mark.parametrize("read_size", [1, 30, 10_000])
def test_bare_lf_is_accepted_only_in_simple_health_checks(case: str, read_size: int) -> None:
    raw, status, _ = REQUEST_CASES[case]
    driver = InMemoryHttp1Client()
    response = "".join(
        driver.send(raw[offset : offset + read_size]) for offset in range(0, len(raw), read_size)
    )
    assert response.startswith(f"HTTP/1.1 {status} ")
    assert len(driver.requests) == (status == 200)


def test_connection_closes_after_bare_lf_request() -> None:
    driver = InMemoryHttp1Client()
    next_request = b"GET /late HTTP/1.1\r\nHost: x\r\n\r\n"
    response = driver.send(GET_HEALTH + b"\nHost: x\n\n" + next_request)
    assert "\r\nconnection: close\r\n" in response
    assert driver.conn.closed
    assert driver.send(next_request) == ""
    assert [request.path for request in driver.requests] == ["/health"]


def test_bare_lf_is_accepted_only_in_first_request() -> None:
    driver = InMemoryHttp1Client()
    assert driver.send(GET_HEALTH + b"\r\nHost: x\r\n\r\n").startswith("HTTP/1.1 200 ")
    assert driver.send(GET_HEALTH + b"\nHost: x\n\n").startswith("HTTP/1.1 400 ")


def test_half_closed_client_gets_response() -> None:
    """The server must still respond after the client half-closes the connection. ``nc`` does this
    as soon as its input ends, which can be before the health check finishes."""
    driver = InMemoryHttp1Client()
    driver.conn.receive(b"GET /health HTTP/1.0\n\n", driver.now)
    assert driver.conn.on_eof()
    assert driver.flush().startswith("HTTP/1.1 200 ")


def test_etcd_returns_expected_statuses(members: MemberFactory, etcd37_binary: Path) -> None:
    member = members(etcd37_binary).start()
    statuses = {}
    for case, (raw, _, _) in REQUEST_CASES.items():
        with socket.create_connection(("127.0.0.1", member.client_port), 10) as sock:
            sock.sendall(raw)
            statuses[case] = int(sock.recv(4096).split()[1])
    assert statuses == {case: status for case, (_, _, status) in REQUEST_CASES.items()}
