"""URLs of listeners and members, in the form that etcd's flags accept.

The rules are those of Go. Python's ``urlsplit`` silently removes control characters, for example.
"""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Final, NamedTuple

if TYPE_CHECKING:
    from ipaddress import IPv4Address, IPv6Address

WILDCARD_TO_LOOPBACK: Final = {"0.0.0.0": "127.0.0.1", "::": "[::1]"}
"""The wildcard hosts, each with the loopback address at which local clients can connect."""
SCHEMES: Final = ("http", "https", "unix", "unixs")
_URL_PATTERN: Final = re.compile(
    r"([A-Za-z][A-Za-z0-9+.-]*):(?://([^/?#]*))?([^?#]*)([?#].*)?", re.DOTALL
)
_HOST_PORT_PATTERN: Final = re.compile(
    r"(\[[0-9A-Fa-f:.]*:[0-9A-Fa-f:.]*(?:%25[^\[\]%]+)?\]|[^:\[\]%\\^`{|}\x00-\x20\x7f]*):([^:]*)"
)
"""As in Go, a host may contain any letters, but no escapes. An IPv6 address may end with a zone,
such as ``%25eth0``."""

HAPPY_EYEBALLS_DELAY_SECONDS: Final = 0.3
"""Seconds before the next address of a host name is tried (RFC 8305). Otherwise, an address that
drops all packets would use up the whole timeout."""

NO_UNIX_SOCKETS_MESSAGE: Final = (
    "this system does not support Unix sockets: connect to host:port instead"
)
"""The reason why a ``unix://`` address cannot be used on Windows."""


class URL(NamedTuple):
    """A parsed URL. `netloc` is ``host:port``, or everything before the path for a Unix socket."""

    scheme: str
    netloc: str
    path: str = ""

    def __str__(self) -> str:
        return f"{self.scheme}://{self.netloc}{self.path}"

    @property
    def is_unix(self) -> bool:
        return self.scheme in ("unix", "unixs")

    @property
    def is_tls(self) -> bool:
        return self.scheme in ("https", "unixs")

    @property
    def host(self) -> str:
        """The host without brackets; empty for a Unix socket."""
        if self.is_unix:
            return ""
        return self.netloc.rpartition(":")[0].strip("[]").replace("%25", "%")

    @property
    def port(self) -> int:
        """The port. 0 for a Unix socket, and if the URL has no port, which means any free one."""
        return 0 if self.is_unix else int(self.netloc.rpartition(":")[2] or 0)

    @property
    def local_url(self) -> URL:
        """The URL at which programs on the same machine can connect to a listener with this URL."""
        host = WILDCARD_TO_LOOPBACK.get(self.host)
        return self._replace(netloc=f"{host}:{self.port}") if host else self

    @property
    def is_local(self) -> bool:
        """Whether only this machine can connect to the URL."""
        if self.is_unix or self.host == "localhost":
            return True
        ip = parse_ip(self.host)
        return ip is not None and ip.is_loopback

    @property
    def is_any_port(self) -> bool:
        return not self.is_unix and self.port == 0

    def with_port(self, port: int) -> URL:
        return self._replace(netloc=f"{self.netloc.rpartition(':')[0]}:{port}")

    @property
    def socket_path(self) -> str:
        """The path of the Unix socket. ``unix://name`` is a relative path."""
        return self.netloc + self.path


NO_PEER_URL: Final = URL("http", "127.0.0.1:0")
"""The placeholder in the member list for a member that does not listen for peers."""


def parse_url(text: str) -> URL:
    """Parse the URL of a listener or a member. Raises ValueError, with etcd's message if it has
    one."""
    text = text.strip()
    match = _URL_PATTERN.fullmatch(text)
    scheme = match.group(1).lower() if match else ""
    if match is None or scheme not in SCHEMES:
        raise ValueError(f"URL scheme must be http, https, unix, or unixs: {text}")
    netloc, path, rest = match.group(2) or "", match.group(3), match.group(4)
    if rest or "@" in netloc:
        raise ValueError(f"URL must be a plain address, without user, query or fragment: {text}")
    url = URL(scheme, netloc, path)
    _check_address(url, text)
    return url


def _check_address(url: URL, text: str) -> None:
    if url.is_unix:
        if not url.socket_path:
            raise ValueError(f"a Unix socket URL must contain the socket's path: {text}")
        return
    host_port = _HOST_PORT_PATTERN.fullmatch(url.netloc)
    if host_port is None:
        raise ValueError(f'URL address does not have the form "host:port": {text}')
    port = host_port.group(2)
    if port and not (port.isascii() and port.isdecimal() and int(port) <= 65535):
        raise ValueError(f"URL port must be a number up to 65535: {text}")
    if url.path:
        raise ValueError(f"URL must not contain a path: {text}")


def parse_urls(text: str) -> tuple[URL, ...]:
    """Parse comma-separated URLs. Duplicates are removed. The result is sorted, as in etcd, because
    in some places only the first one counts."""
    urls = {parse_url(part) for part in text.split(",")}
    return tuple(sorted(urls, key=str))


def join_urls(urls: tuple[URL, ...]) -> str:
    return ",".join(map(str, urls))


def urls_to_strings(urls: tuple[URL, ...]) -> list[str]:
    return [str(url) for url in urls]


def parse_ip(host: str) -> IPv4Address | IPv6Address | None:
    """Return ``host`` as an IP address, or None if it is a host name. As in Go, an IPv4-mapped IPv6
    address (``::ffff:127.0.0.1``) becomes the IPv4 address."""
    # Imported here, because clients that are given an IP address do not need it.
    from ipaddress import ip_address

    try:
        address = ip_address(host)
    except ValueError:
        return None
    return getattr(address, "ipv4_mapped", None) or address


def is_ip(host: str) -> bool:
    return parse_ip(host) is not None


def is_external_ip(host: str) -> bool:
    """Whether ``host`` is an IP address at which other machines may be able to reach this one."""
    address = parse_ip(host)
    return address is not None and not (address.is_loopback or address.is_unspecified)


def parse_initial_cluster(text: str) -> dict[str, tuple[URL, ...]]:
    """Parse ``name=url,name=url``, the form of ``--initial-cluster``, into sorted URLs by name. A
    name may occur several times if the member has several URLs.

    Raises ValueError for an entry without a URL or with an invalid one.
    """
    members: dict[str, list[URL]] = {}
    for entry in filter(None, text.split(",")):
        name, _, url = entry.partition("=")
        members.setdefault(name, []).append(parse_url(url))
    return {name: tuple(sorted(urls, key=str)) for name, urls in members.items()}


def format_initial_cluster(members: dict[str, tuple[URL, ...]]) -> str:
    """Return the sorted text that `parse_initial_cluster` accepts."""
    return ",".join(sorted(f"{name}={url}" for name, urls in members.items() for url in urls))


def encode_host_for_lookup(host: str) -> str | bytes:
    """Return a host in the form that `socket.getaddrinfo` processes fastest. For a string, it
    imports the codec for international domain names, which adds 2 ms to the startup time."""
    return host.encode() if host.isascii() else host
