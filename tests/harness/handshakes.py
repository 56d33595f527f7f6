"""TLS handshakes in memory, without sockets and event loops."""

from __future__ import annotations

import ssl
from contextlib import suppress
from types import SimpleNamespace

from kvorum.common.net.credentials import Credentials


def shake_hands(
    client: ssl.SSLContext, server: ssl.SSLContext, name: str = "localhost"
) -> tuple[ssl.SSLObject, ssl.SSLObject]:
    """Return both sides of a connection. Raises the SSLError of the side that refuses the other."""
    there, back = ssl.MemoryBIO(), ssl.MemoryBIO()
    sides = (
        client.wrap_bio(back, there, server_hostname=name),
        server.wrap_bio(there, back, server_side=True),
    )
    # With TLS 1.3 the client is done first, and learns afterwards whether it was let in.
    for side in (*sides, *sides, sides[0]):
        with suppress(ssl.SSLWantReadError):
            side.do_handshake()
    return sides


def meet(client: Credentials, server: Credentials) -> None:
    """Connect a client and a server of Kvorum. Raises the SSLError of the side that refuses."""
    quiet = SimpleNamespace(hello=b"", send_alert=lambda alert: None)
    server.context.next = quiet  # type: ignore[attr-defined]
    shake_hands(client.context, server.context)
