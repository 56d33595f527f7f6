"""Guards the paths that Kvorum adds to etcd's peer port, which all start with ``/kvorum/``."""

from __future__ import annotations

from collections.abc import Iterator
from urllib.parse import urlsplit

from kvorum._member.config import ServerConfig
from kvorum._member.membership import RaftCluster
from kvorum._member.peer.handshake import CLUSTER_ID_HEADER
from kvorum._member.server.cluster.peer_hashes import CLUSTER_ID_MISMATCH_TEXT
from kvorum._wire.http2.server.http_messages import (
    HttpHandler,
    HttpRequest,
    HttpResult,
    text_response,
)
from kvorum._wire.net.urls import is_ip


def require_peer_host_and_cluster_id(
    config: ServerConfig, cluster: RaftCluster, handler: HttpHandler
) -> HttpHandler:
    """Wrap a handler to require the cluster ID header, and a ``Host`` that matches one of
    this member's peer URLs. A web page can set the former, but after DNS rebinding, the latter is
    the attacker's domain. With TLS, the certificate already prevents this attack."""

    def iter_local_hostnames() -> Iterator[str]:
        yield "localhost"
        for url in (*config.initial_advertise_peer_urls, *config.listen_peer_urls):
            yield url.host.lower()
        if local := cluster.members.get(cluster.local):
            yield from (_parse_hostname(url) for url in local.peer_urls)

    def guarded_handler(request: HttpRequest) -> HttpResult:
        host = _parse_hostname(f"//{request.header('host')}")
        if not (request.secure or is_ip(host) or (host and host in iter_local_hostnames())):
            return text_response(421, "this is not a peer URL of this member")
        if request.header(CLUSTER_ID_HEADER.lower()) != f"{cluster.id:x}":
            return text_response(412, CLUSTER_ID_MISMATCH_TEXT)
        return handler(request)

    return guarded_handler


def _parse_hostname(url: str) -> str:
    try:
        return urlsplit(url).hostname or ""
    except ValueError:  # such as an IPv6 address without its closing bracket
        return ""
