"""In-memory TLS handshakes that need no sockets or event loop."""

from __future__ import annotations

import ssl
from contextlib import suppress
from types import SimpleNamespace

from kvorum._wire.net.tls_credentials import TlsCredentials


def do_tls_handshake(
    client: ssl.SSLContext, server: ssl.SSLContext, name: str = "localhost"
) -> tuple[ssl.SSLObject, ssl.SSLObject]:
    """Perform a handshake, and return the client and server ends of the connection.

    Raises SSLError if either end rejects the other.
    """
    to_server, to_client = ssl.MemoryBIO(), ssl.MemoryBIO()
    sides = (
        client.wrap_bio(to_client, to_server, server_hostname=name),
        server.wrap_bio(to_server, to_client, server_side=True),
    )
    # In TLS 1.3, the client finishes first and only later learns whether it was accepted.
    for side in (*sides, *sides, sides[0]):
        with suppress(ssl.SSLWantReadError):
            side.do_handshake()
    return sides


def handshake_with_credentials(
    client: TlsCredentials, server: TlsCredentials
) -> tuple[ssl.SSLObject, ssl.SSLObject]:
    """Perform a handshake with Kvorum credentials. Raises SSLError if either end rejects it."""
    stub = SimpleNamespace(hello=b"", send_alert=lambda alert: None)
    server.context.next = stub
    return do_tls_handshake(client.context, server.context)
