"""Tests for the peer HTTP client against correct, broken, slow and unresponsive servers."""

from __future__ import annotations

import asyncio
import ssl
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest

from harness.async_runner import async_test, poll_until, run_async
from harness.polling import HANG_SECONDS
from kvorum._member.peer.http_client import HttpClient, HttpClientResponse
from kvorum._member.peer.http_connection import MAX_HEADER_BYTES
from kvorum._member.peer.http_errors import HttpClientError, ResponseTooLargeError
from tests.integration.member.peer.fake_servers import (
    ScriptedHttpServer,
    run_scripted_server,
    run_tcp_server,
)

pytestmark = pytest.mark.realtime

OK_RESPONSE = b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok"
CHUNKED_HEADERS = b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\nX-A: 1\r\nx-a: 2\r\n\r\n"
HEADERS_WITHOUT_LENGTH = b"HTTP/1.1 200 OK\r\n\r\n"


@asynccontextmanager
async def open_client(**options: Any) -> AsyncIterator[HttpClient]:
    client = HttpClient(**options)
    try:
        yield client
    finally:
        await client.close()


async def send_get(
    server: ScriptedHttpServer, http: HttpClient, **options: Any
) -> HttpClientResponse:
    return await http.request("GET", server.url, "/x?y=1", timeout=HANG_SECONDS, **options)


def fetch_scripted_response(*responses: Any, **options: Any) -> HttpClientResponse:
    """Send one request to a server that responds with the given bytes."""

    async def send_request() -> HttpClientResponse:
        async with run_scripted_server(*responses) as server, open_client() as http:
            return await send_get(server, http, **options)

    return run_async(send_request())


def test_chunked_response_is_reassembled_with_headers() -> None:
    response = fetch_scripted_response(
        CHUNKED_HEADERS + b"3\r\nabc\r\n2\r\nde\r\n0\r\nTrailer: 1\r\n\r\n"
    )
    assert response.status == 200
    assert response.headers == {"transfer-encoding": "chunked", "x-a": "1, 2"}
    assert response.body == b"abcde"


def test_response_without_length_ends_when_connection_closes() -> None:
    assert (
        fetch_scripted_response(
            HEADERS_WITHOUT_LENGTH + b"all of it" + ScriptedHttpServer.CLOSE
        ).body
        == b"all of it"
    )


@pytest.mark.parametrize(
    ("response", "error"),
    [
        (b"junk that is no HTTP at all\r\n\r\n", HttpClientError),
        (CHUNKED_HEADERS + b"zz\r\n", HttpClientError),
        (b"HTTP/1.1 101 Switching Protocols\r\nUpgrade: x\r\nConnection: Upgrade\r\n\r\n", OSError),
        (b"HTTP/1.1 200 OK\r\nX: " + b"a" * (2 * MAX_HEADER_BYTES), HttpClientError),
        (
            b"HTTP/1.1 200 OK\r\nContent-Length: 5\r\n\r\nab" + ScriptedHttpServer.CLOSE,
            ConnectionError,
        ),
        (CHUNKED_HEADERS + b"5\r\nab" + ScriptedHttpServer.CLOSE, ConnectionError),
        (b"HTTP/1.1 2" + ScriptedHttpServer.CLOSE, ConnectionError),
        (None, ConnectionError),
    ],
    ids=[
        "junk",
        "chunk size",
        "upgrade",
        "large headers",
        "short",
        "cut chunk",
        "cut headers",
        "none",
    ],
)
def test_malformed_or_truncated_response_raises_error(
    response: Any, error: type[Exception]
) -> None:
    with pytest.raises(error):
        fetch_scripted_response(response)


def test_oversized_response_is_rejected() -> None:
    with pytest.raises(ResponseTooLargeError):
        fetch_scripted_response(
            b"HTTP/1.1 200 OK\r\nContent-Length: 9000\r\n\r\n" + b"a" * 9000, max_body=100
        )


@async_test
async def test_timeout_closes_connection_to_unresponsive_server() -> None:
    async with run_scripted_server(...) as server, open_client() as http:
        with pytest.raises(TimeoutError):
            await http.request("GET", server.url, "/", timeout=0.05)
        await poll_until(lambda: server.open_connections == 0)


@async_test
async def test_closed_port_raises_connection_refused() -> None:
    async with run_scripted_server() as server:
        pass
    async with open_client() as http:
        with pytest.raises(ConnectionRefusedError):
            await send_get(server, http)


@async_test
async def test_connections_are_reused() -> None:
    async with run_scripted_server(*[OK_RESPONSE] * 4) as server, open_client() as http:
        for _ in range(4):
            assert (await send_get(server, http)).body == b"ok"
        assert server.connections == 1
        assert server.request_headers[0].startswith(b"GET /x?y=1 HTTP/1.1\r\nHost: 127.0.0.1:")


@async_test
async def test_idle_connections_are_closed_after_timeout() -> None:
    async with (
        run_scripted_server(OK_RESPONSE, OK_RESPONSE) as server,
        open_client(idle_timeout=0.02) as http,
    ):
        await send_get(server, http)
        await poll_until(lambda: server.open_connections == 0)
        await send_get(server, http)
        assert server.connections == 2


