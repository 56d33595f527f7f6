"""Fake servers with scripted responses, shared by the peer transport tests."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Coroutine
from contextlib import asynccontextmanager
from typing import Any

ConnectionHandler = Callable[
    [asyncio.StreamReader, asyncio.StreamWriter], Coroutine[Any, Any, None]
]


@asynccontextmanager
async def run_tcp_server(handler: ConnectionHandler) -> AsyncIterator[str]:
    """Run a TCP server that passes each connection to `handler`, and yield its URL."""
    server = await asyncio.start_server(handler, "127.0.0.1", 0)
    try:
        yield f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}"
    finally:
        server.close()


class ScriptedHttpServer:
    """Responds to each request with the next item of `responses`, as raw bytes.

    If the item is None, the server closes the connection. If it is ``...``, the server keeps the
    connection open without responding. If it ends with `CLOSE`, the server sends the response and
    then closes the connection.
    """

    CLOSE = b"<close>"

    def __init__(self, *responses: bytes | Any | None) -> None:
        self.responses = list(responses)
        self.request_headers: list[bytes] = []
        self.request_bodies: list[bytes] = []
        self.connections = 0
        self.open_connections = 0
        self.url = ""

    async def handle_connection(
        self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        self.connections += 1
        self.open_connections += 1
        try:
            while await self._handle_request(reader, writer):
                pass
        except (OSError, asyncio.IncompleteReadError):
            pass
        finally:
            self.open_connections -= 1
            writer.close()

    async def _handle_request(
        self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> bool:
        headers = await reader.readuntil(b"\r\n\r\n")
        self.request_headers.append(headers)
        self.request_bodies.append(await self._read_body(headers, reader))
        response = self.responses.pop(0)
        if response is None:
            return False
        if response is ...:
            await reader.read()
            return False
        is_last = response.endswith(self.CLOSE)
        writer.write(response.removesuffix(self.CLOSE))
        await writer.drain()
        return not is_last

    async def _read_body(self, headers: bytes, reader: asyncio.StreamReader) -> bytes:
        lower = headers.lower()
        if b"transfer-encoding: chunked" in lower:
            parts = []
            while size := int(await reader.readline(), 16):
                parts.append((await reader.readexactly(size + 2))[:-2])
            await reader.readline()
            return b"".join(parts)
        _, separator, rest = lower.partition(b"content-length: ")
        return await reader.readexactly(int(rest.split()[0])) if separator else b""


@asynccontextmanager
async def run_scripted_server(*responses: bytes | Any | None) -> AsyncIterator[ScriptedHttpServer]:
    server = ScriptedHttpServer(*responses)
    async with run_tcp_server(server.handle_connection) as server.url:
        yield server
