"""A member with everything that belongs to it: the server and its listeners, from start to stop."""

from __future__ import annotations

import asyncio
from contextlib import AsyncExitStack, closing
from typing import TYPE_CHECKING, Final, Self

from kvorum.common.config import ServerConfig
from kvorum.common.config.logs import configure_log
from kvorum.common.config.ports import with_ports
from kvorum.common.failures import counted
from kvorum.common.forks import NO_FORK, PRIVATE
from kvorum.common.gotext import size_text
from kvorum.common.h2.server import GrpcServer, HttpHandler, Method
from kvorum.common.h2.server.http import WantsSource, refuse_size
from kvorum.common.log import get_logger
from kvorum.common.net.dialer import Dialer
from kvorum.common.process import has_interpreter
from kvorum.common.telemetry import Telemetry
from kvorum.embed import presence
from kvorum.embed.forks import Claim
from kvorum.embed.green import refuse_green_threads
from kvorum.member.api.gateway.lazy import PREFIX, LazyGateway
from kvorum.member.api.http.service import HttpService
from kvorum.member.api.listeners import Bound, Listeners
from kvorum.member.api.peering import Peering
from kvorum.member.api.rpc.call_metrics import count_calls, time_calls
from kvorum.member.api.rpc.health import HealthService
from kvorum.member.api.rpc.interceptors import Interceptors
from kvorum.member.api.rpc.services import build_methods
from kvorum.member.api.security import Security
from kvorum.member.api.sizes import client_limits
from kvorum.member.backend import BackendError
from kvorum.member.backend.errors import LockedError
from kvorum.member.backend.mapping import lock_memory
from kvorum.member.bootstrap.start import bootstrap
from kvorum.member.peer.http_client import HttpClient
from kvorum.member.server.booted import Booted
from kvorum.member.server.errors import LOST_LOG, DamagedDatabase
from kvorum.member.server.repair.manifest import is_damage
from kvorum.member.server.server import Server
from kvorum.member.server.upkeep.defragment import defragment
from kvorum.member.wal.errors import WALError

if TYPE_CHECKING:
    from kvorum.common.net.tls.acceptor import Acceptor
    from kvorum.member.api.rpc.tracing import Tracing

START_ATTEMPTS: Final = 3
"""How often a start begins again because the member has found damage while it was catching up."""
_INTERRUPTS: Final = (KeyboardInterrupt, SystemExit)

lg = get_logger()


