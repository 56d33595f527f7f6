"""Load generation for the JSON gateway: puts and gets over HTTP/1.1."""

from __future__ import annotations

import json
import re
import select
import socket
import time
from base64 import b64encode
from collections.abc import Callable
from itertools import count
from typing import Final

from bench.loadgen.load_generators import VALIDATE_EVERY_NTH, RequestTimings, gc_disabled
from bench.loadgen.request_templates import VALUE
from bench.loadgen.socket_loop import READ_SIZE_BYTES, LoadError, ResponseWatchdog

CONNECTION_COUNT: Final = 100
"""This is equivalent to ten clients that each have ten requests in flight, because an HTTP/1.1
client opens a separate connection for every concurrent request."""

_CONTENT_LENGTH: Final = re.compile(rb"\r\ncontent-length: *(\d+)\r\n", re.IGNORECASE)
_OK_STATUS_LINE: Final = b"HTTP/1.1 200 "

_clock = time.perf_counter


def encode_base64(data: bytes) -> str:
    """Encode bytes as base64, which is how the JSON gateway represents them."""
    return b64encode(data).decode()


def encode_http_request(path: str, body: dict[str, str]) -> bytes:
    """Encode a POST request with the headers that typical clients send."""
    encoded = json.dumps(body).encode()
    lines = (
        f"POST {path} HTTP/1.1",
        "Host: 127.0.0.1",
        "User-Agent: bench",
        "Accept: */*",
        "Content-Type: application/json",
        f"Content-Length: {len(encoded)}",
    )
    return "\r\n".join((*lines, "", "")).encode() + encoded


class Http1Connection:
    """An HTTP/1.1 connection with at most one request in flight."""

    def __init__(self, port: int) -> None:
        self.sock = socket.create_connection(("127.0.0.1", port), timeout=10)
        self.sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.sent_at = 0.0
        self._buffer = b""

    def send(self, data: bytes) -> None:
        self.sent_at = _clock()
        self.sock.sendall(data)

    def receive(self) -> bytes | None:
        """Read from the socket once. Return the response body, or None if it is incomplete."""
        data = self.sock.recv(READ_SIZE_BYTES)
        if not data:
            raise LoadError("the server closed the connection")
        self._buffer += data
        headers, separator, body = self._buffer.partition(b"\r\n\r\n")
        if not separator:
            return None
        if not headers.startswith(_OK_STATUS_LINE):
            raise LoadError(f"error response: {self._buffer[:300]!r}")
        length = _CONTENT_LENGTH.search(headers + b"\r\n")
        if length is None:
            raise LoadError(f"response has no Content-Length: {headers!r}")
        if len(body) < int(length[1]):
            return None
        self._buffer = b""
        return body


class GatewayLoadGenerator:
    """Keeps one request in flight on each of `CONNECTION_COUNT` connections."""

    def __init__(
        self, port: int, make_request: Callable[[], bytes], check: Callable[[bytes], None]
    ) -> None:
        self.ok_count = 0
        self._make_request = make_request
        self._check_response = check
        self._epoll = select.epoll()
        self._connections: dict[int, Http1Connection] = {}
        for _ in range(CONNECTION_COUNT):
            connection = Http1Connection(port)
            fd = connection.sock.fileno()
            self._connections[fd] = connection
            self._epoll.register(fd, select.EPOLLIN)

    def close(self) -> None:
        for connection in self._connections.values():
            connection.sock.close()
        self._epoll.close()

    def run(self, warm_up: float, seconds: float, mark: Callable[[], None]) -> RequestTimings:
        """Run the warm-up and the measurement, and then wait for outstanding requests to finish."""
        with gc_disabled():
            for connection in self._connections.values():
                connection.send(self._make_request())
            self._run_until(_clock() + warm_up, RequestTimings())
            timings = RequestTimings()
            mark()
            started_at = _clock()
            timings.seconds = self._run_until(started_at + seconds, timings) - started_at
            mark()
            self._drain()
        return timings

    def _run_until(self, deadline: float, timings: RequestTimings) -> float:
        watchdog = ResponseWatchdog()
        while (now := _clock()) < deadline:
            for connection in self._poll_responses(watchdog):
                timings.latencies.append(_clock() - connection.sent_at)
                connection.send(self._make_request())
        return now

    def _drain(self) -> None:
        watchdog = ResponseWatchdog()
        remaining = len(self._connections)
        while remaining:
            remaining -= len(self._poll_responses(watchdog))

    def _poll_responses(self, watchdog: ResponseWatchdog) -> list[Http1Connection]:
        """Return the connections that have received a complete response since the last poll."""
        completed = []
        for fd, _ in self._epoll.poll(1.0):
            connection = self._connections[fd]
            body = connection.receive()
            if body is None:
                continue
            completed.append(connection)
            self.ok_count += 1
            if self.ok_count % VALIDATE_EVERY_NTH == 1:
                self._check_response(body)
        if completed:
            watchdog.reset()
        else:
            watchdog.raise_if_expired(lambda: "through the gateway")
        return completed


def make_put_factory(prefix: bytes) -> Callable[[], bytes]:
    """Return a function that builds put requests, using a new key each time."""
    numbers = count()
    value = encode_base64(VALUE)
    return lambda: encode_http_request(
        "/v3/kv/put", {"key": encode_base64(prefix + b"%012d" % next(numbers)), "value": value}
    )


def make_get_factory(key: bytes) -> Callable[[], bytes]:
    """Return a function that produces a request for a linearizable read of ``key``."""
    request = encode_http_request("/v3/kv/range", {"key": encode_base64(key)})
    return lambda: request


def check_put_response(body: bytes) -> None:
    if "revision" not in json.loads(body)["header"]:
        raise LoadError(f"unexpected put response: {body!r}")


def check_get_response(body: bytes) -> None:
    values = [pair["value"] for pair in json.loads(body).get("kvs", ())]
    if values != [encode_base64(VALUE)]:
        raise LoadError(f"unexpected get response: {body!r}")
