"""The connections between this member and the others: its transport, and its listener on the peer
URLs."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from kvorum.common.config import ServerConfig
from kvorum.common.failures import counted
from kvorum.common.h2.server import GrpcServer
from kvorum.common.log import get_logger
from kvorum.common.net.urls import strings
from kvorum.common.telemetry import Telemetry
from kvorum.member.api.listeners import Bound, Listeners
from kvorum.member.peer.context import Timing
from kvorum.member.peer.http_client import HttpClient
from kvorum.member.peer.interface import Host, Transport
from kvorum.member.peer.rafthttp import Rafthttp
from kvorum.member.peer.service import PEER_LIMITS, PeerService, takes_upgrade, wants_body_stream
from kvorum.member.server.booted import Booted
from kvorum.member.server.server import Server

if TYPE_CHECKING:
    from kvorum.common.net.tls.acceptor import Acceptor

DIAL_SECONDS: Final = 1.0
"""Seconds to wait for a connection to another member. As in etcd, an election timeout is added."""

lg = get_logger()


class Peering:
    """Connects a server with the other members: ``connect`` creates its transport, and ``listen``
    accepts their connections."""

    def __init__(
        self, config: ServerConfig, booted: Booted, http: HttpClient, telemetry: Telemetry
    ) -> None:
        self._config = config
        self._member = booted.cluster.local
        self._cluster_id = booted.cluster.id
        self._http = http
        self._telemetry = telemetry
        self._service: PeerService | None = None

    def connect(self, host: Host) -> Transport:
        """Create the transport for a server (this is a `MakeTransport`)."""
        config = self._config
        transport = Rafthttp(
            host,
            local=self._member,
            cluster_id=self._cluster_id,
            urls=strings(config.initial_advertise_peer_urls),
            http=self._http,
            telemetry=self._telemetry,
            timing=_timing(config),
        )
        self._service = PeerService(transport)
        return transport

    async def listen(
        self, server: Server, listeners: Listeners, bound: Bound, acceptor: Acceptor | None
    ) -> None:
        """Serve other members on addresses that are already bound. Raises StartError."""
        assert self._service is not None, "the server has no transport yet"
        for path, handler in server.peer_routes().items():
            self._service.mount(path, handler)
        limits = PEER_LIMITS.changed(
            http_idle_timeout=self._config.raft_read_timeout,
            write_stall_timeout=self._config.raft_write_timeout,
            # A message can contain a single entry as large as the largest request of a client.
            max_http_body=max(PEER_LIMITS.max_http_body, 2 * self._config.max_message_bytes),
        )
        grpc = GrpcServer(
            {},  # etcd members use plain HTTP with each other
            self._service.handle,
            limits,
            report=counted(self._telemetry.server.serving_failures),
            wants_body_stream=wants_body_stream,
            takes_upgrade=takes_upgrade,
            budget=server.budget,
            serves_peers=True,
        )
        self._service.serve_by(grpc)
        await listeners.serve(bound, grpc, acceptor=acceptor)
        for url, _ in bound:
            lg.info("serving peer traffic", address=str(url))


def _timing(config: ServerConfig) -> Timing:
    """Return the transport's timeouts, according to the settings. Three heartbeats are sent within
    the read timeout of a stream. The other members' settings are not known here, but should be the
    same."""
    return Timing(
        dial=DIAL_SECONDS + config.election_timeout / 1000,
        idle=config.raft_read_timeout,
        heartbeat=config.raft_read_timeout / 3,
    )
