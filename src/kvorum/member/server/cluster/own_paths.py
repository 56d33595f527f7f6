"""Guards the paths that Kvorum adds to etcd's peer port, which all start with ``/kvorum/``."""

from __future__ import annotations

from collections.abc import Iterator
from urllib.parse import urlsplit

from kvorum.common.config import ServerConfig
from kvorum.common.h2.server.http import HttpHandler, HttpRequest, HttpResult, text_response
from kvorum.common.net.urls import is_ip
from kvorum.member.membership import RaftCluster
from kvorum.member.peer.handshake import CLUSTER_ID
from kvorum.member.server.cluster.peer_hashes import MISMATCH


def for_members(config: ServerConfig, cluster: RaftCluster, handler: HttpHandler) -> HttpHandler:
    """Return a handler that requires what members send: the cluster's ID, and a ``Host`` from this
    member's peer URLs. A web page can set the first, but after DNS rebinding, the second is the
    attacker's domain. With TLS, the certificate rules that out."""

    def own_names() -> Iterator[str]:
        yield "localhost"
        for url in (*config.initial_advertise_peer_urls, *config.listen_peer_urls):
            yield url.host.lower()
        if own := cluster.members.get(cluster.local):
            yield from (_host(url) for url in own.peer_urls)

    def checked(request: HttpRequest) -> HttpResult:
        host = _host(f"//{request.header('host')}")
        if not (request.secure or is_ip(host) or (host and host in own_names())):
            return text_response(421, "this is not a peer URL of this member")
        if request.header(CLUSTER_ID.lower()) != f"{cluster.id:x}":
            return text_response(412, MISMATCH)
        return handler(request)

    return checked


def _host(url: str) -> str:
    try:
        return urlsplit(url).hostname or ""
    except ValueError:  # such as an IPv6 address without its closing bracket
        return ""
