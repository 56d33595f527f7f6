"""The components of a server, grouped by purpose. They are created in `wiring`."""

from __future__ import annotations

from typing import NamedTuple

from google.protobuf.message import Message

from kvorum._member.alarm import AlarmStore
from kvorum._member.auth import AuthStore
from kvorum._member.backend import Backend
from kvorum._member.lease.lessor import Lessor
from kvorum._member.membership import RaftCluster
from kvorum._member.mvcc.store import Store
from kvorum._member.mvcc.watch.hub import WatchHub
from kvorum._member.server.apply.applier import Applier
from kvorum._member.server.authn.admin_user import AdminUser
from kvorum._member.server.authn.authenticator import Authenticator
from kvorum._member.server.authn.login_handler import LoginHandler
from kvorum._member.server.authn.token_provider import ReloadingTokenProvider
from kvorum._member.server.cluster.lease_forward import LeaseForwarder
from kvorum._member.server.cluster.membership_changes import MembershipManager
from kvorum._member.server.cluster.peer_exit_reports import ExitReportStore
from kvorum._member.server.cluster.transport_callbacks import TransportCallbacks
from kvorum._member.server.cluster.transport_peers import TransportPeerUpdater
from kvorum._member.server.consensus.linearizable_reads import LinearizableReadQueue
from kvorum._member.server.consensus.proposer import Caller, Proposer
from kvorum._member.server.consensus.raftnode import RaftNode
from kvorum._member.server.disk.wal_writer import WALWriter
from kvorum._member.server.kv.permissions import PermissionChecker
from kvorum._member.server.kv.quota import BackendQuota
from kvorum._member.server.kv.response_header import ResponseHeaderEncoder
from kvorum._member.server.leadership.late_heartbeats import LateHeartbeatDetector
from kvorum._member.server.leadership.timeout_cause import TimeoutClassifier
from kvorum._member.server.leadership.tracker import LeaderTracker
from kvorum._member.server.leadership.transfer import LeaderTransfer
from kvorum._member.server.maintenance.attribute_publisher import AttributePublisher
from kvorum._member.server.maintenance.cluster_settings import SettingsSubscriber
from kvorum._member.server.maintenance.compaction import CompactionRunner
from kvorum._member.server.maintenance.index_flush import IndexFlusher
from kvorum._member.server.maintenance.index_space import IndexSpaceMonitor
from kvorum._member.server.maintenance.lease_checkpoints import LeaseCheckpointer
from kvorum._member.server.maintenance.lease_expiry import ExpiredLeaseRevoker
from kvorum._member.server.maintenance.nospace_alarm import NoSpaceAlarm
from kvorum._member.server.observability.apply_metrics import ApplyMetricsRecorder
from kvorum._member.server.observability.slow_requests import SlowRequestLogger
from kvorum._member.server.observability.slow_steps import SlowStepTracker
from kvorum._member.server.observability.watch_latency import InstrumentedWatchHub
from kvorum._member.server.repair.cluster_lineage import LineageTracker
from kvorum._member.server.repair.compare.digest import TableDigest
from kvorum._member.server.repair.log_loss import AckTracker
from kvorum._member.server.repair.record_repair import RecordRepairer
from kvorum._member.server.repair.service import RepairService
from kvorum._member.server.responses.chunked_reads import ChunkedReadScheduler
from kvorum._member.server.responses.latency_metrics import (
    ReadLatencyRecorder,
    WriteLatencyRecorder,
)
from kvorum._member.server.snapshots.install import SnapshotInstaller
from kvorum._member.server.snapshots.sender import SnapshotSource
from kvorum._member.server.snapshots.snapshotter import Snapshotter
from kvorum._member.server.versions.manager import VersionManager


class StateComponents(NamedTuple):
    """The replicated state, which committed entries change, and the components that present it to
    clients: response headers, watches, and chunked reads."""

    backend: Backend
    cluster: RaftCluster
    lessor: Lessor
    store: Store
    auth: AuthStore
    admin: AdminUser
    token_config: ReloadingTokenProvider
    permissions: PermissionChecker
    alarms: AlarmStore
    quota: BackendQuota
    header: ResponseHeaderEncoder
    hub: WatchHub
    chunked_reads: ChunkedReadScheduler
    record_repairer: RecordRepairer
    digest: TableDigest

    def reply(self, caller: Caller, response: Message | bytes) -> None:
        """Reply to a caller, with the current revision in the response header."""
        data = response if isinstance(response, bytes) else response.SerializeToString()
        caller.reply(self.header.encode(self.store.rev) + data)


class ConsensusComponents(NamedTuple):
    """The components that propose, commit and apply writes, and serve linearizable reads."""

    writer: WALWriter
    proposer: Proposer
    reads: LinearizableReadQueue
    applier: Applier
    raft: RaftNode
    acks: AckTracker
    lineage: LineageTracker
    write_latency: WriteLatencyRecorder
    read_latency: ReadLatencyRecorder


class PeerComponents(NamedTuple):
    """The components that exchange Raft messages and snapshots with other members."""

    list: TransportPeerUpdater
    heartbeats: LateHeartbeatDetector
    timeout_classifier: TimeoutClassifier
    snapshot_source: SnapshotSource
    installer: SnapshotInstaller
    host: TransportCallbacks
    exit_reports: ExitReportStore


class MaintenanceComponents(NamedTuple):
    """The components for periodic maintenance, request metrics and request logging."""

    metrics: ApplyMetricsRecorder
    watches: InstrumentedWatchHub
    slow_requests: SlowRequestLogger
    slow_steps: SlowStepTracker
    no_space: NoSpaceAlarm
    compactions: CompactionRunner
    index_flush: IndexFlusher
    index_space: IndexSpaceMonitor
    lease_expiry: ExpiredLeaseRevoker
    lease_checkpoints: LeaseCheckpointer
    snapshots: Snapshotter
    publisher: AttributePublisher
    settings: SettingsSubscriber


class AuthComponents(NamedTuple):
    """The components that authenticate requests and handle logins."""

    authenticator: Authenticator
    logins: LoginHandler


class ServerComponents(NamedTuple):
    """All components, in the order in which they are created."""

    state: StateComponents
    consensus: ConsensusComponents
    peers: PeerComponents
    leadership: LeaderTracker
    leader_transfer: LeaderTransfer
    maintenance: MaintenanceComponents
    members: MembershipManager
    leases: LeaseForwarder
    versions: VersionManager
    authn: AuthComponents
    repair: RepairService
