"""The registry of fuzz targets, by name."""

from __future__ import annotations

from typing import Final

from fuzz.targets.base import FuzzTarget
from fuzz.targets.corrupt_files import CorruptFilesTarget
from fuzz.targets.grpc import AuthenticatedGrpcTarget, GrpcTarget
from fuzz.targets.http1 import Http1Target
from fuzz.targets.http2_frames import Http2Target
from fuzz.targets.json_gateway import JsonGatewayTarget
from fuzz.targets.mixed_cluster_replication import MixedClusterReplicationTarget
from fuzz.targets.peer_port import PeerPortTarget
from fuzz.targets.request_bursts import RequestBurstTarget
from fuzz.targets.request_floods import ClientFloodTarget, PeerFloodTarget, ProxyFloodTarget
from fuzz.targets.secret_leaks import SecretLeakTarget
from fuzz.targets.terminal_escapes import TerminalEscapeTarget
from fuzz.targets.websocket import WebSocketTarget

_ALL_TARGETS: Final[tuple[FuzzTarget, ...]] = (
    GrpcTarget(),
    AuthenticatedGrpcTarget(),
    Http2Target(),
    JsonGatewayTarget(),
    WebSocketTarget(),
    Http1Target(),
    PeerPortTarget(),
    MixedClusterReplicationTarget(),
    CorruptFilesTarget(),
    RequestBurstTarget(),
    ClientFloodTarget(),
    ProxyFloodTarget(),
    PeerFloodTarget(),
    SecretLeakTarget(),
    TerminalEscapeTarget(),
)
TARGETS: Final = {target.name: target for target in _ALL_TARGETS}
