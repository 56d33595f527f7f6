"""The ways in, by name."""

from __future__ import annotations

from typing import Final

from fuzz.door import Door
from fuzz.doors.crowd import Crowd
from fuzz.doors.files import Files
from fuzz.doors.floods import Floods, PeerFloods, ProxyFloods
from fuzz.doors.frames import Http2
from fuzz.doors.gateway import Gateway
from fuzz.doors.grpc import Grpc, Users
from fuzz.doors.log import Log
from fuzz.doors.peers import Peers
from fuzz.doors.plain import Plain
from fuzz.doors.secrets import Secrets
from fuzz.doors.terminal import Shown
from fuzz.doors.websocket import WebSocket

_ALL: Final[tuple[Door, ...]] = (
    Grpc(),
    Users(),
    Http2(),
    Gateway(),
    WebSocket(),
    Plain(),
    Peers(),
    Log(),
    Files(),
    Crowd(),
    Floods(),
    ProxyFloods(),
    PeerFloods(),
    Secrets(),
    Shown(),
)
DOORS: Final = {door.name: door for door in _ALL}
