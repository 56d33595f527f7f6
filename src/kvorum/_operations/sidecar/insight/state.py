"""What the handlers of the Insight service share."""

from __future__ import annotations

from abc import ABC, abstractmethod
from typing import Any, Protocol

from google.protobuf.message import Message

from kvorum._member.config.disk_and_cert_status import DiskAndCertStatus
from kvorum._member.ipc.author_log import read_author_log
from kvorum._member.ipc.sidecar_messages import ServerStatus
from kvorum._operations.sidecar.insight.cpu_budget import CpuBudget
from kvorum._operations.sidecar.insight.event_log import ClusterEventLog
from kvorum._operations.sidecar.insight.health_tracker import HealthTracker
from kvorum._operations.sidecar.insight.lease_owners import LeaseOwnerTracker
from kvorum._operations.sidecar.insight.peer_client import PeerClient
from kvorum._operations.sidecar.insight.revision_authors import RevisionAuthorTracker
from kvorum._operations.sidecar.insight.sidecar_context import SidecarContext
from kvorum._operations.sidecar.insight.space_scheduler import SpaceScheduler
from kvorum._operations.sidecar.insight.space_tracker import (
    SpaceUsageTracker,
)
from kvorum._operations.sidecar.insight.traffic_recorder import TrafficRecorder
from kvorum._wire.pb import insightpb as pb


class BackupProvider(Protocol):
    """The component that takes this member's backups."""

    def build_report(self, status: ServerStatus) -> pb.BackupReport:
        """Return the state of the backups."""

    def trigger(self, action: int) -> None:
        """Take or test a backup immediately, if this member currently takes the backups."""

    async def list_archive(self) -> pb.BackupsResponse:
        """Return the archive's contents, the newest first, or why it cannot be listed."""


class InsightState(ABC):
    """What this member has seen, and its ways to learn more. `InsightService` keeps it up to date,
    and passes it to the handlers."""

    def __init__(self, context: SidecarContext, last_logged_sequence: int) -> None:
        self.context = context
        self.traffic = TrafficRecorder()
        self.authors = RevisionAuthorTracker()
        for record in read_author_log(context.config.member_dir):
            self.authors.observe(record)
        self.lease_owners = LeaseOwnerTracker()
        self.peers = PeerClient(context)
        self.health = HealthTracker(context)
        self.events = ClusterEventLog(context, last_logged_sequence)
        self.sizes = SpaceUsageTracker(context.files, context.unix_time)
        self.budget = CpuBudget()
        self.space_scheduler = SpaceScheduler(self.sizes, self.budget)
        self.disk = DiskAndCertStatus(context.config)
        self.backups: BackupProvider | None = None
        """The component that takes this member's backups, if enabled."""

    @abstractmethod
    async def query(self, method: str, request: Message) -> Any:
        """Return a method's complete response, without its header. Raises EtcdError."""
