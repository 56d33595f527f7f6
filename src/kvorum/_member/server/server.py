"""Starts, runs and stops one member. Its components are created in `wiring`."""

from __future__ import annotations

import asyncio
import os
import time
from collections.abc import Awaitable, Callable
from contextlib import ExitStack, suppress
from functools import partial
from random import Random
from typing import Final

from kvorum._common import errors
from kvorum._common.current_process import is_process_dedicated, release_memory_to_os
from kvorum._common.metrics.definitions import MemberMetricGroups
from kvorum._common.request_error_log import make_counting_error_reporter
from kvorum._common.scheduler import FairScheduler, Job
from kvorum._common.types import MemberID
from kvorum._member.backend import BackendError, CorruptRecordError, large_record_cache
from kvorum._member.config import ServerConfig
from kvorum._member.config.disk_and_cert_status import DiskAndCertStatus
from kvorum._member.ipc.exit_report import EXIT_REPORT_PATH
from kvorum._member.peer.http_client import HttpClient
from kvorum._member.peer.transport_interface import TransportFactory
from kvorum._member.server.authn.authenticator import AUTH_TICK_SECONDS
from kvorum._member.server.authn.token_provider import KEY_RELOAD_INTERVAL_SECONDS
from kvorum._member.server.bootstrap_result import BootState
from kvorum._member.server.cluster.peer_request_guard import require_peer_host_and_cluster_id
from kvorum._member.server.cluster.peer_routes import PeerHttpHandlers
from kvorum._member.server.components import ServerComponents
from kvorum._member.server.errors import StartError
from kvorum._member.server.event_dispatcher import EventDispatcher
from kvorum._member.server.leadership.election_tick_advance import advance_initial_election_ticks
from kvorum._member.server.maintenance.index_space import INDEX_SPACE_INTERVAL_SECONDS
from kvorum._member.server.maintenance.lease_expiry import EXPIRY_INTERVAL_SECONDS
from kvorum._member.server.observability.apply_metrics import bind_memory_budget_metrics
from kvorum._member.server.repair.health import DataHealth, HealthEvent
from kvorum._member.server.repair.service import COMPARE_INTERVAL_SECONDS
from kvorum._member.server.sidecar.author_saver import AuthorSaver
from kvorum._member.server.sidecar.request_forwarder import SidecarForwarder
from kvorum._member.server.sidecar.supervisor import REPORT_INTERVAL_SECONDS
from kvorum._member.server.snapshots.snapshotter import (
    PURGE_DELAY_SECONDS,
    PURGE_INTERVAL_SECONDS,
    URGENT_PURGE_INTERVAL_SECONDS,
)
from kvorum._member.server.task_manager import TaskManager
from kvorum._member.server.versions.cluster_version import VERSION_CHECK_INTERVAL_SECONDS
from kvorum._member.server.wiring.consensus import (
    make_consensus_components,
    make_leadership,
    make_peer_components,
)
from kvorum._member.server.wiring.dependencies import ServerDependencies
from kvorum._member.server.wiring.observers import make_sidecar, subscribe_to_applied_batches
from kvorum._member.server.wiring.repair import make_corruption_checker, make_repair_service
from kvorum._member.server.wiring.services import (
    make_auth_components,
    make_forwarded_services,
    make_maintenance_components,
    make_version_manager,
)
from kvorum._member.server.wiring.storage import (
    close_files_on_error,
    make_file_cleanup_stack,
    make_member_state,
    open_wal_writer,
)
from kvorum._member.wal.errors import WALError, WALWriteError
from kvorum._wire.http2.server.http_messages import HttpHandler
from kvorum._wire.http2.server.memory_budget import MemoryBudget

SWEEP_INTERVAL_SECONDS: Final = 0.5
"""Seconds between two checks for requests that have timed out."""
LONG_ENTRY_SECONDS: Final = 60.0
"""How much longer writes may wait while a large request is being applied in steps."""
WAL_DRAIN_TIMEOUT_SECONDS: Final = 5.0
"""Seconds that a stopping member waits for the log's disk to finish its last writes."""


