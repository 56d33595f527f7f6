"""The parts of a server, grouped by what they do. They are created in `assembly`."""

from __future__ import annotations

from typing import NamedTuple

from google.protobuf.message import Message

from kvorum.member.alarm import AlarmStore
from kvorum.member.auth import AuthStore
from kvorum.member.backend import Backend
from kvorum.member.lease.lessor import Lessor
from kvorum.member.membership import RaftCluster
from kvorum.member.mvcc.store import Store
from kvorum.member.mvcc.watch.hub import WatchHub
from kvorum.member.server.apply.applier import Applier
from kvorum.member.server.cluster.blame import Blame
from kvorum.member.server.cluster.cluster_work import ClusterWork
from kvorum.member.server.cluster.departures import Departures
from kvorum.member.server.cluster.heartbeats import HeartbeatWatch
from kvorum.member.server.cluster.host import PeerHost
from kvorum.member.server.cluster.peerlist import PeerList
from kvorum.member.server.consensus.proposer import Caller, Proposer
from kvorum.member.server.consensus.raftnode import RaftNode
from kvorum.member.server.consensus.reads import LinearizableReads
from kvorum.member.server.disk.logwriter import LogWriter
from kvorum.member.server.kv.header import HeaderWriter
from kvorum.member.server.kv.longreads import LongReads
from kvorum.member.server.kv.permissions import Permissions
from kvorum.member.server.kv.quota import Quota
from kvorum.member.server.repair.records import RecordRepairer
from kvorum.member.server.repair.service import RepairService
from kvorum.member.server.repair.table_digest import TableDigest
from kvorum.member.server.snapshots.install import SnapshotInstaller
from kvorum.member.server.snapshots.sending import SnapshotSource
from kvorum.member.server.snapshots.snapshotter import SnapshotTaker
from kvorum.member.server.upkeep.autocompact import AutoCompactor
from kvorum.member.server.upkeep.compaction import Compactions
from kvorum.member.server.upkeep.expiry import LeaseExpiry
from kvorum.member.server.upkeep.indexing import Indexing
from kvorum.member.server.upkeep.late import LateCalls
from kvorum.member.server.upkeep.metrics import BatchMetrics
from kvorum.member.server.upkeep.nospace import NoSpaceAlarm
from kvorum.member.server.upkeep.publisher import Publisher
from kvorum.member.server.upkeep.steps import SlowSteps
from kvorum.member.server.upkeep.watches import TimedWatches
from kvorum.member.server.users.callers import Callers
from kvorum.member.server.users.logins import Logins
from kvorum.member.server.users.tokenkinds import TokenKind


class MemberState(NamedTuple):
    """The replicated state, which committed entries change, and the parts that present it to
    clients: response headers, watches, and long reads."""

    backend: Backend
    cluster: RaftCluster
    lessor: Lessor
    store: Store
    auth: AuthStore
    token_kind: TokenKind
    permissions: Permissions
    alarms: AlarmStore
    quota: Quota
    header: HeaderWriter
    hub: WatchHub
    long_reads: LongReads
    records: RecordRepairer
    digest: TableDigest

    def reply(self, caller: Caller, answer: Message | bytes) -> None:
        """Reply to a caller, with the current revision in the response header."""
        data = answer if isinstance(answer, bytes) else answer.SerializeToString()
        caller.reply(self.header.field(self.store.rev) + data)


class Consensus(NamedTuple):
    """The parts that take a write from proposal to application, and serve linearizable reads."""

    writer: LogWriter
    proposer: Proposer
    reads: LinearizableReads
    applier: Applier
    raft: RaftNode


class Peers(NamedTuple):
    """The parts that exchange Raft's messages and snapshots with other members. Everything else
    that members ask of each other is in `cluster.cluster_work`."""

    list: PeerList
    heartbeats: HeartbeatWatch
    blame: Blame
    source: SnapshotSource
    installer: SnapshotInstaller
    host: PeerHost
    departures: Departures


class Upkeep(NamedTuple):
    """The parts for periodic work, and for counting and logging requests."""

    metrics: BatchMetrics
    watches: TimedWatches
    late: LateCalls
    steps: SlowSteps
    no_space: NoSpaceAlarm
    compactions: Compactions
    indexing: Indexing
    expiry: LeaseExpiry
    snapshots: SnapshotTaker
    publisher: Publisher
    autocompactor: AutoCompactor | None


class Users(NamedTuple):
    """The parts that identify users and log clients in."""

    callers: Callers
    logins: Logins


class ServerParts(NamedTuple):
    """All groups of parts, in the order in which they are created."""

    state: MemberState
    consensus: Consensus
    peers: Peers
    upkeep: Upkeep
    cluster_work: ClusterWork
    users: Users
    repair: RepairService
