"""Finds the addresses of the nodes, including this one.

An address is ``host:port``, with the port for clients. Members connect to each other on the next
port, and nodes exchange their status on the port after that.

A node listens on the IP address of its name. If the name resolves to a loopback address, as with
Debian's ``127.0.1.1 web1``, it listens on all addresses instead.
"""

from __future__ import annotations

import socket
from collections.abc import Sequence
from contextlib import suppress
from functools import lru_cache
from itertools import combinations
from typing import Final, NamedTuple, Protocol

from kvorum._hosting.provisioning.change_address import is_local_address
from kvorum._hosting.provisioning.default_settings import MemberAddresses
from kvorum._hosting.provisioning.errors import SetupError
from kvorum._wire.net.lookup import Lookup, start_lookup
from kvorum._wire.net.urls import URL, is_ip
from kvorum.client.settings import parse_endpoint

PORTS_PER_NODE: Final = 3
"""How many consecutive ports a node uses."""
_MAX_CLIENT_PORT: Final = 65536 - PORTS_PER_NODE
MAX_NODES: Final = 64
"""The maximum number of addresses in a list. A node without a member polls all of them."""


class ResolvedAddress(NamedTuple):
    """The result of one lookup. ``local_ips`` are those that belong to this machine."""

    address: str
    host: str
    ips: list[str]
    local_ips: list[str]


class Resolver(Protocol):
    """What a machine knows about names and routes."""

    def get_hostname(self) -> str: ...
    def is_local_address(self, ip: str) -> bool: ...

    def resolve_hosts(self, hosts: Sequence[str]) -> list[list[str]]:
        """Return the sorted IP addresses of each host, which are looked up concurrently."""
        ...

    def find_source_address(self, target: ResolvedAddress) -> str:
        """Return the address from which this machine reaches a node; empty without a route."""
        ...


class SystemResolver(Resolver):
    def get_hostname(self) -> str:
        return socket.gethostname()

    def is_local_address(self, ip: str) -> bool:
        return is_local_address(ip)

    def resolve_hosts(self, hosts: Sequence[str]) -> list[list[str]]:
        lookups = [start_lookup(host) for host in hosts]
        return [_wait_for_ips(lookup) for lookup in lookups]

    def find_source_address(self, target: ResolvedAddress) -> str:
        ip, port = target.ips[0], client_url_for(target.address).port
        family = socket.AF_INET6 if ":" in ip else socket.AF_INET
        with suppress(OSError), socket.socket(family, socket.SOCK_DGRAM) as probe:
            probe.connect((ip, port))  # this sends nothing
            return _join_host_port(probe.getsockname()[0], port)
        return ""


class NodeAddressList:
    """The first argument of `kvorum.embed.join`: one address for each node, or a single DNS name
    for all of them. With one member, a single name is that member's if the node's ``own`` address
    is a host name, too. Raises `SetupError` if it is invalid."""

    def __init__(self, entries: Sequence[str], members: int, own: str = "") -> None:
        self._entries = sorted({parse_address(entry) for entry in entries})
        has_name = bool(own) and not is_ip(client_url_for(parse_address(own)).host)
        is_shared = len(self._entries) == 1 and not (has_name and members == 1)
        self.is_dns = is_shared and not is_ip(client_url_for(self._entries[0]).host)
        """Whether the list comes from DNS, so that it may be incomplete."""
        if not self.is_dns and not members <= len(self._entries) <= MAX_NODES:
            raise SetupError(
                f"members={members} requires a DNS name, or a list of {members} to {MAX_NODES}"
                f" different addresses, but the list has {len(self._entries)}"
            )
        for url, other in combinations(map(client_url_for, self._entries), 2):
            if url.host == other.host and abs(url.port - other.port) < PORTS_PER_NODE:
                raise SetupError(
                    f"the ports of {url.netloc} and {other.netloc} overlap: each instance uses"
                    f" {PORTS_PER_NODE} consecutive ports"
                )

    def resolve(self, resolver: Resolver) -> tuple[str, ...]:
        """Return the sorted addresses; empty if the DNS name cannot be resolved at the moment."""
        if not self.is_dns:
            return tuple(self._entries)
        url = client_url_for(self._entries[0])
        (ips,) = resolver.resolve_hosts([url.host])
        return tuple(sorted(_join_host_port(ip, url.port) for ip in ips))[:MAX_NODES]

    def look_up(self, resolver: Resolver) -> list[ResolvedAddress]:
        """Look up all addresses concurrently."""
        return look_up(resolver, self.resolve(resolver))


def look_up(resolver: Resolver, addresses: Sequence[str]) -> list[ResolvedAddress]:
    hosts = [client_url_for(address).host for address in addresses]
    return [
        ResolvedAddress(address, host, ips, [*filter(resolver.is_local_address, ips)])
        for address, host, ips in zip(addresses, hosts, resolver.resolve_hosts(hosts), strict=True)
    ]


def parse_address(text: str) -> str:
    """Return the address for ``host`` or ``host:port``. Raises `SetupError`."""
    with suppress(ValueError):
        url = parse_endpoint(text.lower(), secure=True)
        if url.scheme == "https" and url.port > 0 and " " not in url.host:
            if url.port > _MAX_CLIENT_PORT:
                raise SetupError(
                    f"the port of {text} must be at most {_MAX_CLIENT_PORT}, because each instance"
                    f" uses {PORTS_PER_NODE} consecutive ports"
                )
            return url.netloc
    raise SetupError(f"an address must be HOST or HOST:PORT, such as 10.0.0.1:2379, not {text!r}")


def client_url_for(address: str) -> URL:
    """Return the URL at which a node's member serves clients."""
    return URL("https", address)


@lru_cache
def peer_url_for(address: str) -> str:
    return str(MemberAddresses(client_url_for(address), client_url_for(address)).peer_advertise_url)


@lru_cache
def address_from_peer_url(peer_url: str) -> str:
    """Return the address of the node whose member has this peer URL."""
    url = parse_endpoint(peer_url, secure=True)
    return url.with_port(url.port - 1).netloc


def make_member_addresses(address: str, host: str) -> MemberAddresses:
    """Return the URLs of a node that listens on the IP address ``host``."""
    url = client_url_for(address)
    return MemberAddresses(client_url_for(_join_host_port(host, url.port)), url)


def _wait_for_ips(lookup: Lookup) -> list[str]:
    """Return a host's IPv4 addresses, or else its IPv6 addresses. With both, each node would be
    counted twice."""
    lookup.wait()
    ips = sorted({str(address[0]) for _, address in lookup.results})
    return [ip for ip in ips if ":" not in ip] or ips


def _join_host_port(ip: str, port: int) -> str:
    return f"[{ip}]:{port}" if ":" in ip else f"{ip}:{port}"
