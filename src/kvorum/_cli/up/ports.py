"""Checks that a member will be able to listen, before its files are changed."""

from __future__ import annotations

import errno
import socket

from kvorum._hosting.provisioning import default_settings
from kvorum._hosting.provisioning.errors import SetupError
from kvorum._wire.net.urls import URL


def require_free_ports(addresses: default_settings.MemberAddresses) -> None:
    for url in (addresses.listen_url, addresses.peer_listen_url):
        require_free_port(
            url, "Stop the program that uses it, or choose another port with --listen HOST:PORT."
        )


def require_free_port(url: URL, advice: str) -> None:
    """Raise SetupError if this machine cannot listen on this address. The member would report that,
    too, but only in its log."""
    if url.is_unix:
        return
    family = socket.AF_INET6 if ":" in url.host else socket.AF_INET
    with socket.socket(family, socket.SOCK_STREAM) as probe:
        # The member's listeners do the same. Otherwise, connections of a member that has just
        # stopped would keep the address in use.
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            probe.bind((url.host, url.port))
            probe.listen(1)
        except OSError as error:
            if error.errno == errno.EADDRINUSE:
                raise SetupError(
                    f"Port {url.port} on {url.host} is already in use. {advice}"
                ) from None
            raise SetupError(
                f"Cannot listen on {url.netloc}: {(error.strerror or '').lower()}. Pass one of this"
                " machine's addresses with --listen."
            ) from None
