"""TLS handshakes in memory, without sockets and event loops."""

from __future__ import annotations

import ssl
from contextlib import suppress
from types import SimpleNamespace

from kvorum.common.net.credentials import TlsCredentials


def do_tls_handshake(
    client: ssl.SSLContext, server: ssl.SSLContext, name: str = "localhost"
) -> tuple[ssl.SSLObject, ssl.SSLObject]:
    """Return both sides of a connection. Raises the SSLError of the side that refuses the other."""
    to_server, to_client = ssl.MemoryBIO(), ssl.MemoryBIO()
    sides = (
        client.wrap_bio(to_client, to_server, server_hostname=name),
        server.wrap_bio(to_server, to_client, server_side=True),
    )
    # With TLS 1.3 the client is done first, and learns afterwards whether it was let in.
    for side in (*sides, *sides, sides[0]):
        with suppress(ssl.SSLWantReadError):
            side.do_handshake()
    return sides


def handshake_with_credentials(client: TlsCredentials, server: TlsCredentials) -> None:
    """Connect a client and a server of Kvorum. Raises the SSLError of the side that refuses."""
    stub = SimpleNamespace(hello=b"", send_alert=lambda alert: None)
    server.context.next = stub  # type: ignore[attr-defined]
    do_tls_handshake(client.context, server.context)