class Member:
    """A member of a cluster, running in this program. Create its ``config`` with
    `kvorum.embed.config`. The member belongs to the event loop in which it is started, and is twice
    as fast with uvloop.

    If a setting contains port 0, the member picks a free port. After `start`, ``config`` contains
    that port. If the member fails, leaving its ``async with`` block raises the error.
    """

    def __init__(self, config: ServerConfig) -> None:
        self.config = config
        self.is_one_process = not has_interpreter()
        """Whether the dashboard, diagnoses and backups run in this process instead of another
        one."""
        self.keeps_sidecar = bool(config.backup_to)
        """Whether the sidecar process is started together with the member, and not when something
        needs it."""
        self._reset()

    def _reset(self) -> None:
        config = self.config
        self._bound: dict[str, Bound] = {}
        """The addresses that were bound, by setting."""
        self.telemetry = Telemetry(extensive=config.metrics == "extensive")
        self._report = counted(self.telemetry.server.serving_failures)
        self._server: Server | None = None
        self._clients = Listeners(reuse_port=config.socket_reuse_port)
        self._peers = Listeners(reuse_port=config.socket_reuse_port)
        self._health = HealthService()
        self._security: Security | None = None
        self._http: HttpClient | None = None
        self._interceptors: Interceptors | None = None
        self._tracing: Tracing | None = None
        self._takes_upgrade: WantsSource | None = None
        self._refuse_size = refuse_size
        self._claim: Claim | None = None
        self._presence: presence.Presence | None = None
        self._released: asyncio.Future[None] | None = None
        self._guard: asyncio.Task[None] | None = None
        self._stopping: asyncio.Task[None] | None = None

    @property
    def server(self) -> Server:
        """The server inside the member. Only available once `start` has created it."""
        assert self._server is not None, "the member was not started"
        return self._server

    @property
    def client_url(self) -> str:
        """The URL at which clients on this machine can reach the member. Valid after `start`."""
        return str(self.config.listen_client_urls[0].for_neighbours)

    @property
    def failure(self) -> BaseException | None:
        """The error that keeps the member from continuing, or None."""
        if self._server is None or not self._server.failure.done():
            return None
        return self._server.failure.result()

    async def __aenter__(self) -> Self:
        await self.start()
        return self

    async def __aexit__(self, _: object, error: BaseException | None, __: object) -> None:
        """Stop the member, and raise ``failure`` unless the block has raised its own exception."""
        await self.stop()
        if error is not None:
            note_failure(error, self.failure)
        elif self.failure is not None:
            raise self.failure

    def bind(self) -> None:
        """Bind the member's addresses before `start`, which otherwise does it. Use this if members
        must know each other's ports before they start. Call `stop` afterwards, even if you never
        call `start`.

        Raises StartError if an address is not available.
        """
        with NO_FORK:
            self._claim = self._claim or Claim(lambda: self.config, (self._clients, self._peers))
            self._bind()

    def _bind(self) -> None:
        config, clients = self.config, self._clients
        self._bound = {
            "listen_client_urls": clients.bind(config.listen_client_urls, shared=True),
            "listen_client_http_urls": clients.bind(config.listen_client_http_urls, shared=True),
            "listen_metrics_urls": clients.bind(config.listen_metrics_urls),
            # The peers' address comes last. Linux lets two sockets bind the same address as long as
            # neither listens, so a conflict with a client address is only noticed once those
            # sockets are listening.
            "listen_peer_urls": self._peers.bind(config.listen_peer_urls, listen=False),
        }
        self.config = with_ports(
            config, {name: [url for url, _ in bound] for name, bound in self._bound.items()}
        )

    async def start(self) -> None:
        """Open the data directory, join the cluster, and accept clients.

        All members of a process share one log. It uses the settings of the member that was started
        last.

        Raises ConfigError, StartError, WALError or BackendError if the member cannot run.
        Everything is closed again in that case.
        """
        for _ in range(START_ATTEMPTS - 1):
            try:
                return await self._start()
            except Exception as error:
                if error is not self.failure or not is_damage(error):
                    raise
                lg.warn("starting again to replace a damaged file", error=str(error))
                self._reset()
        return await self._start()

    async def _start(self) -> None:
        try:
            refuse_green_threads()
            configure_log(self.config)
            if self.config.memory_mlock:
                lock_memory()
            if self.config.enable_distributed_tracing:
                from kvorum.member.api.rpc.tracing import Tracing

                self._tracing = Tracing(self.config)
            if self.config.backup_to:
                from kvorum.sidecar.backup.running import BackupSetup

                BackupSetup.read(self.config)  # invalid settings prevent the start
            # Bind the addresses before touching anything else, because they are the most common
            # mistake.
            if not self._bound:
                self.bind()
            config, bound = self.config, self._bound
            security = self._security = Security(config)
            self._http = HttpClient(
                Dialer(security.dialing, source=config.local_address, opened=PRIVATE.add)
            )
            await self._open_or_recover(bound["listen_peer_urls"], security.peers)
            http = HttpService(self.server, self.telemetry)
            # This comes before the member is ready, as in etcd: a supervisor must see that a member
            # that is waiting for a majority is alive.
            await self._serve(
                bound["listen_metrics_urls"],
                {},
                http.handle_metrics,
                traffic="metrics",
                acceptor=security.metrics,
            )
            await self._until_ready()
            methods = self._make_methods(http)
            plain, acceptor = bound["listen_client_http_urls"], security.clients
            await self._serve(
                bound["listen_client_urls"],
                methods,
                None if plain else http.handle,
                traffic="grpc" if plain else "grpc+http",
                acceptor=acceptor,
            )
            await self._serve(plain, {}, http.handle, traffic="http", acceptor=acceptor)
            self._begin_serving()
        except BaseException as why:
            try:
                await self.stop()
            except (WALError, BackendError) as error:
                lg.warn("failed to stop after a failed start", error=error)
            raise why

    def _begin_serving(self) -> None:
        self._health.set_serving(True)
        self._released = asyncio.get_running_loop().create_future()
        self._guard = asyncio.ensure_future(self._stop_with_the_loop(self._released))
        if self.keeps_sidecar:
            self.server.sidecar.keep()

    def _make_methods(self, http: HttpService) -> dict[str, Method]:
        """Create the methods for clients, with everything that tracks their calls, and add the JSON
        gateway to ``http``."""
        config = self.config
        methods = build_methods(self.server, self._health)
        operations = self.server.state.store.operations
        gateway = LazyGateway(self.server, methods, self._report)
        if config.enable_grpc_gateway:
            http.mount(PREFIX, gateway.handle)
            self._takes_upgrade = gateway.takes_upgrade
            self._refuse_size = gateway.refuse_size
        count_calls(
            self.telemetry,
            methods,
            (self._clients.message_bytes, gateway.message_bytes),
            operations,
        )
        time_calls(config, self.telemetry.grpc, methods)
        self.server.reporter.calls.follow(methods)
        if self._tracing is not None:
            # The gate wraps the handlers, so it must come after everything else that does.
            self._tracing.follow(methods)
        self._interceptors = Interceptors(self.server, methods)
        self._interceptors.start()
        return methods

    async def _open_or_recover(self, peers: Bound, acceptor: Acceptor | None) -> None:
        """Open the files and start the server. Replace damaged files with the help of the other
        members."""
        http = self._http
        assert http is not None

        async def open_with(config: ServerConfig) -> None:
            self.config = config
            await self._open(http, peers, acceptor)

        try:
            await open_with(self.config)
        except (DamagedDatabase, *LOST_LOG) as damage:
            from kvorum.member.server.repair.startup import repair_and_open

            await repair_and_open(self.config, http, open_with, damage)

    async def _open(self, http: HttpClient, peers: Bound, acceptor: Acceptor | None) -> None:
        before = self._server
        try:
            booted = await bootstrap(self.config, asyncio.get_running_loop(), http)
        except LockedError:
            if self._claim is not None and self._claim.has_rival():
                raise LockedError(
                    f"another member in this program is using {self.config.data_dir}: stop it"
                    " first, or choose a different data_dir"
                ) from None
            raise
        try:
            await self._start_server(booted, http, peers, acceptor)
        except BaseException:
            if self._server is before:  # otherwise, the new server owns the files
                with closing(booted.backend):
                    booted.wal.close()
            raise

    async def _start_server(
        self, booted: Booted, http: HttpClient, peers: Bound, acceptor: Acceptor | None
    ) -> None:
        """Start the server. Other members can connect before consensus starts, because it may need
        to hear from them."""
        peering = Peering(self.config, booted, http, self.telemetry)
        self._server = Server(
            self.config, self.telemetry, booted, make_transport=peering.connect, http=http
        )
        await self._server.check_log()
        if self.is_one_process:
            from kvorum.sidecar.inline import Inline

            self._server.sidecar.launch = Inline(self._server.state.store)
        if self.config.bootstrap_defrag_threshold_megabytes:
            await _defragment(self._server, self.config.bootstrap_defrag_threshold_megabytes << 20)
        if booted.applied and self.config.feature_gates.enabled("InitialCorruptCheck"):
            await self._server.corruption.initial_check()
        await peering.listen(self._server, self._peers, peers, acceptor)
        self._server.start()
        self._presence = presence.Presence(self.config, booted.backend)
        self._server.tasks.spawn(self._watch_files(self._presence))

    async def _watch_files(self, files: presence.Presence) -> None:
        # The check runs in a thread, because it blocks if the disk hangs.
        loss = None
        while loss is None:
            await asyncio.sleep(presence.INTERVAL)
            loss = await asyncio.to_thread(files.loss)
        self.server.reactions.failed(loss)

    def _check_files(self) -> None:
        if self._presence is not None and (loss := self._presence.loss()) is not None:
            self.server.reactions.failed(loss)

    async def _until_ready(self) -> None:
        ready = asyncio.ensure_future(self.server.ready.wait())
        failure = self.server.failure
        # Otherwise, this would wait forever for a member that fails while it starts.
        try:
            await asyncio.wait((ready, failure), return_when=asyncio.FIRST_COMPLETED)
        finally:
            ready.cancel()
        if failure.done():
            raise failure.result()
        lg.info("ready to serve client requests")

    async def _serve(
        self,
        bound: Bound,
        methods: dict[str, Method],
        http: HttpHandler | None,
        *,
        traffic: str,
        acceptor: Acceptor | None,
    ) -> None:
        """Serve on these addresses. As in etcd, HTTP/2 without TLS is only for gRPC."""
        if not bound:
            return
        server = GrpcServer(
            methods,
            http,
            client_limits(self.config),
            report=self._report,
            takes_upgrade=self._takes_upgrade,
            refuse_size=self._refuse_size,
            http_over_h2c=False,
            budget=self.server.budget,
        )
        self.server.consensus.raft.followed_by.append(server.arm)
        await self._clients.serve(bound, server, acceptor=acceptor)
        for url, _ in bound:
            how = "securely" if url.is_tls else "insecurely"
            # Without TLS, others on the network can read the traffic, which deserves a warning.
            log = lg.info if url.is_tls or url.is_local else lg.warn
            log(f"serving client traffic {how}", traffic=traffic, address=str(url))

    async def stop(self) -> None:
        """Give running calls a moment to finish, write everything to disk, and stop.

        If the caller is cancelled, the cancellation takes effect once the member has stopped. In a
        forked child, this does nothing.

        Raises WALError or BackendError if something could not be written to disk. Everything is
        closed nevertheless.
        """
        if self._claim is not None and self._claim.is_inherited:
            return
        cancelled = None
        while True:
            if self._stopping is None or self._stopping.done():
                self._stopping = asyncio.ensure_future(self._stop())
            stopping = self._stopping
            while not stopping.done():
                try:
                    await asyncio.wait((stopping,))
                except asyncio.CancelledError as error:
                    cancelled = error
            # Try again if the task itself was interrupted, which happens when the loop shuts down.
            if not (stopping.cancelled() or isinstance(stopping.exception(), _INTERRUPTS)):
                break
        stopping.result()
        if cancelled is not None:
            raise cancelled

    async def _stop_with_the_loop(self, released: asyncio.Future[None]) -> None:
        """Stop the member if the event loop shuts down first, which cancels all tasks.

        A second Ctrl-C causes this, and may have interrupted the member in the middle of a change.
        So it counts as a failure: nothing more is committed, and the next start replays the log.
        """
        try:
            await released
        except asyncio.CancelledError:
            if self._claim is not None and not self._claim.is_inherited:
                self.server.reactions.failed(RuntimeError("the event loop is shutting down"))
                await self.stop()
            raise

    async def _stop(self) -> None:
        self._health.set_serving(False)
        self._check_files()
        self._presence = None
        if self._interceptors is not None:
            self._interceptors.close()
        lg.info("closing etcd server", name=self.config.name, data_dir=self.config.data_dir)
        self._bound = {}
        # The stack runs its functions from last to first, even if one of them raises an error. So
        # clients' calls finish first, then the server stops, and finally the connections to other
        # members are closed.
        async with AsyncExitStack() as steps:
            steps.push_async_callback(self._release)
            if self._tracing is not None:
                steps.push_async_callback(asyncio.to_thread, self._tracing.close)
            if self._security is not None:
                steps.callback(self._security.close)
            steps.callback(self._clients.close)
            if self._http is not None:
                steps.push_async_callback(self._http.close)
            steps.callback(self._peers.close)
            steps.push_async_callback(self._peers.drain)
            if self._server is not None:
                steps.push_async_callback(self._server.stop)
            steps.push_async_callback(self._clients.drain)
        lg.info("closed etcd server", name=self.config.name, data_dir=self.config.data_dir)

    async def _release(self) -> None:
        claim, self._claim = self._claim, None
        if self._released is not None and not self._released.done():
            self._released.set_result(None)
        if claim is not None:
            await claim.release()

    async def abdicate(self) -> None:
        """After `wait_fatal` has returned, disconnect all clients and hand over leadership."""
        self._clients.close()
        await self.server.abdicate()

    async def wait_fatal(self) -> BaseException:
        """Wait until the member fails while running, and return the error."""
        return await asyncio.shield(self.server.failure)


def note_failure(error: BaseException, failure: BaseException | None) -> None:
    """Add a member's failure to the traceback of another error, which it has probably caused."""
    if failure is not None and failure is not error:
        error.add_note(f"The embedded member has failed: {type(failure).__name__}: {failure}")


async def _defragment(server: Server, threshold: int) -> None:
    """Defragment the database before clients can connect, if that frees at least ``threshold``
    bytes."""
    size, used = server.state.backend.size(), server.state.backend.size_in_use()
    if size - used >= threshold:
        await defragment(server.state.backend, server.state.quota)
        return
    lg.info(
        "Skipping defragmentation",
        current_db_size_bytes=size,
        current_db_size=size_text(size),
        current_db_size_in_use_bytes=used,
        current_db_size_in_use=size_text(used),
        bootstrap_defrag_threshold_bytes=threshold,
        bootstrap_defrag_threshold=size_text(threshold),
    )
