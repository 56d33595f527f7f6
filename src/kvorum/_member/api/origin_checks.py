"""Determine which web page a request comes from, by the ``Origin`` header that browsers send."""

from __future__ import annotations

from collections.abc import Collection
from urllib.parse import urlsplit

from kvorum._member.config import ServerConfig
from kvorum._wire.http2.server import HttpRequest
from kvorum._wire.net.urls import is_ip


class SameOriginChecker:
    """Recognizes the member's own pages. These are loaded from the same address that they send
    requests to, which must be an IP address or a name that the member knows.

    Anyone can let a domain name resolve to a member (DNS rebinding). A browser then treats the
    attacker's page as one of the member's, and lets it read all responses. This is not possible
    over TLS, because the certificate must be valid for the name.
    """

    def __init__(self, config: ServerConfig) -> None:
        urls = (*config.advertise_client_urls, *config.listen_client_urls)
        self._trusted_hosts = {"localhost", *(url.host.lower() for url in urls)}
        self._trusted_hosts.update(name.lower() for name in config.host_whitelist)

    def is_trusted_same_origin(self, request: HttpRequest) -> bool:
        """Whether a request comes from one of the member's own pages."""
        return self.is_same_origin(request) and self.is_trusted_host(request)

    def is_same_origin(self, request: HttpRequest) -> bool:
        """Whether a browser considers the page of a request to be one of the member's own."""
        origin, host = request.header("origin"), request.header("host")
        return origin.partition("://")[2].lower() == host.lower()

    def is_trusted_host(self, request: HttpRequest) -> bool:
        """Whether a request was sent to a name that no website can have made its own."""
        if request.secure:
            return True
        try:
            name = urlsplit(f"//{request.header('host')}").hostname or ""
        except ValueError:  # such as an IPv6 address without its closing bracket
            return False
        # Browsers resolve all names below localhost to this machine, without using DNS.
        return name in self._trusted_hosts or name.endswith(".localhost") or is_ip(name)


def strip_default_port(origin: str) -> str:
    """Return an origin as browsers send it: without the default port, which ``--cors`` requires."""
    return origin.removesuffix(":443" if origin.startswith("https:") else ":80")


def to_cors_flag_value(origin: str) -> str:
    """Return an origin in the form that ``--cors`` requires, with its port. An origin without an
    address, such as that of a local file, can only be allowed with ``*``."""
    if not origin.startswith(("http://", "https://")):
        return "*"
    if origin.rpartition(":")[2].isdecimal():
        return origin
    return f"{origin}:{443 if origin.startswith('https:') else 80}"


class CookieOriginPolicy:
    """Decides from which pages to accept the token in a cookie, because browsers send the cookie
    with every WebSocket, whichever page opens it. ``allowed`` contains the origins from ``--cors``.
    ``*`` does not count as an origin here."""

    def __init__(self, same_origin: SameOriginChecker, allowed: Collection[str]) -> None:
        self._same_origin = same_origin
        # ``*`` allows all pages to send requests. But no page may use the identity of someone who
        # happens to visit it.
        self._allowed = frozenset(map(strip_default_port, filter(None, allowed))) - {"*"}

    def get_cookie_token(self, request: HttpRequest) -> str:
        """Return the token from the cookie ``token``, which etcd also accepts; empty if
        there is none."""
        for part in request.header("cookie").split(";"):
            name, _, value = part.strip().partition("=")
            if name == "token":
                return value.strip('"') if self._is_trusted_origin(request) else ""
        return ""

    def _is_trusted_origin(self, request: HttpRequest) -> bool:
        """Whether a request comes from outside a web page, from the member's own page, or from an
        origin in ``--cors``."""
        origin = request.header("origin")
        return (
            not origin
            or self._same_origin.is_trusted_same_origin(request)
            or origin in self._allowed
        )
