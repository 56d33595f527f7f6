"""What every group of components is created from."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from random import Random
from typing import NamedTuple

from kvorum._common.metrics.definitions import MemberMetricGroups
from kvorum._common.scheduler import FairScheduler
from kvorum._member.config import ServerConfig
from kvorum._member.peer.http_client import HttpClient
from kvorum._member.peer.transport_interface import TransportFactory
from kvorum._member.server.bootstrap_result import BootState
from kvorum._member.server.event_dispatcher import EventDispatcher
from kvorum._member.server.sidecar.author_saver import AuthorSaver


class ServerDependencies(NamedTuple):
    """The inputs for every group of components: the server's external dependencies, and its
    `EventDispatcher`. Simulations and tests substitute their own clocks and networks.

    ``on_published`` is called once the cluster knows this member's name and client URLs.
    ``make_transport`` creates the connection to the other members. ``http`` sends HTTP requests to
    them, ``rng`` randomizes election timeouts, and ``unix_time`` returns the seconds since 1970.
    """

    config: ServerConfig
    telemetry: MemberMetricGroups
    loop: asyncio.AbstractEventLoop
    scheduler: FairScheduler
    boot_state: BootState
    events: EventDispatcher
    on_published: Callable[[], None]
    make_transport: TransportFactory
    http: HttpClient
    rng: Random
    unix_time: Callable[[], float]
    authors: AuthorSaver | None
