"""The lifecycle of a member: starts and stops the server and its listeners.

A member binds its ports, opens or creates its files, and asks its peers whether it has lost log
entries. Then it accepts peers, replays the log, and starts Raft. It publishes its name and client
URLs through the log, so it becomes ready only if the cluster has a quorum. Once it has compared its
data with the others, it accepts clients, and starts the sidecar if needed.

The application can fork, exit or be interrupted at any moment. Stopping runs in its own task, so it
survives a cancellation. If the whole loop shuts down, the member stops as after a failure. It uses
only daemon threads and its own pools, and stops after the ``atexit`` handlers. See also
`background_member` and `fork_safety`.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack, closing, nullcontext
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Final, Self

from kvorum._common.close_on_fork import CLOSE_ON_FORK, fork_lock
from kvorum._common.futures import shield
from kvorum._common.gocompat.text_format import format_byte_size
from kvorum._common.interpreter import can_spawn_python
from kvorum._common.log import get_logger
from kvorum._common.member_env_file import format_socket_url
from kvorum._common.metrics.definitions import MemberMetricGroups
from kvorum._common.request_error_log import make_counting_error_reporter
from kvorum._common.supervision import run_with_restarts
from kvorum._common.thread_pool import poll_in_thread
from kvorum._hosting.assembly import datadir_deletion_detector, peer_locator
from kvorum._hosting.assembly.creation_check import check_cluster_creation
from kvorum._hosting.assembly.fork_safety import CloseOnForkGuard
from kvorum._hosting.assembly.format_check import check_data_format
from kvorum._hosting.assembly.interpreter_check import check_interpreter
from kvorum._hosting.assembly.member_config import get_private_url
from kvorum._member.api.client_limits import build_connection_limits
from kvorum._member.api.gateway.lazy_gateway import GATEWAY_PREFIX, LazyGateway
from kvorum._member.api.http.service import HttpService
from kvorum._member.api.listeners import BoundSockets, ListenerGroup
from kvorum._member.api.peer_transport_setup import PeerNetworkSetup
from kvorum._member.api.rpc.call_metrics import install_call_timers, register_call_metrics
from kvorum._member.api.rpc.health import HealthService
from kvorum._member.api.rpc.interceptors import InterceptorChain
from kvorum._member.api.rpc.service_registry import build_method_table
from kvorum._member.api.tls import TlsManager
from kvorum._member.backend import BackendError
from kvorum._member.backend.errors import DatabaseLockedError
from kvorum._member.backend.mmap_control import lock_memory
from kvorum._member.bootstrap.startup import bootstrap
from kvorum._member.config import ServerConfig
from kvorum._member.config.ephemeral_ports import with_bound_ports
from kvorum._member.config.logging_setup import configure_logging
from kvorum._member.peer.http_client import HttpClient
from kvorum._member.server.bootstrap_result import BootState
from kvorum._member.server.errors import (
    LOG_LOSS_ERRORS,
    ListenError,
    StartError,
    UnusableDatabaseError,
)
from kvorum._member.server.maintenance.defragment import defragment
from kvorum._member.server.repair.health import is_corruption_error
from kvorum._member.server.server import Server
from kvorum._member.server.sidecar.author_saver import AuthorSaver
from kvorum._member.wal.errors import WALError
from kvorum._member.wal.segment_names import wal_exists
from kvorum._wire.http2.server import GrpcMethod, GrpcServer, HttpHandler
from kvorum._wire.http2.server.http_messages import RequestPredicate, too_large_response
from kvorum._wire.net.dialer import Dialer

if TYPE_CHECKING:
    from kvorum._member.api.rpc.tracing import RpcTracer
    from kvorum._wire.net.tls.acceptor import TlsAcceptor

REFUSE_PEERS_SECONDS: Final = 0.75
"""How long a member of a new cluster refuses its peers while it bootstraps. Refusing keeps them
from waiting for each other. But etcd listens from the start, and the proxy in etcd's tests relies
on that: it hangs after 16 refused connections."""
MAX_START_ATTEMPTS: Final = 3
"""Maximum number of startup attempts. Startup is retried if the member finds corruption while it
catches up."""
FINAL_BACKUP_SECONDS: Final = 7.0
"""How long after the start of a stop the member gives up uploading its last changes. This is less
than the `STOP_TIMEOUT_SECONDS` of ``embed.join``, and than the 10 seconds that Docker allows."""
_INTERRUPT_ERRORS: Final = (KeyboardInterrupt, SystemExit)

lg = get_logger()


class Member:
    """A member of a cluster, running in this application. Create its ``config`` with
    `kvorum.embed.config`. The member belongs to the event loop in which it is started, and is twice
    as fast with uvloop.

    If a setting contains port 0, the member picks a free port. After `start`, ``config`` contains
    that port. If the member fails, leaving its ``async with`` block raises the error.
    ``locate`` is for `kvorum.embed.join`, whose members can move to other addresses.

    A cancellation takes effect once the member has stopped. Use ``asyncio.run``, which turns the
    first Ctrl-C into a cancellation. After a second Ctrl-C, the member closes its files without
    saving more, and the next start recovers from the log. If you run the loop in another way,
    handle SIGINT with ``loop.add_signal_handler``. A member that you never stop closes its files
    when ``asyncio.run`` returns, and logs an error.
    """

    def __init__(self, config: ServerConfig, *, locate: peer_locator.Locate | None = None) -> None:
        self.config = config
        self._locate = locate
        self.runs_sidecar_inline = not can_spawn_python()
        """Whether the dashboard, diagnoses and backups run in this process instead of another
        one."""
        self.starts_sidecar_eagerly = bool(config.backup_to) or config.autopilot
        """Whether the sidecar process is started together with the member, and not when something
        needs it."""
        self.on_unsaved_changes: Callable[[str], object] = lambda _: None
        """Called with a message if the member stops before its last changes are in the backups."""
        self._reset_state()

    def _reset_state(self) -> None:
        config = self.config
        self._bound: dict[str, BoundSockets] = {}
        """The addresses that were bound, by setting."""
        self.telemetry = MemberMetricGroups(extensive=config.metrics == "extensive")
        self._report_error = make_counting_error_reporter(self.telemetry.server.serving_failures)
        self._server: Server | None = None
        self._client_listeners = ListenerGroup(reuse_port=config.socket_reuse_port)
        self._peer_listeners = ListenerGroup(reuse_port=config.socket_reuse_port)
        self._health = HealthService()
        self._tls: TlsManager | None = None
        self._http: HttpClient | None = None
        self._tracing: RpcTracer | None = None
        self._accepts_upgrade: RequestPredicate | None = None
        self._reject_oversized = too_large_response
        self._fork_guard: CloseOnForkGuard | None = None
        self._data_dir_monitor: datadir_deletion_detector.DataDirLossDetector | None = None
        self._released: asyncio.Future[None] | None = None
        self._loop_shutdown_task: asyncio.Task[None] | None = None
        self._stop_task: asyncio.Task[None] | None = None

    @property
    def server(self) -> Server:
        """The server inside the member. Only available once `start` has created it."""
        assert self._server is not None, "the member was not started"
        return self._server

    @property
    def client_url(self) -> str:
        """The URL at which clients on this machine can reach the member. Valid after `start`."""
        url = self.config.listen_client_urls[0]
        return format_socket_url(url.socket_path) if self._is_private else str(url.local_url)

    @property
    def _is_private(self) -> bool:
        return self.config.listen_client_urls == (get_private_url(self.config),)

    @property
    def applied_index(self) -> int:
        """The index of the last entry of the log that the member has applied; 0 before that."""
        server = self._server
        return 0 if server is None else server.consensus.applier.index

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
            add_failure_note(error, self.failure)
        elif self.failure is not None:
            raise self.failure

    def bind(self) -> None:
        """Bind the member's addresses before `start`, which otherwise does it. Use this if members
        must know each other's ports before they start. Call `stop` afterwards, even if you never
        call `start`.

        Raises StartError if an address is not available.
        """
        with fork_lock():
            self._fork_guard = self._fork_guard or CloseOnForkGuard(
                lambda: self.config, (self._client_listeners, self._peer_listeners)
            )
            self._bind_listeners()

    def _bind_listeners(self) -> None:
        config, clients = self.config, self._client_listeners
        self._bound = {
            "listen_client_urls": (
                [(get_private_url(config), [])]  # see `_bind_private_socket`
                if self._is_private
                else clients.bind(config.listen_client_urls, shared=True)
            ),
            "listen_client_http_urls": clients.bind(config.listen_client_http_urls, shared=True),
            "listen_admin_urls": clients.bind(config.listen_admin_urls),
            "listen_metrics_urls": clients.bind(config.listen_metrics_urls),
            # The peers' address comes last. Linux lets two sockets bind the same address as long as
            # neither listens, so a conflict with a client address is only noticed once those
            # sockets are listening.
            "listen_peer_urls": self._peer_listeners.bind(config.listen_peer_urls, listen=False),
        }
        self.config = with_bound_ports(
            config, {name: [url for url, _ in bound] for name, bound in self._bound.items()}
        )

    def _bind_private_socket(self) -> BoundSockets:
        """Call this once the member has locked its files. Binding replaces an existing socket, and
        only the lock proves that no running member owns it. Raises StartError."""
        url = get_private_url(self.config)
        try:
            with fork_lock():
                bound = self._client_listeners.bind([url], listen=False)
            os.chmod(url.socket_path, 0o600)  # nobody can connect before the socket listens
        except (ListenError, OSError) as error:
            raise StartError(
                f"{error}. If this file system has no Unix sockets, pass listen_client_urls"
            ) from error
        return bound

    async def start(self) -> None:
        """Open the data directory, join the cluster, and accept clients.

        All members of a process share one log. It uses the settings of the member that was started
        last.

        Raises ConfigError, StartError, WALError or BackendError if the member cannot run.
        Everything is closed again in that case.
        """
        for _ in range(MAX_START_ATTEMPTS - 1):
            try:
                return await self._start()
            except Exception as error:
                if error is not self.failure or not is_corruption_error(error):
                    raise
                lg.warn("starting again to replace a damaged file", error=str(error))
                self._reset_state()
        return await self._start()

    async def _start(self) -> None:
        try:
            check_interpreter()
            configure_logging(self.config)
            check_data_format(self.config.data_dir)
            if self.config.memory_mlock:
                lock_memory()
            if self.config.enable_distributed_tracing:
                from kvorum._member.api.rpc.tracing import RpcTracer

                self._tracing = RpcTracer(self.config)
            if self.config.backup_to:
                from kvorum._operations.backup.config import BackupConfig

                BackupConfig.from_server_config(self.config)  # invalid settings prevent the start
            # Bind the addresses before touching anything else, because they are the most common
            # mistake.
            if not self._bound:
                self.bind()
            config, bound = self.config, self._bound
            tls = self._tls = TlsManager(config)
            self._http = HttpClient(
                Dialer(
                    tls.dial_credentials, source=config.local_address, on_socket=CLOSE_ON_FORK.add
                )
            )
            await self._open_or_repair(bound["listen_peer_urls"], tls.peer_acceptor)
            if self._is_private:
                bound["listen_client_urls"] = self._bind_private_socket()
            http = HttpService(self.server, self.telemetry)
            # This comes before the member is ready, as in etcd: a supervisor must see that a member
            # that is waiting for a majority is alive.
            await self._serve_clients(
                bound["listen_metrics_urls"],
                {},
                http.handle_metrics,
                traffic="metrics",
                acceptor=tls.metrics_acceptor,
            )
            await self._wait_until_ready()
            methods = self._build_rpc_methods(http)
            await self._prepare_to_serve(methods)
            # The interceptors wrap the handlers, so they must come after all other wrappers.
            InterceptorChain(self.server, methods).start()
            http_only, acceptor = bound["listen_client_http_urls"], tls.client_acceptor
            await self._serve_clients(
                bound["listen_client_urls"],
                methods,
                None if http_only else http.handle,
                traffic="grpc" if http_only else "grpc+http",
                acceptor=acceptor,
            )
            await self._serve_clients(http_only, {}, http.handle, traffic="http", acceptor=acceptor)
            admin, acceptor = bound["listen_admin_urls"], tls.admin_acceptor
            await self._serve_clients(
                admin, methods, http.handle, traffic="admin", acceptor=acceptor
            )
            self._mark_serving()
        except BaseException as start_error:
            try:
                await self.stop()
            except (WALError, BackendError) as error:
                lg.warn("failed to stop after a failed start", error=error)
            raise start_error

    def _mark_serving(self) -> None:
        self._health.set_serving(True)
        self._released = asyncio.get_running_loop().create_future()
        self._loop_shutdown_task = asyncio.ensure_future(
            self._stop_on_loop_shutdown(self._released)
        )
        if self.starts_sidecar_eagerly:
            self.server.sidecar.keep_running()

    def _build_rpc_methods(self, http: HttpService) -> dict[str, GrpcMethod]:
        """Create the methods for clients, with everything that tracks their calls, and add the JSON
        gateway to ``http``."""
        config = self.config
        methods = build_method_table(self.server, self._health)
        operations = self.server.state.store.operations
        gateway = LazyGateway(self.server, methods, self._report_error)
        if config.enable_grpc_gateway:
            http.mount(GATEWAY_PREFIX, gateway.handle)
            self._accepts_upgrade = gateway.accepts_upgrade
            self._reject_oversized = gateway.reject_oversized_body
        register_call_metrics(
            self.telemetry,
            methods,
            (self._client_listeners.get_traffic_bytes, gateway.get_traffic_bytes),
            operations,
        )
        install_call_timers(config, self.telemetry.grpc, methods)
        self.server.reporter.calls.start_sampling(methods)
        if self._tracing is not None:
            self._tracing.instrument_methods(methods)
        return methods

    async def _prepare_to_serve(self, methods: dict[str, GrpcMethod]) -> None:
        """Let a subclass do work and replace handlers before the first client is served."""

    async def _open_or_repair(self, peers: BoundSockets, acceptor: TlsAcceptor | None) -> None:
        """Open the files and start the server. Replace a corrupt database with that of another
        member."""
        http = self._http
        assert http is not None

        async def open_member() -> None:
            early_listen = self._peer_listeners.listen_if_slower_than(REFUSE_PEERS_SECONDS)
            with early_listen if self._is_bootstrapping_cluster() else nullcontext():
                await self._bootstrap_and_start_server(http, peers, acceptor)

        try:
            await open_member()
        except (UnusableDatabaseError, *LOG_LOSS_ERRORS) as error:
            from kvorum._member.server.repair.startup.failed_start import repair_and_open

            await repair_and_open(self.config, http, open_member, error)

    def _is_bootstrapping_cluster(self) -> bool:
        try:
            return self.config.is_new_cluster and not wal_exists(Path(self.config.wal_path))
        except OSError:
            return False  # `bootstrap` reports it

    async def _bootstrap_and_start_server(
        self, http: HttpClient, peers: BoundSockets, acceptor: TlsAcceptor | None
    ) -> None:
        previous_server = self._server
        try:
            loop, check = asyncio.get_running_loop(), partial(check_cluster_creation, self.config)
            boot_state = await bootstrap(self.config, loop, http, None, check)
        except DatabaseLockedError:
            if self._fork_guard is not None and self._fork_guard.has_directory_conflict():
                raise DatabaseLockedError(
                    f"another member in this program is using {self.config.data_dir}: stop it"
                    " first, or choose a different data_dir"
                ) from None
            raise
        try:
            await self._start_server(boot_state, http, peers, acceptor)
        except BaseException:
            if self._server is previous_server:  # otherwise, the new server owns the files
                with closing(boot_state.backend):
                    boot_state.wal.close()
            raise

    async def _start_server(
        self,
        boot_state: BootState,
        http: HttpClient,
        peers: BoundSockets,
        acceptor: TlsAcceptor | None,
    ) -> None:
        """Start the server. Other members can connect before consensus starts, because it may need
        their messages."""
        self._peer_network = peer_network = PeerNetworkSetup(
            self.config, boot_state, http, self.telemetry
        )
        self._server = Server(
            self.config,
            self.telemetry,
            boot_state,
            make_transport=peer_network.create_transport,
            http=http,
            authors=AuthorSaver(self.config.member_dir),
        )
        await self._server.check_log_with_peers()
        if self.runs_sidecar_inline:
            from kvorum._operations.sidecar.in_process import InProcessSidecarLauncher

            self._server.sidecar.launch = InProcessSidecarLauncher(self._server.state.store)
        if self.config.bootstrap_defrag_threshold_megabytes:
            await _defragment_at_startup(
                self._server, self.config.bootstrap_defrag_threshold_megabytes << 20
            )
        if boot_state.applied and self.config.feature_gates.is_enabled("InitialCorruptCheck"):
            await self._server.corruption.initial_check()
        await peer_network.listen(self._server, self._peer_listeners, peers, acceptor)
        self._server.start()
        if self._locate is not None:
            peer_locator.start(self._server, self._locate)
        self._data_dir_monitor = datadir_deletion_detector.DataDirLossDetector(
            self.config, boot_state.backend
        )
        self._server.tasks.spawn(run_with_restarts(self._monitor_data_dir, self._data_dir_monitor))

    async def _monitor_data_dir(
        self, monitor: datadir_deletion_detector.DataDirLossDetector
    ) -> None:
        interval = datadir_deletion_detector.CHECK_INTERVAL_SECONDS
        error = await poll_in_thread(monitor.detect_data_loss, interval)
        self.server.events.on_fatal_error(error)

    def _check_data_dir(self) -> None:
        if (
            self._data_dir_monitor is not None
            and (error := self._data_dir_monitor.detect_data_loss()) is not None
        ):
            self.server.events.on_fatal_error(error)

    async def _wait_until_ready(self) -> None:
        ready = asyncio.ensure_future(self.server.ready.wait())
        failure = self.server.failure
        # Otherwise, this would wait forever for a member that fails while it starts.
        try:
            await asyncio.wait((ready, failure), return_when=asyncio.FIRST_COMPLETED)
        finally:
            ready.cancel()
        await self._peer_network.wait_for_streams()
        if failure.done():
            raise failure.result()
        lg.info("ready to serve client requests")

    async def _serve_clients(
        self,
        bound: BoundSockets,
        methods: dict[str, GrpcMethod],
        http: HttpHandler | None,
        *,
        traffic: str,
        acceptor: TlsAcceptor | None,
    ) -> None:
        """Serve on these addresses. As in etcd, HTTP/2 without TLS is only for gRPC."""
        if not bound:
            return
        server = GrpcServer(
            methods,
            http,
            build_connection_limits(self.config),
            report=self._report_error,
            accepts_upgrade=self._accepts_upgrade,
            too_large_handler=self._reject_oversized,
            http_over_h2c=False,
            budget=self.server.budget,
            jobs=self.server.scheduler,
        )
        self.server.consensus.raft.wake_listeners.append(server.schedule_flush)
        await self._client_listeners.serve(bound, server, acceptor=acceptor)
        for url, _ in bound:
            mode = "securely" if url.is_tls else "insecurely"
            # Without TLS, others on the network can read the traffic, which deserves a warning.
            log = lg.info if url.is_tls or url.is_local else lg.warn
            log(f"serving client traffic {mode}", traffic=traffic, address=str(url))

    async def stop(self) -> None:
        """Give running calls a moment to finish, write everything to disk, and stop.

        If the caller is cancelled, the cancellation takes effect once the member has stopped. In a
        forked child, this does nothing.

        Raises WALError or BackendError if something could not be written to disk. Everything is
        closed nevertheless.
        """
        if self._fork_guard is not None and self._fork_guard.is_inherited:
            return
        cancelled = None
        while True:
            if self._stop_task is None or self._stop_task.done():
                self._stop_task = asyncio.ensure_future(self._stop())
            stop_task = self._stop_task
            while not stop_task.done():
                try:
                    await asyncio.wait((stop_task,))
                except asyncio.CancelledError as error:
                    cancelled = error
            # Try again if the task itself was interrupted, which happens when the loop shuts down.
            if not (stop_task.cancelled() or isinstance(stop_task.exception(), _INTERRUPT_ERRORS)):
                break
        stop_task.result()
        if cancelled is not None:
            raise cancelled

    async def _stop_on_loop_shutdown(self, released: asyncio.Future[None]) -> None:
        """Stop the member if the event loop shuts down first, which cancels all tasks.

        A second Ctrl-C causes this, and may have interrupted the member in the middle of a change.
        So it counts as a failure: nothing more is committed, and the next start replays the log.
        """
        try:
            await released
        except asyncio.CancelledError:
            if self._fork_guard is not None and not self._fork_guard.is_inherited:
                self.server.events.on_fatal_error(RuntimeError("the event loop is shutting down"))
                await self.stop()
            raise

    async def _stop(self) -> None:
        self._health.set_serving(False)
        self._check_data_dir()
        self._data_dir_monitor = None
        lg.info("closing etcd server", name=self.config.name, data_dir=self.config.data_dir)
        self._bound = {}
        # The stack runs its functions from last to first, even if one of them raises an error. So
        # clients' calls finish first, then the server stops, and finally the connections to other
        # members are closed.
        async with AsyncExitStack() as stack:
            stack.push_async_callback(self._release_fork_guard)
            if self._tracing is not None:
                stack.push_async_callback(asyncio.to_thread, self._tracing.close)
            if self._tls is not None:
                stack.callback(self._tls.close)
            stack.callback(self._client_listeners.close)
            if self._http is not None:
                stack.push_async_callback(self._http.close)
            stack.callback(self._peer_listeners.close)
            stack.push_async_callback(self._peer_listeners.drain)
            if self._server is not None:
                stack.push_async_callback(self._server.stop, self._prepare_final_backup())
            stack.push_async_callback(self._client_listeners.drain)
        lg.info("closed etcd server", name=self.config.name, data_dir=self.config.data_dir)

    def _prepare_final_backup(self) -> Callable[[], Awaitable[None]] | None:
        """Return what uploads the last changes, if this is a planned stop of a serving member."""
        server = self.server
        if not self.config.backup_to or self._released is None or self.failure is not None:
            return None
        deadline = server.loop.time() + FINAL_BACKUP_SECONDS
        is_data_trusted = server.health.may_send_data

        async def store_final_backup() -> None:
            # Otherwise, watches would wait for the upload before they switch to another member.
            self._client_listeners.close()
            revision = int(server.state.store.rev)
            if is_data_trusted and self.failure is None:
                unsaved = await server.sidecar.store_final_backup(revision, deadline)
            else:
                unsaved = f"its latest revisions, up to {revision}: its data may be damaged"
            if unsaved:
                lg.error("stopping without a complete backup", unsaved=unsaved)
                self.on_unsaved_changes(
                    f"the member stopped without backing up {unsaved}. Unless the cluster is still"
                    f" serving, keep {self.config.data_dir} and start all members again"
                )

        return store_final_backup

    async def _release_fork_guard(self) -> None:
        guard, self._fork_guard = self._fork_guard, None
        if self._released is not None and not self._released.done():
            self._released.set_result(None)
        if guard is not None:
            await guard.release()

    async def step_down(self) -> None:
        """After `wait_fatal` has returned, disconnect all clients and hand over leadership."""
        self._client_listeners.close()
        await self.server.transfer_leadership_after_failure()

    async def wait_fatal(self) -> BaseException:
        """Wait until the member fails while running, and return the error."""
        return await shield(self.server.failure)


def add_failure_note(error: BaseException, failure: BaseException | None) -> None:
    """Add a member's failure to the traceback of another error, which it has probably caused."""
    if failure is not None and failure is not error:
        error.add_note(f"The embedded member has failed: {type(failure).__name__}: {failure}")


async def _defragment_at_startup(server: Server, threshold: int) -> None:
    """Defragment the database before clients can connect, if that frees at least ``threshold``
    bytes."""
    size, used = server.state.backend.size(), server.state.backend.size_in_use()
    if size - used >= threshold:
        await defragment(server.state.backend, server.state.quota)
        return
    lg.info(
        "Skipping defragmentation",
        current_db_size_bytes=size,
        current_db_size=format_byte_size(size),
        current_db_size_in_use_bytes=used,
        current_db_size_in_use=format_byte_size(used),
        bootstrap_defrag_threshold_bytes=threshold,
        bootstrap_defrag_threshold=format_byte_size(threshold),
    )
