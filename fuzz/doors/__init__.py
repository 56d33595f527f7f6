"""The registry of fuzz targets, by name."""

from __future__ import annotations

from typing import Final

from fuzz.door import FuzzTarget
from fuzz.doors.crowd import BurstTarget
from fuzz.doors.files import CorruptFilesTarget
from fuzz.doors.floods import ClientFloodTarget, PeerFloodTarget, ProxyFloodTarget
from fuzz.doors.frames import Http2Target
from fuzz.doors.gateway import JsonGatewayTarget
from fuzz.doors.grpc import AuthenticatedGrpcTarget, GrpcTarget
from fuzz.doors.log import ReplicationTarget
from fuzz.doors.peers import PeerPortTarget
from fuzz.doors.plain import Http1Target
from fuzz.doors.secrets import SecretLeakTarget
from fuzz.doors.terminal import TerminalEscapeTarget
from fuzz.doors.websocket import WebSocketTarget

_ALL_TARGETS: Final[tuple[FuzzTarget, ...]] = (
    GrpcTarget(),
    AuthenticatedGrpcTarget(),
    Http2Target(),
    JsonGatewayTarget(),
    WebSocketTarget(),
    Http1Target(),
    PeerPortTarget(),
    ReplicationTarget(),
    CorruptFilesTarget(),
    BurstTarget(),
    ClientFloodTarget(),
    ProxyFloodTarget(),
    PeerFloodTarget(),
    SecretLeakTarget(),
    TerminalEscapeTarget(),
)
TARGETS: Final = {target.name: target for target in _ALL_TARGETS}
