"""What every member does for the autopilot: it reports on itself, and defragments its database
when it is its turn.

A member asks the leader before it defragments, so a forged or late request does nothing. It reports
that it is busy from before it asks. A leader acts only if all members report its term and none is
busy, so actions do not overlap even across elections.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from math import inf
from typing import Final

from google.protobuf.message import DecodeError

from kvorum._common.backoff import Backoff
from kvorum._common.errors import EtcdError
from kvorum._common.log import get_logger
from kvorum._common.metrics.definitions import AutopilotMetrics
from kvorum._common.reserved_names import AUTOPILOT_PAUSED_ROLE
from kvorum._member.alarm import get_alarm_name
from kvorum._member.backend import BackendError
from kvorum._member.config import ServerConfig
from kvorum._member.config.disk_and_cert_status import DiskAndCertStatus
from kvorum._member.ipc.autopilot_action import DEFRAGMENT
from kvorum._member.ipc.sidecar_messages import ServerStatus
from kvorum._member.membership import ClusterMember
from kvorum._member.server.autopilot.measurements import RevisionAgeTracker, SyncLatencyWindow
from kvorum._member.server.autopilot.repack_estimator import RepackEstimator
from kvorum._member.server.components import ServerComponents
from kvorum._member.server.maintenance.defragment import defragment
from kvorum._member.server.repair.peer_client import STATUS_NOT_KVORUM, PeerClient
from kvorum._member.server.task_manager import TaskManager
from kvorum._wire.http2.server.http_messages import (
    HttpHandler,
    HttpRequest,
    HttpResponse,
    text_response,
)
from kvorum._wire.pb import insightpb as pb

REPORT_PATH: Final = "/kvorum/autopilot/report"
DEFRAGMENT_PATH: Final = "/kvorum/autopilot/defragment"
REPORT_TIMEOUT_SECONDS: Final = 2.0
BACKUP_TIMEOUT_SECONDS: Final = 0.5
"""How long a report waits for the sidecar to say what the backups need."""
AGE_SAMPLE_INTERVAL_SECONDS: Final = 0.2
"""A multiple of the default tick, so that it needs no wake-ups of its own."""
COOLDOWN_SECONDS: Final = 300.0
"""The minimum time between two leadership transfers."""
MIN_RETRY_SECONDS: Final = 10.0
MAX_RETRY_SECONDS: Final = 300.0
"""The wait after a failed defragmentation doubles each time. It starts short, because writes may be
refused until the next attempt."""

lg = get_logger()


@dataclass(eq=False, repr=False, kw_only=True)
class AutopilotAgent:
    """Reports this member's state. ``fetch_archived_revision`` asks the sidecar for
    ``BackupReport.archived``. ``clock`` is monotonic, in seconds."""

    components: ServerComponents
    config: ServerConfig
    peers: PeerClient
    tasks: TaskManager
    metrics: AutopilotMetrics
    record_event: Callable[[str, bool], None]
    """Receives a text, and whether it is a warning."""
    get_status: Callable[[], ServerStatus]
    fetch_archived_revision: Callable[[], Awaitable[int | None]]
    clock: Callable[[], float]

    def __post_init__(self) -> None:
        self.turn: dict[int, int] = {}
        """On the leader: the member that may start to defragment now, by the term in which this was
        decided. There is at most one."""
        self.transferred_at = -inf
        """When the autopilot last tried to move leadership away from this member."""
        self.history: pb.HistoryEstimate | None = None
        """On the leader: the sidecar's latest estimate, so that `doctor` gets the same facts."""
        self._disk = DiskAndCertStatus(self.config)
        self._ages = RevisionAgeTracker(self.config.autopilot_min_history)
        self._syncs = SyncLatencyWindow()
        self._repack = RepackEstimator(self.components, self.tasks)
        self._is_confirming = self._is_defragmenting = False
        self._retry_at = -inf
        self._backoff = Backoff(MIN_RETRY_SECONDS, MAX_RETRY_SECONDS)
        self._defragmented_sizes = (0, 0)

    def start(self) -> None:
        """Start the periodic measurements."""
        store, every = self.components.state.store, self.tasks.call_every
        every(AGE_SAMPLE_INTERVAL_SECONDS, lambda: self._ages.record(self.clock(), store.rev))
        every(1.0, lambda: self._syncs.end_slice(self.clock()))

    def record_wal_sync(self, seconds: float) -> None:
        # A defragmentation slows down even a healthy disk.
        if not self._is_defragmenting:
            self._syncs.record(seconds)

    def get_peer_routes(self) -> dict[str, HttpHandler]:
        """Return the handlers for requests from other members, by path."""
        return {REPORT_PATH: self._serve_report, DEFRAGMENT_PATH: self._serve_defragment}

    # Reports

    @property
    def is_paused(self) -> bool:
        return AUTOPILOT_PAUSED_ROLE in self.components.state.auth.role_names

    @property
    def is_busy(self) -> bool:
        """Whether this member is compacting or defragmenting, no matter who asked for it."""
        return (
            self._is_confirming
            or self._is_defragmenting
            or self.components.state.backend.is_defragmenting
            or self.components.maintenance.compactions.is_running
        )

    @property
    def _is_half_full(self) -> bool:
        state = self.components.state
        return 2 * state.backend.size() >= state.quota.limit > 0

    def build_autopilot_report(self) -> pb.AutopilotReport:
        """Return the facts that only the autopilot's rules need."""
        now, raft = self.clock(), self.components.consensus.raft
        report = pb.AutopilotReport(
            paused=self.is_paused,
            # Until its gain is known, a compaction may seem useless, and another would follow.
            busy=self.is_busy or (self._is_half_full and self._repack.gain is None),
            repack_gain=self._repack.gain or 0,
            min_history=self.config.autopilot_min_history,
            aged_revision=self._ages.aged_revision,
            transferred=now - self.transferred_at < COOLDOWN_SECONDS,
            defragmented=self._get_sizes() == self._defragmented_sizes,
            defragment_failed=now < self._retry_at,
            turn=self.turn.get(raft.term, 0),
            history=self.history if raft.is_leader else None,
        )
        if latencies := self._syncs.get_range(now):
            # A disk that hangs finishes no syncs, so it would still look fast.
            stall = (raft.wal_wait_ticks - 1) * self.config.tick_seconds
            report.sync_low, report.sync_high = latencies[0], max(latencies[1], stall)
        return report

    def _get_sizes(self) -> tuple[int, int]:
        backend = self.components.state.backend
        return backend.size(), backend.size_in_use()

    async def _build_member_report(self) -> pb.MemberReport:
        backup = await self._build_backup_report() if self.config.backup_to else None
        # These only matter for a defragmentation, and reading them takes a thread.
        if self._is_half_full:
            await self._disk.refresh()
            await self._repack.refresh()
        status = self.get_status()
        return pb.MemberReport(
            state=pb.MemberReport.LEADER if status.is_leader else pb.MemberReport.FOLLOWER,
            term=status.term,
            leader=status.leader,
            applied=status.applied,
            compacted=max(0, status.compacted),
            db_size=status.size,
            db_size_in_use=status.used,
            quota=max(0, status.quota),
            disk_free=self._disk.data_space.free if self._disk.data_space else None,
            cluster_alarms=[
                pb.Alarm(member=member, name=get_alarm_name(alarm))
                for member, alarm in status.alarms
            ],
            integrity=pb.Integrity.FromString(status.integrity),
            autopilot=pb.AutopilotReport.FromString(status.autopilot),
            backup=backup,
        )

    async def _build_backup_report(self) -> pb.BackupReport:
        try:
            async with asyncio.timeout(BACKUP_TIMEOUT_SECONDS):
                return pb.BackupReport(archived=await self.fetch_archived_revision())
        except (TimeoutError, EtcdError):
            return pb.BackupReport(archived=0)  # the backups may need everything

    async def _serve_report(self, request: HttpRequest) -> HttpResponse:
        body = (await self._build_member_report()).SerializeToString()
        return HttpResponse(200, body, [("Content-Type", "application/protobuf")])

    async def fetch_report(self, member: ClusterMember) -> pb.MemberReport:
        """Return any member's report. If the member does not respond, ``silence`` is set."""
        if member.id == self.components.state.cluster.local:
            report = await self._build_member_report()
        else:
            report = await self._fetch_peer_report(member)
        report.id, report.learner = member.id, member.is_learner
        report.name = member.name or f"{member.id:x}"
        return report

    async def _fetch_peer_report(self, member: ClusterMember) -> pb.MemberReport:
        response = await self.peers.request(
            member.peer_urls, REPORT_PATH, timeout=REPORT_TIMEOUT_SECONDS
        )
        if response is None or response.status not in (200, STATUS_NOT_KVORUM):
            return pb.MemberReport(silence="no response")
        try:
            return pb.MemberReport.FromString(response.body if response.status == 200 else b"")
        except DecodeError:
            return pb.MemberReport(silence="invalid response")

    # Defragmentation

    async def _serve_defragment(self, request: HttpRequest) -> HttpResponse:
        if request.method != "POST":
            return text_response(405, "Method Not Allowed")
        if await self.defragment_if_permitted():
            return text_response(200, "started")
        return text_response(409, "it is not this member's turn")

    async def defragment_if_permitted(self) -> bool:
        """Start to defragment if the leader confirms that it is this member's turn, and return
        whether it did. Because the member asks, a forged or delayed request has no effect."""
        raft, cluster = self.components.consensus.raft, self.components.state.cluster
        leader = cluster.members.get(raft.leader)
        if leader is None or self.is_busy:
            return False
        # The confirmation may arrive after the turn has ended. Until then, this member reports that
        # it is busy, so no leader gives the turn to another one.
        self._is_confirming = True
        try:
            report = await self.fetch_report(leader)
        finally:
            self._is_confirming = False
        if report.silence and self.clock() >= self._retry_at:
            # Otherwise, the leader would keep choosing this member, and never do anything else.
            lg.warn("cannot defragment, because the leader's peer URL does not respond")
            self._postpone_defragmentation()
        if (report.autopilot.turn, report.term) != (cluster.local, raft.term):
            return False
        self._is_defragmenting = True
        self.tasks.spawn(self._defragment())
        return True

    async def _defragment(self) -> None:
        state = self.components.state
        try:
            with self._repack.reset_on_success():
                await defragment(state.backend, state.quota)
            self._defragmented_sizes = self._get_sizes()
            self._backoff.reset()
        except (BackendError, OSError) as error:
            lg.warn("the autopilot's defragmentation has failed", error=str(error))
            # Every user can read the event, and the error may contain paths.
            self.record_event(f"Defragmenting {self.config.name} has failed: see its log", True)
            self.metrics.failures.with_labels(DEFRAGMENT).value += 1
            self._postpone_defragmentation()
        finally:
            self._is_defragmenting = False

    def _postpone_defragmentation(self) -> None:
        self._retry_at = self.clock() + self._backoff.next_delay()
