"""A simulated cluster member, consisting of a disk and at most one running process."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import TYPE_CHECKING, Any, Final

from kvorum._common.metrics.definitions import MemberMetricGroups
from kvorum._common.types import MemberID
from kvorum._member.api.rpc.health import HealthService
from kvorum._member.api.rpc.service_registry import build_method_table
from kvorum._member.bootstrap.startup import bootstrap
from kvorum._member.config import ServerConfig, make_config, parse_urls
from kvorum._member.server.errors import (
    LOG_LOSS_ERRORS,
    BadDataDirectoryError,
    UnusableDatabaseError,
)
from kvorum._member.server.repair.startup.failed_start import repair_and_open
from kvorum._member.server.server import Server
from kvorum._wire.http2.server import GrpcMethod
from sim.disk import SimDisk
from sim.fake_stdlib import FakeStdlibModules
from sim.peer_http import SimHttpClient, SimPeerServer
from sim.peer_network import PeerNetwork, SimTransport
from sim.process import SimProcess, SkewedClock
from sim.scheduler import EventScheduler, enter_process_context, exit_process_context
from sim.sidecar import SidecarHooks, SimSidecarLauncher

if TYPE_CHECKING:
    from kvorum._member.peer.transport_interface import Transport, TransportMemberCallbacks

MemberCallback = Callable[["SimMember"], None]

PEER_PORT: Final = 2380
CLIENT_PORT: Final = 2379


def make_peer_url(number: int) -> str:
    return f"http://10.0.0.{number}:{PEER_PORT}"


class SimMember:
    """A cluster member. The same object is reused when the member's process restarts.

    Members are numbered from 1, and a ``number`` is never reused. ``server`` is the server in the
    current process. ``methods`` holds the gRPC methods, and is empty until the member starts
    serving clients.
    """

    def __init__(
        self,
        scheduler: EventScheduler,
        system: FakeStdlibModules,
        network: PeerNetwork,
        number: int,
        clock: SkewedClock,
        settings: dict[str, Any],
    ) -> None:
        self.number = number
        self.name = f"m{number}"
        self.url = make_peer_url(number)
        self.disk = SimDisk()
        self.process: SimProcess | None = None
        self.server: Server | None = None
        self.transport: SimTransport | None = None
        self.methods: dict[str, GrpcMethod] = {}
        self.id: MemberID | None = None
        self.start_count = 0
        self.initial_cluster: list[SimMember] = []
        self.joins_existing = False
        self.may_be_corrupt = False
        """Whether `sim.disk_corruption` may corrupt this member's disk."""
        self.is_etcd = False
        self.repair_error = ""
        """If the member's files could not be repaired at the last startup, this is the error
        message."""
        self.settings = settings
        self.http: SimHttpClient | None = None
        self.on_boot: Callable[[SimMember], None] = lambda member: None
        self.on_failure: Callable[[SimMember, BaseException], None] = lambda member, error: None
        self.sidecar_hooks = SidecarHooks()
        self._scheduler = scheduler
        self._system = system
        self._network = network
        self._clock = clock

    @property
    def alive(self) -> bool:
        return self.process is not None and self.process.alive

    @property
    def is_serving(self) -> bool:
        return self.alive and bool(self.methods)

    def start(self) -> None:
        """Start a process that loads its state from disk. If the disk is empty, the member
        bootstraps a new cluster from ``initial_cluster``, or joins the existing cluster if
        ``joins_existing`` is set."""
        assert not self.alive, f"{self.name} is already running"
        self.start_count += 1
        self.disk.failed = False
        config = self.build_config()
        process = SimProcess(
            self._scheduler, f"{self.name}.{self.start_count}", self.disk, self._clock
        )
        self.process = process
        self.server, self.transport, self.methods = None, None, {}
        process.spawn_task(self._run_server(process, config))

    @contextmanager
    def run_as_offline_tool(self) -> Iterator[Any]:
        """Run the ``with`` block as a separate process on this member's machine. Yields the fake
        ``Path`` class."""
        process = SimProcess(self._scheduler, f"{self.name}.tool", self.disk, self._clock)
        enter_process_context(process, self._scheduler)
        try:
            yield self._system.Path
        finally:
            exit_process_context(self._scheduler)
        process.kill(power_cut=False)

    def act_as_etcd(self) -> None:
        """From now on, respond with 404 on Kvorum-specific HTTP paths, as an etcd member would."""
        self.is_etcd = True
        self._register_peer_routes()

    def _register_peer_routes(self) -> None:
        assert self.server is not None
        assert self.process is not None
        routes = self.server.get_peer_routes()
        if self.is_etcd:
            routes = {
                path: handler for path, handler in routes.items() if not path.startswith("/kvorum/")
            }
        self._network.http_servers[self.url] = SimPeerServer(self.process, self.server.id, routes)

    def build_config(self) -> ServerConfig:
        cluster = ",".join(f"{member.name}={member.url}" for member in self.initial_cluster)
        client_urls = parse_urls(f"http://10.0.0.{self.number}:{CLIENT_PORT}")
        peer_urls = parse_urls(self.url)
        return make_config(
            name=self.name,
            data_dir="/data",
            initial_cluster=cluster,
            initial_cluster_state="existing" if self.joins_existing else "new",
            listen_peer_urls=peer_urls,
            initial_advertise_peer_urls=peer_urls,
            listen_client_urls=client_urls,
            advertise_client_urls=client_urls,
            **self.settings,
        )

    async def _run_server(self, process: SimProcess, config: ServerConfig) -> None:
        try:
            self.http = SimHttpClient(self._network, process)
            await self._open_or_repair(config)
            server = self.server
            assert server is not None
            self._register_peer_routes()
            server.failure.add_done_callback(lambda future: self.on_failure(self, future.result()))
            self.on_boot(self)
            server.sidecar.launch = SimSidecarLauncher(
                server, process, self._scheduler.derive_random(process.name), self.sidecar_hooks
            )
            server.sidecar.keep_running()
            server.start()
            await server.ready.wait()
            self.methods = build_method_table(server, HealthService())
        except Exception as error:
            self.on_failure(self, error)

    async def _open_or_repair(self, config: ServerConfig) -> None:
        """Open the server and repair its files if necessary, as `kvorum.embed.Member` does. A
        repair must only be needed if the disk has been corrupted."""
        assert self.http is not None
        try:
            await self._open_server(config)
        except (UnusableDatabaseError, *LOG_LOSS_ERRORS) as corruption:
            if not self.may_be_corrupt:
                raise
            try:
                await repair_and_open(
                    config, self.http, partial(self._open_server, config), corruption
                )
            except BadDataDirectoryError as error:
                self.repair_error = str(error)
                raise
        self.repair_error = ""

    async def _open_server(self, config: ServerConfig) -> None:
        process, http = self.process, self.http
        assert process is not None
        assert http is not None
        boot_state = await bootstrap(config, process.loop, http)
        self.id = boot_state.cluster.local
        telemetry = MemberMetricGroups()
        server = Server(
            config,
            telemetry,
            boot_state,
            make_transport=partial(self._make_transport, telemetry),
            rng=process.random,
            unix_time=process.wall_time,
            http=http,
        )
        await server.check_log_with_peers()
        assert self.transport is not None
        self.transport.listen()
        self.server = server

    def _make_transport(
        self, telemetry: MemberMetricGroups, host: TransportMemberCallbacks
    ) -> Transport:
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

    def kill(self, *, power_cut: bool) -> None:
        """Kill the member's process immediately."""
        assert self.process is not None
        self.process.kill(power_cut=power_cut)
        self.methods = {}

    def __str__(self) -> str:
        return self.name
