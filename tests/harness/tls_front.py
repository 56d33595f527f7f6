"""Makes the client use TLS for all servers of the tests, if ``KVORUM_TLS=1`` is set.

Connections go to another process, which decrypts them and passes them on to the port that is named
in the TLS handshake. This also covers clusters and fake servers that have no TLS of their own.
"""

from __future__ import annotations

import asyncio
import os
import socket
import ssl
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import cache
from pathlib import Path
from typing import Any, Final

import pytest

WITH_TLS: Final = os.environ.get("KVORUM_TLS") == "1"
_DOMAIN: Final = "ports.test"


@contextmanager
def encrypting(folder: Path) -> Iterator[None]:
    """Encrypt all connections that the client would open without TLS."""
    from tests.harness.certificates import Authority

    authority = Authority(folder)
    pair = authority.issue("front", [f"*.{_DOMAIN}"])
    with socket.create_server(("127.0.0.1", 0), backlog=1024) as listener:
        port = listener.getsockname()[1]
        command = [sys.executable, "-P", __file__, pair.cert, pair.key]
        front = subprocess.Popen(command, stdin=listener)
    try:
        with pytest.MonkeyPatch.context() as patch:
            _redirect(patch, port, authority.ca)
            yield
    finally:
        front.kill()
        front.wait()


def _redirect(patch: pytest.MonkeyPatch, port: int, ca: str) -> None:
    from kvorum.client.blocking import line
    from kvorum.client.credentials import FreshCredentials
    from kvorum.common.net.dialer import Dialer
    from kvorum.common.net.tls.rules import Rules
    from kvorum.common.net.urls import URL

    front, connect, dial = URL("https", f"127.0.0.1:{port}"), line._connect, Dialer.connect

    @cache
    def credentials(target: int) -> FreshCredentials:
        return FreshCredentials(Rules(ca_file=ca, server_name=f"p{target}.{_DOMAIN}"))

    def is_plain(url: URL) -> bool:
        """Closed ports are left alone, so that their errors stay the same."""
        if (url.scheme, url.host) != ("http", "127.0.0.1"):
            return False
        listening = f"0100007F:{url.port:04X} 00000000:0000 0A"
        return listening in Path("/proc/net/tcp").read_text()

    def blocking(url: URL, given: Any, until: float) -> socket.socket:
        if is_plain(url):
            url, given = front, credentials(url.port)
        return connect(url, given, until)

    async def in_a_loop(dialer: Dialer, url: URL, make: Any) -> Any:
        if is_plain(url):
            dialer, url = Dialer(credentials(url.port)), front
        return await dial(dialer, url, make)

    patch.setattr(line, "_connect", blocking)
    patch.setattr(Dialer, "connect", in_a_loop)


async def _serve(cert: str, key: str) -> None:
    def note(connection: Any, name: str, _: object) -> None:
        connection.target = int(name.partition(".")[0][1:])

    async def forward(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with suppress(OSError):
            target = writer.get_extra_info("ssl_object").target
            responses, requests = await asyncio.open_connection("127.0.0.1", target)
            await asyncio.gather(_copy(reader, requests), _copy(responses, writer))
        writer.close()

    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(cert, key)
    context.sni_callback = note
    server = await asyncio.start_server(forward, sock=socket.socket(fileno=0), ssl=context)
    await server.serve_forever()


async def _copy(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    with suppress(OSError):
        while data := await reader.read(1 << 16):
            writer.write(data)
            await writer.drain()
    writer.close()


if __name__ == "__main__":
    asyncio.run(_serve(*sys.argv[1:]))