@async_test
async def test_get_is_retried_if_pooled_connection_was_closed() -> None:
    async with run_scripted_server(OK_RESPONSE, None, OK_RESPONSE) as server, open_client() as http:
        await send_get(server, http)
        assert (await send_get(server, http)).body == b"ok"
        assert server.connections == 2


@async_test
async def test_post_is_never_retried() -> None:
    async with run_scripted_server(OK_RESPONSE, None, OK_RESPONSE) as server, open_client() as http:
        await send_get(server, http)
        with pytest.raises(ConnectionError):
            await http.request("POST", server.url, "/", body=b"once", timeout=HANG_SECONDS)
        assert server.request_bodies == [b"", b"once"]


@async_test
async def test_early_response_stops_upload() -> None:
    """A response can arrive before the upload has finished, for example when a peer rejects a
    snapshot after reading its first few bytes."""
    sent = 0

    async def generate_endless_body() -> AsyncIterator[bytes]:
        nonlocal sent
        while True:
            sent += 1
            yield b"x" * 65536

    async def reject_request(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.readuntil(b"\r\n\r\n")
        writer.write(b"HTTP/1.1 412 Precondition Failed\r\nContent-Length: 2\r\n\r\nno")
        await writer.drain()

    async with run_tcp_server(reject_request) as url, open_client() as http:
        response = await http.request(
            "POST", url, "/", body=generate_endless_body(), timeout=HANG_SECONDS
        )
        assert (response.status, response.body) == (412, b"no")
        sent_before = sent
        await asyncio.sleep(0)
        assert sent == sent_before


@async_test
async def test_slow_reader_applies_backpressure_to_upload() -> None:
    sent = 0

    async def generate_body() -> AsyncIterator[bytes]:
        nonlocal sent
        for _ in range(400):
            sent += 65536
            yield b"x" * 65536

    released = asyncio.Event()
    reads = 0

    async def read_after_release(
        reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        nonlocal reads
        await released.wait()
        while not (await reader.read(65536)).endswith(b"0\r\n\r\n"):
            reads += 1
        writer.write(OK_RESPONSE)

    async with run_tcp_server(read_after_release) as url, open_client() as http:
        request = asyncio.ensure_future(
            http.request("POST", url, "/", body=generate_body(), timeout=HANG_SECONDS)
        )
        before = -1
        while before != sent or not sent:  # wait until the upload stalls
            before = sent
            await asyncio.sleep(0.05)
        assert sent < 15_000_000, "only a few MB of the body should be buffered"
        released.set()
        assert (await request).status == 200
        assert sent == 400 * 65536


@async_test
async def test_concurrent_requests_keep_their_connections_for_reuse() -> None:
    async with run_scripted_server(*[OK_RESPONSE] * 200) as server, open_client() as http:
        for _ in range(2):
            responses = await asyncio.gather(*(send_get(server, http) for _ in range(100)))
            assert all(response.body == b"ok" for response in responses)
            assert server.connections == 100


@async_test
async def test_close_aborts_pending_requests() -> None:
    async with run_scripted_server(...) as server, open_client() as http:
        request = asyncio.ensure_future(send_get(server, http))
        await poll_until(lambda: server.request_headers)
        await http.close()
        with pytest.raises(OSError, match="closed"):
            await request
        with pytest.raises(ConnectionAbortedError):
            await send_get(server, http)


@async_test
async def test_client_connects_over_unix_socket(tmp_path: Path) -> None:
    scripted = ScriptedHttpServer(OK_RESPONSE)
    server = await asyncio.start_unix_server(scripted.handle_connection, tmp_path / "s")
    async with open_client() as http:
        response = await http.request("GET", f"unix://{tmp_path}/s", "/", timeout=HANG_SECONDS)
        assert response.body == b"ok"
    server.close()


@pytest.mark.parametrize(
    ("url", "path", "headers"),
    [
        ("ftp://127.0.0.1:1", "/", {}),
        ("127.0.0.1:1", "/", {}),
        ("http://127.0.0.1:1", "/a b", {}),
        ("http://127.0.0.1:1", "/a\r\nX: y", {}),
        ("http://127.0.0.1:1", "/", {"X": "a\nb"}),
    ],
)
@async_test
async def test_invalid_url_path_or_header_is_rejected(
    url: str, path: str, headers: dict[str, str]
) -> None:
    async with open_client() as http:
        with pytest.raises(ValueError, match=r".+"):
            await http.request("GET", url, path, headers=headers, timeout=HANG_SECONDS)


@async_test
async def test_https_request_to_plaintext_server_fails() -> None:
    async def respond_in_plaintext(
        reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        await reader.read(1)
        writer.write(OK_RESPONSE)

    async with run_tcp_server(respond_in_plaintext) as url, open_client() as http:
        with pytest.raises(ssl.SSLError):
            await http.request("GET", url.replace("http", "https"), "/", timeout=HANG_SECONDS)
