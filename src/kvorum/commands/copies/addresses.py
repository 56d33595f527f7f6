"""Finds the addresses of the copies, including this one.

An address is ``host:port``, with the port for clients. Members connect to each other on the next
port, and copies exchange greetings on the port after that.
"""

from __future__ import annotations

import socket
from contextlib import suppress
from ipaddress import ip_address
from itertools import combinations
from typing import Final

from kvorum.client.settings import parse_endpoint
from kvorum.commands.up.decide import MemberAddresses
from kvorum.commands.up.errors import Trouble
from kvorum.commands.up.moving import is_local
from kvorum.common.net.urls import URL

PORTS: Final = 3
"""How many consecutive ports a copy uses."""
_HIGHEST_PORT: Final = 65536 - PORTS
MOST_COPIES: Final = 64
"""The maximum number of addresses in a list. A copy without a member greets all of them."""


class AddressList:
    """The first argument of `kvorum.embed.join`: one address for each copy, or a single DNS name
    for all of them. Raises Trouble if it is invalid."""

    def __init__(self, entries: list[str], members: int) -> None:
        self._entries = sorted({parse(entry) for entry in entries})
        self.is_dns = len(self._entries) == 1 and not _is_ip(url_of(self._entries[0]).host)
        """Whether the list comes from DNS, so that it may be incomplete."""
        if not self.is_dns and not members <= len(self._entries) <= MOST_COPIES:
            raise Trouble(
                f"members={members} requires a DNS name, or a list of {members} to {MOST_COPIES}"
                f" different addresses, but the list has {len(self._entries)}"
            )
        for one, other in combinations(map(url_of, self._entries), 2):
            if one.host == other.host and abs(one.port - other.port) < PORTS:
                raise Trouble(
                    f"the ports of {one.netloc} and {other.netloc} overlap: each copy uses {PORTS}"
                    " consecutive ports"
                )

    def current(self) -> tuple[str, ...]:
        """Return the sorted addresses; empty if the DNS name cannot be resolved at the moment."""
        if not self.is_dns:
            return tuple(self._entries)
        url = url_of(self._entries[0])
        return tuple(sorted(_joined(ip, url.port) for ip in _resolve(url.host)))[:MOST_COPIES]

    def own(self) -> str:
        """Return this copy's address; empty if DNS does not provide enough to find it yet. Raises
        Trouble if several addresses belong to this machine."""
        found = {address: _resolve(url_of(address).host) for address in self.current()}
        local = [address for address, ips in found.items() if any(map(is_local, ips))]
        if len(local) > 1:
            raise Trouble(
                f"several addresses belong to this machine ({', '.join(local)}): pass this copy's"
                f' address, such as address="{local[0]}"'
            )
        if local or not found or not all(found.values()):
            return local[0] if local else ""
        # This copy is not in the list. It cannot create a cluster, but it can join one.
        address, ips = next(iter(found.items()))
        return _route_to(ips[0], url_of(address).port)


def parse(text: str) -> str:
    """Return the address for ``host`` or ``host:port``. Raises Trouble."""
    with suppress(ValueError):
        url = parse_endpoint(text.lower(), secure=True)
        if url.scheme == "https" and url.port > 0 and " " not in url.host:
            if url.port > _HIGHEST_PORT:
                raise Trouble(
                    f"the port of {text} must be at most {_HIGHEST_PORT}, because each copy uses"
                    f" {PORTS} consecutive ports"
                )
            return url.netloc
    raise Trouble(f"an address must be HOST or HOST:PORT, such as 10.0.0.1:2379, not {text!r}")


def url_of(address: str) -> URL:
    """Return the URL at which a copy's member serves clients."""
    return URL("https", address)


def peer_url_of(address: str) -> str:
    return str(MemberAddresses(url_of(address), url_of(address)).peer_advertised)


def address_of(peer_url: str) -> str:
    """Return the address of the copy whose member has this peer URL."""
    url = parse_endpoint(peer_url, secure=True)
    return url.with_port(url.port - 1).netloc


def place_of(address: str) -> MemberAddresses:
    """Return where the copy with this address listens. If the address does not belong to this
    machine, a router translates it, so the copy listens on all addresses."""
    url = url_of(address)
    host = next(filter(is_local, _resolve(url.host)), "0.0.0.0")
    return MemberAddresses(url_of(_joined(host, url.port)), url)


def _resolve(host: str) -> list[str]:
    """Return a host's IPv4 addresses, or else its IPv6 addresses. With both, each copy would be
    counted twice."""
    try:
        found = socket.getaddrinfo(host, None, type=socket.SOCK_STREAM)
    except (OSError, UnicodeError):
        return []
    ips = sorted({str(one[4][0]) for one in found})
    return [ip for ip in ips if ":" not in ip] or ips


def _route_to(ip: str, port: int) -> str:
    """Return the address from which this machine reaches ``ip``; empty if there is no route."""
    family = socket.AF_INET6 if ":" in ip else socket.AF_INET
    with suppress(OSError), socket.socket(family, socket.SOCK_DGRAM) as probe:
        probe.connect((ip, port))  # this sends nothing
        return _joined(probe.getsockname()[0], port)
    return ""


def _joined(ip: str, port: int) -> str:
    return f"[{ip}]:{port}" if ":" in ip else f"{ip}:{port}"


def _is_ip(host: str) -> bool:
    try:
        ip_address(host)
    except ValueError:
        return False
    return True