class Server:
    """A member without its listeners for clients and peers, which `_hosting.assembly` adds. It
    must be created inside a running event loop.

    `start` makes the member take part in the cluster. ``ready`` is set once the cluster knows this
    member's name and client URLs, and its data was compared with that of the other members.
    ``failure`` receives the reason if the member cannot continue.
    """

    def __init__(
        self,
        config: ServerConfig,
        telemetry: MemberMetricGroups,
        boot_state: BootState,
        *,
        make_transport: TransportFactory,
        http: HttpClient,
        rng: Random | None = None,
        unix_time: Callable[[], float] = time.time,
        authors: AuthorSaver | None = None,
    ) -> None:
        """Create all components. From then on, the server owns the files of ``boot_state``.

        Args:
            make_transport: creates the connection to the other members.
            http: sends HTTP requests to other members.
            rng: the source of random election timeouts.
            unix_time: returns the seconds since 1970.
            authors: saves who wrote each revision. Without it, a restart forgets that.

        Raises:
            StartError, WALError, BackendError: the data directory cannot be used.
        """
        self.config = config
        self.telemetry = telemetry
        self.loop = loop = asyncio.get_running_loop()
        self.id: MemberID = boot_state.cluster.local
        self.ready = asyncio.Event()
        self._published = asyncio.Event()
        self.failure: asyncio.Future[BaseException] = loop.create_future()
        self.tasks = TaskManager(loop)
        self.scheduler = FairScheduler(loop)
        """Runs the work for clients that takes many steps."""
        # Watches must catch up faster than keys are written, however many other jobs there are.
        self._watch_scheduler = FairScheduler(loop)
        cache = boot_state.backend.record_cache.large
        self.budget = MemoryBudget(config.memory_budget, resize_cache=cache.resize)
        """The memory that all listeners share."""
        bind_memory_budget_metrics(telemetry.memory, self.budget)
        self.health = DataHealth(boot_state.manifest)
        self.events = EventDispatcher(
            self.tasks,
            self.failure,
            self.health,
            telemetry.disk,
            clock=loop.time,
            report_error=make_counting_error_reporter(telemetry.server.serving_failures),
        )
        self._boot_state = boot_state
        self._stopping = False
        deps = ServerDependencies(
            config=config,
            telemetry=telemetry,
            loop=loop,
            scheduler=self.scheduler,
            boot_state=boot_state,
            events=self.events,
            on_published=self._published.set,
            make_transport=make_transport,
            http=http,
            # Members with the same sequence of timeouts would keep campaigning at the same time.
            rng=rng or Random(os.urandom(16)),
            unix_time=unix_time,
            authors=authors,
        )
        self._create_components(deps)

    def _create_components(self, deps: ServerDependencies) -> None:
        events, writer = deps.events, open_wal_writer(deps)
        with close_files_on_error(deps.boot_state, writer):
            self.state = state = make_member_state(deps, self._schedule_watch_sync)
            self.consensus = consensus = make_consensus_components(deps, state, writer)
            self.peers = make_peer_components(deps, state, consensus)
            self.leadership, self.leader_transfer = make_leadership(deps, state, consensus)
            self.maintenance = make_maintenance_components(
                deps, state, consensus, self.peers, self.leadership
            )
            self.members, self.leases = make_forwarded_services(
                deps, state, consensus, self.leadership
            )
            self.versions = make_version_manager(deps, state, consensus, self.maintenance)
            self.authn = make_auth_components(deps, state, consensus)
            self.corruption = make_corruption_checker(deps, state, consensus)
            self.repair = make_repair_service(
                deps, state, consensus, self.peers.host, self.corruption
            )
            components = ServerComponents(
                state=state,
                consensus=consensus,
                peers=self.peers,
                leadership=self.leadership,
                leader_transfer=self.leader_transfer,
                maintenance=self.maintenance,
                members=self.members,
                leases=self.leases,
                versions=self.versions,
                authn=self.authn,
                repair=self.repair,
            )
            self.sidecar, self.autopilot = make_sidecar(deps, components)
            self.reporter = self.sidecar.reporter
            self.insight = SidecarForwarder(self.sidecar, state)
            self.disk = DiskAndCertStatus(deps.config)
            subscribe_to_applied_batches(deps, components, self.reporter)
            events.attach_components(components, self.sidecar, self.autopilot)

    async def check_log_with_peers(self) -> None:
        """Ask the other members whether this one may take part under its ID. Call this before
        `start`. Raises LogLossError or BadDataDirectoryError, and then the server is stopped."""
        try:
            await self.repair.check_with_peers()
        except StartError as error:
            self.health.record_failure(error)
            await self.stop()
            raise

    def start(self) -> None:
        """Apply the log entries that the backend lacks, join consensus, and start the periodic
        work. Once there is a leader, `EventDispatcher` lets `AttributePublisher` publish this
        member, and `RepairService` then sets ``ready``."""
        config, cluster, raft = self.config, self.state.cluster, self.consensus.raft
        # A member that joins has no member list yet. It gets the other members from
        # `bootstrap.join`.
        self.peers.list.add_peers((*self._boot_state.remotes, *cluster.remote_members()))
        self.maintenance.settings.start()
        raft.start()
        # The member had applied its own removal, but was restarted before it stopped.
        if self.id in cluster.removed:
            self.events.schedule_stop_after_removal()
        # A sole voter campaigns immediately, so there is no timeout to shorten.
        if not raft.is_sole_voter and config.initial_election_tick_advance:
            self.tasks.spawn(advance_initial_election_ticks(raft, cluster, config.election_ticks))
        # The previous run may have stopped in the middle of a compaction.
        self.maintenance.compactions.reload_state()
        # If the start had to read all records, part of the index is only in memory.
        self.maintenance.index_flush.flush_if_due()
        self._start_periodic_tasks()
        # The initial check runs earlier, in `assembly`, because a corrupt member must not serve.
        self.corruption.start(self.tasks.spawn)
        self.repair.start(self._published, self.ready.set)

    def _start_periodic_tasks(self) -> None:
        """Start all periodic work."""
        every = self.tasks.call_every
        every(self.config.tick_seconds, self._tick)
        every(SWEEP_INTERVAL_SECONDS, self._expire_requests)
        self.state.backend.record_cache.large.resize(self.budget.cache_limit)
        every(large_record_cache.EXPIRY_INTERVAL_SECONDS, self._free_unused_memory)
        every(SWEEP_INTERVAL_SECONDS, self.peers.exit_reports.withdraw_stale_reports)
        every(EXPIRY_INTERVAL_SECONDS, self.maintenance.lease_expiry.expire_leases)
        every(INDEX_SPACE_INTERVAL_SECONDS, self.maintenance.index_space.check)
        every(COMPARE_INTERVAL_SECONDS, self._evict_log_entries)
        every(PURGE_INTERVAL_SECONDS, self.purge_old_files)
        every(URGENT_PURGE_INTERVAL_SECONDS, self._purge_if_urgent)
        every(AUTH_TICK_SECONDS, self.authn.authenticator.tick)
        every(KEY_RELOAD_INTERVAL_SECONDS, self.state.token_config.reload_keys_if_changed)
        every(REPORT_INTERVAL_SECONDS, self.sidecar.tick)
        every(VERSION_CHECK_INTERVAL_SECONDS, self.versions.check_versions)
        # Twice per election timeout, which is in milliseconds.
        every(self.config.election_timeout / 2000, self.leader_transfer.transfer_if_stalled)
        if self.config.downgrade_check_time:
            every(self.config.downgrade_check_time, self.versions.check_downgrade)
        if self.autopilot is not None:
            self.autopilot.start()
        self._send_progress_notifications()

    async def transfer_leadership_after_failure(self) -> None:
        """After a failure, let another member take over without waiting for an election timeout."""
        assert self.failure.done()
        self.tasks.cancel_timers()
        if self.state.lessor.primary:
            self.state.lessor.demote()  # the next leader would not know about renewals
        await self.leader_transfer.transfer_after_fatal_error()

    async def stop(self, after_leaving: Callable[[], Awaitable[None]] | None = None) -> None:
        """Fail all waiting requests, write everything to disk, and close the files.

        ``after_leaving`` runs once the member applies no more entries, while its sidecar can still
        read the database.

        Raises:
            WALError, BackendError: not everything could be written. The files are closed anyway,
                unless the log's disk hangs: then they stay open and locked until the process exits.
        """
        if self._stopping:
            return
        self._stopping = True
        try:
            await self._leave_consensus()
            if after_leaving is not None:
                await after_leaving()
            await self._stop_components()
        except BaseException:
            self._stopping = False  # the files are still open, so the next call must try again
            raise
        await self._close_files()

    async def _leave_consensus(self) -> None:
        consensus = self.consensus
        # Reject clients first, so that they switch to another member while this one stops.
        consensus.proposer.close(errors.Stopped)
        consensus.reads.close(errors.Stopped)
        # Ticks and messages continue here: without them, no other member could take over as leader.
        if not self.failure.done():
            await self.leader_transfer.run()
        # Nothing below may start new work, and everything that reads or writes must finish before
        # the files are closed.
        self.tasks.cancel_timers()
        consensus.raft.stop()
        try:
            if not self.failure.done():
                consensus.raft.applying.finish_open_entry()
        except Exception as error:
            self.events.on_fatal_error(error)
        self.health.handle(HealthEvent.MEMBER_STOPPED)
        await consensus.raft.transport.close()
        await self.peers.installer.stop()

    async def _stop_components(self) -> None:
        await self.reporter.save_remaining_authors()
        await self.sidecar.stop()
        self.authn.logins.hasher.close()
        await self.tasks.stop()
        self.state.chunked_reads.stop()

    async def _close_files(self) -> None:
        consensus = self.consensus
        files = make_file_cleanup_stack(self._boot_state, consensus.writer)
        if self.failure.done():
            # After a failure, nothing more is committed, because a change may be half done in
            # memory. The log contains every acknowledged write.
            with suppress(WALError, BackendError):  # their errors were reported
                files.close()
        else:
            with files:
                consensus.raft.flush_hard_state()
                await self._drain_wal_writes(files)
                consensus.writer.close()
                await self.state.backend.commit()

    async def _drain_wal_writes(self, files: ExitStack) -> None:
        """Wait until the log's disk has finished. If it hangs, its thread cannot be stopped. In
        that case ``files`` stay open, as after a crash, and no acknowledged write is lost.

        Raises:
            WALWriteError: the disk did not respond within `WAL_DRAIN_TIMEOUT_SECONDS`.
        """
        drained = asyncio.Event()
        # The writer works in order, so this empty job finishes after all earlier writes.
        self.consensus.writer.submit(lambda: None, lambda _: drained.set())
        try:
            await asyncio.wait_for(drained.wait(), WAL_DRAIN_TIMEOUT_SECONDS)
        except TimeoutError:
            files.pop_all()
            wal = self._boot_state.wal
            wal.write_error = WALWriteError(wal.directory, "the disk is not responding")
            raise wal.write_error from None

    def get_peer_routes(self) -> dict[str, HttpHandler]:
        """Return the handlers for the non-Raft HTTP requests from other members, by path."""
        handlers = PeerHttpHandlers(
            cluster=self.state.cluster,
            store=self.state.store,
            members=self.members,
            leases=self.leases,
            reads=self.consensus.reads,
            storage_version=self.versions.storage_version,
            check_root=self.authn.authenticator.check_root,
        )
        kvorum_routes = {
            **handlers.get_batch_handlers_by_path(),
            **self.repair.get_peer_routes(),
            **self.insight.get_peer_routes(),
            **(self.autopilot.get_peer_routes() if self.autopilot else {}),
            EXIT_REPORT_PATH: self.peers.exit_reports.handle_request,
        }
        restrict = partial(require_peer_host_and_cluster_id, self.config, self.state.cluster)
        return handlers.get_handlers_by_path() | {
            path: restrict(handler) for path, handler in kvorum_routes.items()
        }

    # Periodic work

    def _tick(self) -> None:
        """Advance Raft's clock by one tick, which is `--heartbeat-interval` long."""
        consensus = self.consensus
        # Before Raft's tick, which may handle messages that were sent before a pause.
        self.leadership.on_tick()
        consensus.raft.tick()
        self.maintenance.slow_requests.poll()
        consensus.reads.retry_or_time_out(self.loop.time(), self.config.request_timeout)

    def _expire_requests(self) -> None:
        """Fail the requests that have timed out, and publish this member's name again if that
        request was lost."""
        oldest = self.loop.time() - self.config.request_timeout
        if self.consensus.applier.has_open_entry and not self.consensus.raft.applying.blocked_by:
            oldest -= LONG_ENTRY_SECONDS
        self.consensus.proposer.expire(oldest, self.peers.timeout_classifier.classify)
        if self.consensus.raft.leader:
            self.maintenance.publisher.publish_if_needed()

    def _evict_log_entries(self) -> None:
        agreed = self.repair.divergence.comparator.get_agreed_index()
        self.maintenance.snapshots.evict_entries(agreed)

    def _free_unused_memory(self) -> None:
        """Expire cached records, and return their memory, and that of old log entries, to the
        system."""
        self.state.backend.record_cache.expire()
        if is_process_dedicated():
            self.loop.run_in_executor(None, release_memory_to_os)

    def _purge_if_urgent(self) -> None:
        if self.maintenance.snapshots.is_purge_urgent:
            self.purge_old_files()

    def purge_old_files(self) -> None:
        """Delete old ``.snap`` and ``.wal`` files, keeping as many as ``--max-snapshots`` and
        ``--max-wals`` allow."""
        self.maintenance.snapshots.purge_old_files(
            self.config.max_snapshots,
            self.config.max_wals,
            lambda: self.tasks.call_later(PURGE_DELAY_SECONDS, self.purge_old_files),
        )

    # Watches

    def _schedule_watch_sync(self) -> None:
        """Schedule the steps for watches that need to read history."""
        watches = self.maintenance.watches
        self._watch_scheduler.add(watches, Job(watches.sync_step, self._on_watch_sync_error))

    def _on_watch_sync_error(self, error: Exception) -> None:
        if isinstance(error, CorruptRecordError):
            resume = partial(self._resume_watches, error)
            self.state.record_repairer.call_when_repaired(error, resume)
        else:
            self.events.report_error("catching up watches", error)

    def _resume_watches(self, corruption: CorruptRecordError, is_repaired: bool) -> None:
        if not is_repaired:
            self.state.hub.give_up_on(corruption.revisions)
        self._schedule_watch_sync()

    def _send_progress_notifications(self) -> None:
        """Send the progress notifications that are due, and schedule the next ones."""
        delay = self.maintenance.watches.tick(self.loop.time())
        self.tasks.call_later(delay, self._send_progress_notifications)
