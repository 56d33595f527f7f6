"""The connections between this member and the others: its transport, and its listener on the peer
URLs."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Final

from kvorum._common.log import get_logger
from kvorum._common.metrics.definitions import MemberMetricGroups
from kvorum._common.request_error_log import make_counting_error_reporter
from kvorum._common.types import MemberID
from kvorum._member.api.listeners import BoundSockets, ListenerGroup
from kvorum._member.config import ServerConfig
from kvorum._member.peer.http_client import HttpClient
from kvorum._member.peer.http_handler import (
    PEER_LIMITS,
    PeerHttpHandler,
    is_reverse_dial_upgrade,
    should_stream_body,
)
from kvorum._member.peer.peers import Peer
from kvorum._member.peer.rafthttp import RaftHttpTransport
from kvorum._member.peer.transport_context import TransportTiming
from kvorum._member.peer.transport_interface import Transport, TransportMemberCallbacks
from kvorum._member.server.bootstrap_result import BootState
from kvorum._member.server.server import Server
from kvorum._wire.http2.server import GrpcServer
from kvorum._wire.net.urls import urls_to_strings

if TYPE_CHECKING:
    from kvorum._wire.net.tls.acceptor import TlsAcceptor

DIAL_TIMEOUT_SECONDS: Final = 1.0
"""Seconds to wait for a connection to another member. As in etcd, an election timeout is added."""
STREAM_WAIT_SECONDS: Final = 0.5
"""How long a starting member waits for streams. A peer behind a firewall may never open any."""
_STREAM_POLL_SECONDS: Final = 0.005

lg = get_logger()


class PeerNetworkSetup:
    """Connects a server with the other members: ``create_transport`` creates its transport, and
    ``listen`` accepts their connections."""

    def __init__(
        self,
        config: ServerConfig,
        boot_state: BootState,
        http: HttpClient,
        telemetry: MemberMetricGroups,
    ) -> None:
        self._config = config
        self._member_id = boot_state.cluster.local
        self._cluster_id = boot_state.cluster.id
        self._http = http
        self._telemetry = telemetry
        self._service: PeerHttpHandler | None = None
        self._peers: dict[MemberID, Peer] = {}

    def create_transport(self, host: TransportMemberCallbacks) -> Transport:
        """Create the transport for a server (this is a `TransportFactory`)."""
        config = self._config
        transport = RaftHttpTransport(
            host,
            local_id=self._member_id,
            cluster_id=self._cluster_id,
            urls=urls_to_strings(config.initial_advertise_peer_urls),
            http=self._http,
            telemetry=self._telemetry,
            timing=_build_transport_timeouts(config),
        )
        self._service = PeerHttpHandler(transport)
        self._peers = transport.peers
        return transport

    async def wait_for_streams(self) -> None:
        """Wait briefly until all running peers have opened their streams.

        An election can finish before that, because messages are posted in the meantime. But posts
        are slow, and tools that cut off a member as soon as it is ready expect it to use streams.
        """
        for _ in range(round(STREAM_WAIT_SECONDS / _STREAM_POLL_SECONDS)):
            if not any(peer.is_awaiting_streams for peer in self._peers.values()):
                return
            await asyncio.sleep(_STREAM_POLL_SECONDS)

    async def listen(
        self,
        server: Server,
        listeners: ListenerGroup,
        bound: BoundSockets,
        acceptor: TlsAcceptor | None,
    ) -> None:
        """Serve other members on addresses that are already bound. Raises StartError."""
        assert self._service is not None, "the server has no transport yet"
        for path, handler in server.get_peer_routes().items():
            self._service.mount(path, handler)
        limits = PEER_LIMITS.with_overrides(
            http_idle_timeout=self._config.raft_read_timeout,
            write_stall_timeout=self._config.raft_write_timeout,
            # A message can contain a single entry as large as the largest request of a client.
            max_http_body=max(PEER_LIMITS.max_http_body, 2 * self._config.max_message_bytes),
        )
        grpc = GrpcServer(
            {},  # etcd members do not use gRPC with each other
            self._service.handle,
            limits,
            report=make_counting_error_reporter(self._telemetry.server.serving_failures),
            wants_body_stream=should_stream_body,
            accepts_upgrade=is_reverse_dial_upgrade,
            budget=server.budget,
            jobs=server.scheduler,
            serves_peers=True,
        )
        self._service.set_reverse_dial_listener(grpc)
        await listeners.serve(bound, grpc, acceptor=acceptor)
        for url, _ in bound:
            lg.info("serving peer traffic", address=str(url))


def _build_transport_timeouts(config: ServerConfig) -> TransportTiming:
    """Return the transport's timeouts, according to the settings. Three heartbeats are sent within
    the read timeout of a stream. The other members' settings are not known here, but should be the
    same."""
    return TransportTiming(
        dial=DIAL_TIMEOUT_SECONDS + config.election_timeout / 1000,
        idle=config.raft_read_timeout,
        heartbeat=config.raft_read_timeout / 3,
    )
