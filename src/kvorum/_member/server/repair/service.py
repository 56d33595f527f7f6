"""Connects the components that detect and repair corruption while a member runs."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Final

from kvorum._common.log import get_logger
from kvorum._common.thread_pool import run_in_thread_to_completion
from kvorum._common.types import MemberID
from kvorum._member.backend import Backend, BackendError, CorruptDatabaseError, CorruptRecordError
from kvorum._member.config import ServerConfig
from kvorum._member.membership import RaftCluster
from kvorum._member.server.consensus.applied_feed import AppliedBatch
from kvorum._member.server.consensus.raftnode import RaftNode
from kvorum._member.server.repair.compare.checkpoints import CheckpointTracker
from kvorum._member.server.repair.compare.divergence import DivergenceMonitor
from kvorum._member.server.repair.compare.peer_comparison import CHECKPOINTS_PATH
from kvorum._member.server.repair.compare.scrubber import Scrubber
from kvorum._member.server.repair.former_members import FormerMemberDetector
from kvorum._member.server.repair.health import DataHealth, HealthEvent
from kvorum._member.server.repair.log_loss import ACKNOWLEDGEMENTS_PATH, LogLossDetector
from kvorum._member.server.repair.record_repair import RECORDS_PATH, RecordRepairer
from kvorum._member.server.repair.serve_db import DATABASE_PATH, DatabaseSender
from kvorum._member.server.task_manager import TaskManager
from kvorum._wire.http2.server.http_messages import (
    HttpHandler,
    HttpRequest,
    HttpResult,
    text_response,
)

COMPARE_INTERVAL_SECONDS: Final = 2.0

lg = get_logger()


@dataclass(eq=False, repr=False, kw_only=True)
class RepairService:
    """Runs the checks and repairs of a running member. Subscribes to applied batches to track
    membership changes. ``on_fatal_error`` stops the member."""

    config: ServerConfig
    health: DataHealth
    backend: Backend
    cluster: RaftCluster
    raft: RaftNode
    checkpoints: CheckpointTracker
    log_loss: LogLossDetector
    former_members: FormerMemberDetector
    divergence: DivergenceMonitor
    scrubber: Scrubber
    record_repairer: RecordRepairer
    database_sender: DatabaseSender
    tasks: TaskManager
    on_fatal_error: Callable[[BaseException], None]

    def __post_init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._critical_tasks = self.tasks.create_group(on_failure=self._stop_member)
        self._blocked_since: float | None = None

    def get_peer_routes(self) -> dict[str, HttpHandler]:
        """Return the handlers for the requests of other members, by path."""

        def send_database(request: HttpRequest) -> HttpResult:
            self.scrubber.requested.set()  # only the receiver would notice corruption
            return self.database_sender.handle_request(request)

        return {
            RECORDS_PATH: self._require_trusted_data(self.record_repairer.handle_request),
            DATABASE_PATH: self._require_trusted_data(send_database),
            CHECKPOINTS_PATH: self.divergence.comparator.handle_request,
            ACKNOWLEDGEMENTS_PATH: self.log_loss.handle_request,
        }

    def _require_trusted_data(self, handler: HttpHandler) -> HttpHandler:
        """Wrap a handler, so that data that may be wrong does not spread to other members."""

        def handle_if_trusted(request: HttpRequest) -> HttpResult:
            if not self.health.may_send_data:
                return text_response(503, "this member's own data is in doubt")
            return handler(request)

        return handle_if_trusted

    # Starting

    async def check_with_peers(self) -> None:
        """Ask the other members whether this one may take part. Raises LogLossError,
        BadDataDirectoryError."""
        await self.former_members.check_before_start()
        await self.log_loss.check_before_start()
        if self.config.self_check_interval:
            self.divergence.resume_dispute()

    def on_peer_connected(self, id: MemberID, urls: Sequence[str]) -> None:
        """Handle a request from a member with this cluster's ID, and the URLs that it announces."""
        if id not in self.cluster.members:
            if self.former_members.begin_check(id):
                self._critical_tasks.spawn(self.former_members.check_sender(id, urls[0]))
        elif self.log_loss.record_peer_urls(id, urls):
            self._critical_tasks.spawn(self.log_loss.check_with_peers(urls))

    def start(self, published: asyncio.Event, on_ready: Callable[[], None]) -> None:
        """Start the background work. Once the member has caught up (``published``), and has been
        compared with the others, call ``on_ready``."""
        self._critical_tasks.spawn(self.record_repairer.run())
        self._critical_tasks.spawn(self.log_loss.poll_until_caught_up())
        self._critical_tasks.spawn(self._run_comparisons(published, on_ready))
        self.tasks.call_every(self.config.tick_seconds, self._check_blocked_apply)
        self.reload_state()

    def _stop_member(self, error: BaseException) -> None:
        if self.health.is_running:
            self.on_fatal_error(error)

    async def _run_comparisons(
        self, published: asyncio.Event, on_ready: Callable[[], None]
    ) -> None:
        await self._wait_until_caught_up(published)
        self.log_loss.on_caught_up()
        if not self.config.self_check_interval:
            on_ready()
            return
        await self._compare_with_peers()
        if not self.health.is_running:
            return
        on_ready()
        self._critical_tasks.spawn(self.scrubber.run())
        while True:
            await asyncio.sleep(COMPARE_INTERVAL_SECONDS)
            await self._compare_with_peers()

    async def _wait_until_caught_up(self, published: asyncio.Event) -> None:
        """Wait until the member has caught up. If it makes no progress although there is a leader,
        compare it now, because that leader may lack entries that were committed here."""
        while not published.is_set():
            applied = self.checkpoints.latest.applied_index
            with suppress(TimeoutError):
                async with asyncio.timeout(COMPARE_INTERVAL_SECONDS):
                    await published.wait()
                    return
            is_stuck = self.raft.leader and applied == self.checkpoints.latest.applied_index
            if is_stuck and self.config.self_check_interval:
                await self._compare_with_peers()

    async def _compare_with_peers(self) -> None:
        # The checkpoints describe the file only as long as nobody else changes it.
        self.backend.database.check_last_txn_id()
        await self.divergence.compare_checkpoints()

    # Membership changes

    def on_applied(self, batch: AppliedBatch) -> None:
        if batch.member_changes:
            self.reload_state()

    def reload_state(self) -> None:
        self.divergence.update_health()
        if self.cluster.members and self._get_peer_urls() != self.health.manifest.data.peer_urls:
            self.tasks.spawn(self._record_peers())

    def _get_peer_urls(self) -> list[str]:
        return [url for other in self.cluster.remote_members() for url in other.peer_urls]

    async def _record_peers(self) -> None:
        """Record the other members, so that a start without a database can find them."""
        manifest = self.health.manifest
        try:
            # The list can change again while it is written.
            while (urls := self._get_peer_urls()) != manifest.data.peer_urls:
                await run_in_thread_to_completion(manifest.update, peer_urls=urls)
        except OSError as error:
            lg.warn("cannot record the member list in the manifest", error=error)

    # Corrupt records

    def report_corruption(self, error: BackendError) -> None:
        """Handle corruption that a read has found, in any thread."""
        with suppress(RuntimeError):  # the event loop is closed
            self._loop.call_soon_threadsafe(self._handle_corruption, error)

    def _handle_corruption(self, error: BackendError) -> None:
        if not self.health.is_running:
            return
        if isinstance(error, CorruptRecordError):
            # A scrub also reports known corruption, which must not trigger another scrub.
            if self.record_repairer.queue_repair(error.revisions):
                self.scrubber.requested.set()  # there is probably more
        elif isinstance(error, CorruptDatabaseError):
            self.on_fatal_error(error)

    def on_apply_blocked(self, error: CorruptRecordError) -> None:
        """Continue applying entries once the records that the next one needs are repaired."""
        if self._blocked_since is None:
            self._blocked_since = self._loop.time()

        def resume_applying(is_repaired: bool) -> None:
            if is_repaired:
                self._blocked_since = None
            self.raft.applying.resume()

        self.record_repairer.call_when_repaired(error, resume_applying, blocks_apply=True)

    def _check_blocked_apply(self) -> None:
        if self.raft.applying.blocked_by is None:
            self._blocked_since = None
        since = self._blocked_since
        blocked_for = 0.0 if since is None else self._loop.time() - since
        # Most repairs take a millisecond, which is no reason to give up the leadership.
        self.raft.is_apply_stalled = blocked_for > self.config.tick_seconds
        is_blocked = blocked_for > self.config.election_timeout / 1000
        self.health.handle(HealthEvent.APPLY_BLOCKED if is_blocked else HealthEvent.APPLY_RESUMED)
