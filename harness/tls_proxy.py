"""Makes the client use TLS for all test servers if ``KVORUM_TLS=1`` is set.

Connections go to a proxy process, which terminates TLS and forwards them to the port encoded in the
server name (SNI). This also covers clusters and fake servers that do not use TLS themselves.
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
_SNI_DOMAIN: Final = "ports.test"


@contextmanager
def force_client_tls(directory: Path) -> Iterator[None]:
    """Make the client use TLS for connections that would otherwise be plaintext."""
    from harness.certificates import CertificateAuthority

    ca = CertificateAuthority(directory)
    pair = ca.issue("front", [f"*.{_SNI_DOMAIN}"])
    with socket.create_server(("127.0.0.1", 0), backlog=1024) as listener:
        port = listener.getsockname()[1]
        command = [sys.executable, "-P", __file__, pair.cert, pair.key]
        proxy = subprocess.Popen(command, stdin=listener)
    try:
        with pytest.MonkeyPatch.context() as patch:
            _redirect_connections(patch, port, ca.ca_file)
            yield
    finally:
        proxy.kill()
        proxy.wait()


def _redirect_connections(patch: pytest.MonkeyPatch, port: int, ca: str) -> None:
    from kvorum._wire.net.dialer import Dialer
    from kvorum._wire.net.tls.config import TlsConfig
    from kvorum._wire.net.urls import URL
    from kvorum.client.blocking import connection
    from kvorum.client.tls_credentials import ReloadingTlsCredentials

    proxy_url, connect, dial = (
        URL("https", f"127.0.0.1:{port}"),
        connection._open_socket,
        Dialer.connect,
    )

    @cache
    def get_credentials(target_port: int) -> ReloadingTlsCredentials:
        return ReloadingTlsCredentials(
            TlsConfig(ca_file=ca, server_name=f"p{target_port}.{_SNI_DOMAIN}")
        )

    def should_redirect(url: URL) -> bool:
        """Return whether the URL points to a local plaintext port on which a server is listening.

        Connections to closed ports bypass the proxy, so that they fail with the usual errors.
        """
        if (url.scheme, url.host) != ("http", "127.0.0.1"):
            return False
        listening = f"0100007F:{url.port:04X} 00000000:0000 0A"
        return listening in Path("/proc/net/tcp").read_text()

    def connect_blocking(url: URL, creds: Any, deadline: float) -> socket.socket:
        if should_redirect(url):
            url, creds = proxy_url, get_credentials(url.port)
        return connect(url, creds, deadline)

    async def connect_async(dialer: Dialer, url: URL, protocol_factory: Any) -> Any:
        if should_redirect(url):
            dialer, url = Dialer(get_credentials(url.port)), proxy_url
        return await dial(dialer, url, protocol_factory)

    patch.setattr(connection, "_open_socket", connect_blocking)
    patch.setattr(Dialer, "connect", connect_async)


async def _run_tls_proxy(cert: str, key: str) -> None:
    def on_server_name(connection: Any, name: str, _: object) -> None:
        connection.target = int(name.partition(".")[0][1:])

    async def forward_connection(
        reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        with suppress(OSError):
            target_port = writer.get_extra_info("ssl_object").target
            responses, requests = await asyncio.open_connection("127.0.0.1", target_port)
            await asyncio.gather(_copy_stream(reader, requests), _copy_stream(responses, writer))
        writer.close()

    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(cert, key)
    context.sni_callback = on_server_name
    server = await asyncio.start_server(
        forward_connection, sock=socket.socket(fileno=0), ssl=context
    )
    await server.serve_forever()


async def _copy_stream(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    with suppress(OSError):
        while data := await reader.read(1 << 16):
            writer.write(data)
            await writer.drain()
    writer.close()


if __name__ == "__main__":
    asyncio.run(_run_tls_proxy(*sys.argv[1:]))
