"""A member of the simulated cluster: its disk, and the process that runs on it now, if any."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import TYPE_CHECKING, Any, Final

from kvorum.common.config import ServerConfig, make_config, parse_urls
from kvorum.common.h2.server import Method
from kvorum.common.telemetry import Telemetry
from kvorum.common.types import MemberID
from kvorum.member.api.rpc.health import HealthService
from kvorum.member.api.rpc.services import build_methods
from kvorum.member.bootstrap.start import bootstrap
from kvorum.member.server.errors import LOST_LOG, DamagedDatabase, LostLog
from kvorum.member.server.repair.startup import repair_and_open
from kvorum.member.server.server import Server
from sim.disk import Disk
from sim.http import SimHttp, Site
from sim.network import Network, SimTransport
from sim.process import Clock, Process
from sim.sidecar import SimSidecar
from sim.system import System
from sim.world import World, with_loop, without_loop

if TYPE_CHECKING:
    from kvorum.member.peer.interface import Host, Transport

Serving = Callable[["Member"], None]

PEER_PORT: Final = 2380
CLIENT_PORT: Final = 2379


def peer_url(number: int) -> str:
    return f"http://10.0.0.{number}:{PEER_PORT}"


class Member:
    """``number`` counts from 1 and is never used again. ``server`` is that of the running process;
    ``methods`` are there once it serves clients."""

    def __init__(
        self,
        world: World,
        system: System,
        network: Network,
        number: int,
        clock: Clock,
        settings: dict[str, Any],
    ) -> None:
        self.number = number
        self.name = f"m{number}"
        self.url = peer_url(number)
        self.disk = Disk()
        self.process: Process | None = None
        self.server: Server | None = None
        self.transport: SimTransport | None = None
        self.methods: dict[str, Method] = {}
        self.id: MemberID | None = None
        self.starts = 0
        self.initial: list[Member] = []
        self.joins = False
        self.is_damaged = False
        """Whether its disk changes what is on it: see `sim.damage`."""
        self.is_etcd = False
        self.refusal = ""
        """Why the last start found no way to repair the files."""
        self.settings = settings
        self.http: SimHttp | None = None
        self.on_boot: Callable[[Member], None] = lambda member: None
        self.on_failure: Callable[[Member, BaseException], None] = lambda member, error: None
        self._world = world
        self._system = system
        self._network = network
        self._clock = clock

    @property
    def alive(self) -> bool:
        return self.process is not None and self.process.alive

    @property
    def serves(self) -> bool:
        return self.alive and bool(self.methods)

    def start(self) -> None:
        """Start a process. What is on the disk decides; without anything there, it begins a cluster
        with the others of ``initial``, or ``joins`` that of them."""
        assert not self.alive, f"{self.name} runs already"
        self.starts += 1
        self.disk.failed = False
        config = self.config()
        process = Process(self._world, f"{self.name}.{self.starts}", self.disk, self._clock)
        self.process = process
        self.server, self.transport, self.methods = None, None, {}
        process.spawn(self._run(process, config))

    @contextmanager
    def tool(self) -> Iterator[Any]:
        """Run the block as a program on this member's machine. Returns the class for paths."""
        process = Process(self._world, f"{self.name}.tool", self.disk, self._clock)
        with_loop(process, self._world)
        try:
            yield self._system.Path
        finally:
            without_loop(self._world)
        process.end(power_cut=False)

    def act_as_etcd(self) -> None:
        """Respond with 404 on Kvorum's own paths from now on."""
        self.is_etcd = True
        self._serve_peers()

    def _serve_peers(self) -> None:
        assert self.server is not None
        assert self.process is not None
        routes = self.server.peer_routes()
        if self.is_etcd:
            routes = {path: one for path, one in routes.items() if not path.startswith("/kvorum/")}
        self._network.sites[self.url] = Site(self.process, self.server.id, routes)

    def config(self) -> ServerConfig:
        cluster = ",".join(f"{member.name}={member.url}" for member in self.initial)
        client = parse_urls(f"http://10.0.0.{self.number}:{CLIENT_PORT}")
        peer = parse_urls(self.url)
        return make_config(
            name=self.name,
            data_dir="/data",
            initial_cluster=cluster,
            initial_cluster_state="existing" if self.joins else "new",
            listen_peer_urls=peer,
            initial_advertise_peer_urls=peer,
            listen_client_urls=client,
            advertise_client_urls=client,
            **self.settings,
        )

    async def _run(self, process: Process, config: ServerConfig) -> None:
        try:
            self.http = SimHttp(self._network, process)
            await self._open_or_repair(config)
            server = self.server
            assert server is not None
            self._serve_peers()
            server.failure.add_done_callback(lambda done: self.on_failure(self, done.result()))
            self.on_boot(self)
            server.sidecar.launch = SimSidecar(server, process, self._world.fork(process.name))
            server.sidecar.keep()
            server.start()
            await server.ready.wait()
            self.methods = build_methods(server, HealthService())
        except Exception as error:
            self.on_failure(self, error)

    async def _open_or_repair(self, config: ServerConfig) -> None:
        """Do what `kvorum.embed.Member` does. A member whose disk is sound must need no repair."""
        assert self.http is not None
        try:
            await self._open(config)
        except (DamagedDatabase, *LOST_LOG) as damage:
            if not self.is_damaged:
                raise
            try:
                await repair_and_open(config, self.http, self._open, damage)
            except (DamagedDatabase, LostLog) as refusal:
                self.refusal = str(refusal)
                raise
        self.refusal = ""

    async def _open(self, config: ServerConfig) -> None:
        process, http = self.process, self.http
        assert process is not None
        assert http is not None
        booted = await bootstrap(config, process.loop, http)
        self.id = booted.cluster.local
        telemetry = Telemetry()
        server = Server(
            config,
            telemetry,
            booted,
            make_transport=partial(self._make_transport, telemetry),
            chance=process.random,
            unix_time=process.wall_time,
            http=http,
        )
        await server.check_log()
        assert self.transport is not None
        self.transport.listen()
        self.server = server

    def _make_transport(self, telemetry: Telemetry, host: Host) -> Transport:
        assert self.process is not None
        assert self.id is not None
        self.transport = SimTransport(
            self._network,
            self.process,
            self._system,
            self.id,
            host=host,
            metrics=telemetry.peer,
        )
        return self.transport

    def end(self, *, power_cut: bool) -> None:
        """End the process, at once."""
        assert self.process is not None
        self.process.end(power_cut=power_cut)
        self.methods = {}

    def __str__(self) -> str:
        return self.name
