"""Creates the server's components in dependency order.

Each function creates one group of components and receives the groups created before it, so no
component can be used before it exists. Components that must call later ones receive methods of
`EventDispatcher`. That object is created first, and connected to the components last. Where two
components need each other, a comment says how the cycle is closed.
"""

from __future__ import annotations

import asyncio
import math
import pickle
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from random import Random
from typing import TYPE_CHECKING, Final, NamedTuple

from kvorum.common.log import get_logger
from kvorum.common.metrics.definitions import AutopilotMetrics, MemberMetricGroups
from kvorum.common.scheduler import FairScheduler
from kvorum.config import ServerConfig
from kvorum.member.alarm import AlarmStore
from kvorum.member.auth import AuthStore
from kvorum.member.backend.disk_thread import DiskThread
from kvorum.member.ipc.sidecar_messages import ServerStatus
from kvorum.member.lease.lessor import Lessor, LessorLimits
from kvorum.member.membership import RaftCluster
from kvorum.member.mvcc.store import Store
from kvorum.member.mvcc.watch.hub import WatchHub, WatchLimits
from kvorum.member.peer.http_client import HttpClient
from kvorum.member.peer.null_transport import NullTransport
from kvorum.member.peer.transport_interface import TransportFactory
from kvorum.member.raft.config import Config as RaftConfig
from kvorum.member.raft.rawnode import RawNode
from kvorum.member.server.apply.applier import Applier
from kvorum.member.server.apply.auth_applier import AuthApplier
from kvorum.member.server.apply.state_machine import StateMachine
from kvorum.member.server.authn.admin_user import AdminUser
from kvorum.member.server.authn.authenticator import Authenticator
from kvorum.member.server.authn.login_handler import LoginHandler
from kvorum.member.server.authn.password_hashing import PasswordHasher, hash_password
from kvorum.member.server.authn.token_provider import ReloadingTokenProvider
from kvorum.member.server.bootstrap_result import BootState
from kvorum.member.server.cluster.leader_forward import LeaderForwarder
from kvorum.member.server.cluster.lease_forward import LeaseForwarder
from kvorum.member.server.cluster.membership_changes import MembershipManager
from kvorum.member.server.cluster.peer_exit_reports import ExitReportStore
from kvorum.member.server.cluster.peer_hashes import PeerHashClient
from kvorum.member.server.cluster.transport_callbacks import TransportCallbacks
from kvorum.member.server.cluster.transport_peers import TransportPeerUpdater
from kvorum.member.server.components import (
    AuthComponents,
    ConsensusComponents,
    MaintenanceComponents,
    PeerComponents,
    ServerComponents,
    StateComponents,
)
from kvorum.member.server.consensus.apply_wait import ApplyWaiter
from kvorum.member.server.consensus.linearizable_reads import LinearizableReadQueue
from kvorum.member.server.consensus.proposer import Proposer
from kvorum.member.server.consensus.raftnode import RaftNode
from kvorum.member.server.consensus.request_codec import RequestIdGenerator
from kvorum.member.server.disk.aio_fsync import AioFileSyncer
from kvorum.member.server.disk.wal_writer import WALWriter
from kvorum.member.server.event_dispatcher import EventDispatcher
from kvorum.member.server.kv.permissions import PermissionChecker
from kvorum.member.server.kv.quota import BackendQuota
from kvorum.member.server.kv.response_header import ResponseHeaderEncoder
from kvorum.member.server.leadership.fast_failover import FastFailover
from kvorum.member.server.leadership.late_heartbeats import LateHeartbeatDetector
from kvorum.member.server.leadership.lost_proposals import LostProposalDetector
from kvorum.member.server.leadership.timeout_cause import TimeoutClassifier
from kvorum.member.server.leadership.tracker import LeaderTracker
from kvorum.member.server.leadership.transfer import LeaderTransfer
from kvorum.member.server.maintenance.attribute_publisher import AttributePublisher
from kvorum.member.server.maintenance.autocompact import AutoCompactor
from kvorum.member.server.maintenance.cluster_settings import SettingsSubscriber
from kvorum.member.server.maintenance.compaction import CompactionRunner
from kvorum.member.server.maintenance.index_flush import IndexFlusher
from kvorum.member.server.maintenance.lease_expiry import (
    ExpiredLeaseRevoker,
    LeaseExpiryClockStarter,
)
from kvorum.member.server.maintenance.nospace_alarm import NoSpaceAlarm
from kvorum.member.server.observability.apply_metrics import ApplyMetricsRecorder
from kvorum.member.server.observability.slow_requests import SlowRequestLogger
from kvorum.member.server.observability.slow_steps import SlowStepTracker
from kvorum.member.server.observability.watch_latency import InstrumentedWatchHub
from kvorum.member.server.repair.cluster_lineage import LineageTracker
from kvorum.member.server.repair.compare.checkpoints import CheckpointTracker
from kvorum.member.server.repair.compare.corruption import (
    WHOLE_CLUSTER_ID,
    CorruptionCheckDependencies,
    CorruptionChecker,
)
from kvorum.member.server.repair.compare.digest import TableDigest
from kvorum.member.server.repair.compare.divergence import DivergenceMonitor
from kvorum.member.server.repair.compare.peer_comparison import PeerComparator
from kvorum.member.server.repair.compare.scrubber import Scrubber
from kvorum.member.server.repair.former_members import FormerMemberDetector
from kvorum.member.server.repair.log_loss import AckTracker, LogLossDetector
from kvorum.member.server.repair.peer_client import PeerClient
from kvorum.member.server.repair.record_repair import RecordRepairer
from kvorum.member.server.repair.serve_db import DatabaseSender
from kvorum.member.server.repair.service import RepairService
from kvorum.member.server.repair.startup.file_checks import (
    check_index_if_store_is_small,
    remove_unclean_shutdown_marker,
    wrap_corruption_errors,
)
from kvorum.member.server.responses.chunked_reads import ChunkedReadScheduler
from kvorum.member.server.responses.latency_metrics import ReadLatencyRecorder, WriteLatencyRecorder
from kvorum.member.server.responses.responder import Responder
from kvorum.member.server.sidecar.activity_reporter import ActivityReporter
from kvorum.member.server.sidecar.author_saver import AuthorSaver
from kvorum.member.server.sidecar.ipc_handlers import SidecarIpcHandlers
from kvorum.member.server.sidecar.supervisor import SidecarSupervisor
from kvorum.member.server.snapshots.install import SnapshotInstaller
from kvorum.member.server.snapshots.sender import SnapshotSource
from kvorum.member.server.snapshots.snapshotter import Snapshotter
from kvorum.member.server.versions.cluster_version import (
    ClusterVersionMonitor,
    MemberVersionFetcher,
)
from kvorum.member.server.versions.downgrade import DowngradeManager
from kvorum.member.server.versions.manager import VersionManager
from kvorum.pb import etcdserverpb as pb

if TYPE_CHECKING:
    from kvorum.member.server.autopilot.agent import AutopilotAgent

MAX_APPEND_BYTES: Final = 64 * 1024
"""Maximum size of the log entries in one append message to a follower, in bytes. A single larger
entry is still sent. Encoding a message blocks the event loop, so this limits how long it is
blocked."""
MAX_APPLY_BATCH_BYTES: Final = 512 * 1024
"""Maximum size of the committed entries that Raft hands over to be applied at once, in bytes. Small
entries reach `raftnode.BATCH_ALIGNMENT` first."""
MAX_INFLIGHT_BYTES: Final = 4 * 1024 * 1024
"""Maximum size of the log entries sent to one follower but not yet acknowledged, in bytes. Sending
more would not make a slow follower faster: the entries would only wait in its queues."""


lg = get_logger()


class ServerDependencies(NamedTuple):
    """The inputs for every group of components: the server's external dependencies, and its
    `EventDispatcher`. Simulations and tests substitute their own clocks and networks.

    ``on_published`` is called once the cluster knows this member's name and client URLs.
    ``make_transport`` creates the connection to the other members. ``http`` sends HTTP requests to
    them, ``rng`` randomizes election timeouts, and ``unix_time`` returns the seconds since 1970.
    """

    config: ServerConfig
    telemetry: MemberMetricGroups
    loop: asyncio.AbstractEventLoop
    scheduler: FairScheduler
    boot_state: BootState
    events: EventDispatcher
    on_published: Callable[[], None]
    make_transport: TransportFactory
    http: HttpClient
    rng: Random
    unix_time: Callable[[], float]
    authors: AuthorSaver | None


def open_wal_writer(deps: ServerDependencies) -> WALWriter:
    """Create the writer of the write-ahead log."""
    return WALWriter(
        deps.boot_state.wal,
        DiskThread("kvorum-wal", deps.loop),
        # The kernel syncs files while the event loop runs. Without fsync, there is nothing to sync.
        aio=None if deps.config.unsafe_no_fsync else AioFileSyncer.open_if_supported(deps.loop),
        loop=deps.loop,
    )


def make_file_cleanup_stack(boot_state: BootState, writer: WALWriter) -> ExitStack:
    """Return a stack that closes the log's writer, the log and the database. Each of them is closed
    even if closing another one fails."""
    stack = ExitStack()
    # A stack closes in reverse order. First the writer finishes its writes, then the log is closed.
    # The database is closed last, because its lock keeps other processes out of the whole
    # directory.
    stack.callback(boot_state.backend.close)
    stack.callback(remove_unclean_shutdown_marker, boot_state.backend.path)
    stack.callback(boot_state.wal.close)
    stack.callback(writer.close)
    return stack


@contextmanager
def close_files_on_error(boot_state: BootState, writer: WALWriter) -> Iterator[None]:
    """Close all files if the ``with`` block raises an exception, so that a failed start leaves
    nothing open."""
    with make_file_cleanup_stack(boot_state, writer) as stack:
        yield
        stack.pop_all()


def make_member_state(
    deps: ServerDependencies, wake_watches: Callable[[], None]
) -> StateComponents:
    """Read the replicated state from the backend into memory. Raises `UnusableDatabaseError`."""
    config, backend, cluster = deps.config, deps.boot_state.backend, deps.boot_state.cluster
    lessor = Lessor(
        lambda key, value: backend.put("lease", key, value),
        lambda key: backend.delete("lease", key),
        limits=LessorLimits(min_ttl=_compute_min_lease_ttl(config)),
        checkpoints=config.feature_gates.is_enabled("LeaseCheckpoint"),
        persist=lambda: _should_persist_lease_checkpoints(config, cluster),
        metrics=deps.telemetry.lease,
    )
    store, alarms = Store(backend), AlarmStore(backend)
    with wrap_corruption_errors(backend):
        digest = TableDigest(backend)
        lessor.restore(value for _, value in backend.range("lease", b"", None))
        store.restore()
        check_index_if_store_is_small(store)
        auth = AuthStore(backend, lambda password: hash_password(password, config.bcrypt_cost))
        auth.restore()
        alarms.restore()
    # The gauge reads the value when it is scraped, so changes to users do not have to update it.
    deps.telemetry.auth.revision.set_function(lambda: auth.revision)
    # Requests, watches and large responses share this object, so the term in their headers changes
    # at the same time.
    header = ResponseHeaderEncoder(cluster.id, cluster.local)
    limits = WatchLimits(
        fragment_bytes=config.max_message_bytes,
        revision_bytes=config.memory_budget // 4,
        progress_interval=config.watch_progress_notify_interval,
    )
    repairer = RecordRepairer(
        store, cluster, PeerClient(deps.http, cluster.id), deps.events.on_record_repaired
    )
    return StateComponents(
        backend=backend,
        cluster=cluster,
        lessor=lessor,
        store=store,
        auth=auth,
        admin=AdminUser(config.admin_password_file),
        token_config=ReloadingTokenProvider(config, deps.loop.time),
        permissions=PermissionChecker(auth, store, lessor.has_lease),
        alarms=alarms,
        quota=BackendQuota(backend, config.quota_backend_bytes),
        header=header,
        # The hub sends history to watchers that start at an old revision, and reads it from the
        # store.
        hub=WatchHub(
            store,
            header.encode,
            limits=limits,
            metrics=deps.telemetry.mvcc,
            wake=wake_watches,
            now=deps.loop.time(),
        ),
        chunked_reads=ChunkedReadScheduler(
            store, header, deps.scheduler, repairer.call_when_repaired
        ),
        record_repairer=repairer,
        digest=digest,
    )


def make_consensus_components(
    deps: ServerDependencies, state: StateComponents, writer: WALWriter
) -> ConsensusComponents:
    """Create the components that propose, replicate and apply writes, and those that serve
    linearizable reads. `RaftNode`, which drives the Raft state machine, needs both, so it is
    created last."""
    boot_state, loop = deps.boot_state, deps.loop
    write_latency = WriteLatencyRecorder(deps.telemetry.server, loop.time)
    read_latency = ReadLatencyRecorder(deps.telemetry.server)
    proposer = Proposer(
        # The clock makes the ids of this run differ from those that the member used before its
        # restart.
        RequestIdGenerator(state.cluster.local, int(deps.unix_time() * 1000)),
        max_request_bytes=deps.config.max_request_bytes,
        clock=loop.time,
        # `Responder` counts the others. It never responds to a request that has timed
        # out, even if that request is applied later.
        on_request_failed=write_latency.record_failure,
    )
    # The leader uses these ids to tell the reads of different members apart.
    reads = LinearizableReadQueue(
        next_id=proposer.ids.next, clock=loop.time, on_read_failed=read_latency.on_read_failed
    )
    state_machine = StateMachine(
        store=state.store,
        lessor=state.lessor,
        alarms=state.alarms,
        cluster=state.cluster,
        quota=state.quota,
        users=AuthApplier(
            state.auth,
            state.token_config.tokens,
            # The applier is created a few lines below, because it needs the state machine. Auth
            # entries need the applied index.
            get_applied_index=lambda: applier.index,
            clock=state.token_config.clock,
            accepts_token=state.admin.accepts_token,
            on_auth_toggled=lambda: applier.refresh_auth_state(),
        ),
        permissions=state.permissions,
    )
    applier = Applier(state_machine, state.cluster, store=state.store, proposer=proposer)
    # The log is replayed from here: the backend already contains everything up to this entry.
    applier.index, applier.term = boot_state.applied, boot_state.term
    applier.conf_state = boot_state.storage.initial_state()[1]
    acks = AckTracker(state.cluster)
    raft = RaftNode(
        node=RawNode(_make_raft_config(deps)),
        storage=boot_state.storage,
        wal=boot_state.wal,
        writer=writer,
        applier=applier,
        proposer=proposer,
        reads=reads,
        observer=deps.events,
        on_message=acks.record_message,
        # `make_peer_components` replaces this with the real transport. That transport calls a
        # `TransportCallbacks`, which needs this object.
        transport=NullTransport(),
        loop=loop,
    )
    lineage = LineageTracker(raft.core.log, applier, state.backend, lambda: state.store.rev)
    return ConsensusComponents(
        writer, proposer, reads, applier, raft, acks, lineage, write_latency, read_latency
    )


def _make_raft_config(deps: ServerDependencies) -> RaftConfig:
    return RaftConfig(
        id=deps.boot_state.cluster.local,
        storage=deps.boot_state.storage,
        applied=deps.boot_state.applied,
        election_tick=deps.config.election_ticks,
        max_size_per_msg=MAX_APPEND_BYTES,
        max_apply_size=MAX_APPLY_BATCH_BYTES,
        max_inflight_bytes=MAX_INFLIGHT_BYTES,
        # A leader that cannot reach a majority for an election timeout steps down, so that its
        # clients look for another member (thesis, section 6.2).
        check_quorum=True,
        pre_vote=deps.config.pre_vote,
        logger=lg.bind(logger="raft"),
        rng=deps.rng,
    )


def make_peer_components(
    deps: ServerDependencies, state: StateComponents, consensus: ConsensusComponents
) -> PeerComponents:
    """Create the components that exchange messages and snapshots with the other members, and give
    Raft its transport."""
    config, loop, cluster, raft = deps.config, deps.loop, state.cluster, consensus.raft
    events = deps.events
    source = SnapshotSource(cluster, state.backend, loop, lambda: state.quota.limit)
    # A received snapshot passes through the transport, `TransportCallbacks`, this installer,
    # and finally `EventDispatcher`, which makes all components reload their state.
    installer = SnapshotInstaller(
        files=deps.boot_state.snapshots,
        backend=state.backend,
        loop=loop,
        restore_state=events.restore_from_snapshot,
        on_installed=raft.on_snapshot_installed,
        on_fatal_error=events.on_fatal_error,
        in_progress=deps.telemetry.server.snapshot_applying,
    )
    host = TransportCallbacks(
        cluster=cluster,
        raft=raft,
        installer=installer,
        source=source,
        on_removed=events.on_self_removed,
        on_peer_down=FastFailover(raft, config.tick_seconds, events.tasks.call_later).on_peer_down,
        on_snapshot_failed=events.on_snapshot_failed,
        on_sender=events.on_peer_connected,
        get_history_id=consensus.lineage.get_history_id,
        may_send_data=lambda: events.health.may_send_data,
    )
    raft.transport = deps.make_transport(host)
    late_heartbeats = deps.telemetry.server.late_heartbeats
    return PeerComponents(
        list=TransportPeerUpdater(cluster, raft.transport),
        heartbeats=LateHeartbeatDetector(config.tick_seconds, loop.time, late_heartbeats),
        timeout_classifier=TimeoutClassifier(raft, cluster, config.election_timeout / 1000),
        snapshot_source=source,
        installer=installer,
        host=host,
        exit_reports=ExitReportStore(cluster, raft.transport.active_since, loop.time),
    )


def make_leadership(
    deps: ServerDependencies, state: StateComponents, consensus: ConsensusComponents
) -> tuple[LeaderTracker, LeaderTransfer]:
    """Create the components that track the leader, and transfer leadership."""
    tick, election_timeout = deps.config.tick_seconds, deps.config.election_timeout / 1000
    tracker = LeaderTracker(
        raft=consensus.raft,
        cluster=state.cluster,
        reads=consensus.reads,
        tick=tick,
        election_timeout=election_timeout,
        loop=deps.loop,
    )
    transfer = LeaderTransfer(
        consensus.raft,
        state.cluster,
        deps.loop,
        tick=tick,
        # Raft itself aborts a transfer after one election timeout (thesis, section 3.10).
        timeout=2 * election_timeout,
        spawn=deps.events.tasks.spawn,
    )
    return tracker, transfer


def make_maintenance_components(
    deps: ServerDependencies,
    state: StateComponents,
    consensus: ConsensusComponents,
    peers: PeerComponents,
    leadership: LeaderTracker,
) -> MaintenanceComponents:
    """Create the periodic tasks, the metrics, and the slow request log."""
    boot_state, events, spawn = deps.boot_state, deps.events, deps.events.tasks.spawn
    config, loop, telemetry = deps.config, deps.loop, deps.telemetry
    proposer, raft = consensus.proposer, consensus.raft
    slow_steps = SlowStepTracker(loop.time)
    metrics = ApplyMetricsRecorder(telemetry, config.warning_apply_duration, slow_steps)
    checkpoints_enabled = config.feature_gates.is_enabled("LeaseCheckpoint")
    expiry = ExpiredLeaseRevoker(
        state.lessor,
        proposer,
        checkpoints_enabled=checkpoints_enabled,
        get_principal=state.auth.get_internal_principal,
        leadership=leadership,
        spawn=spawn,
    )
    # Followers do not expire leases, so this counts only those revoked while this member was
    # leader.
    telemetry.lease.expired.set_function(lambda: expiry.expired_count)
    return MaintenanceComponents(
        metrics=metrics,
        watches=InstrumentedWatchHub(state.hub, telemetry.client),
        slow_steps=slow_steps,
        # The proposer already knows which requests are waiting, so nothing is recorded per request.
        slow_requests=SlowRequestLogger(
            proposer,
            config.warning_unary_request_duration,
            config.tick_seconds,
            steps=slow_steps,
            clock=loop.time,
            on_slow_request=events.on_slow_request,
        ),
        no_space=NoSpaceAlarm(state.cluster.local, state.alarms, state.quota, proposer),
        compactions=CompactionRunner(
            state.store,
            batch_limit=config.compaction_batch_limit,
            sleep_interval=config.compaction_sleep_interval,
            loop=loop,
            spawn=spawn,
            on_fatal_error=events.on_fatal_error,
            metrics=telemetry.mvcc,
            before_delete=events.before_compaction,
            always_hash=config.feature_gates.is_enabled("CompactHashCheck"),
        ),
        index_flush=IndexFlusher(
            state.store, spawn, events.maybe_resume_apply, events.on_fatal_error
        ),
        lease_expiry=expiry,
        snapshots=Snapshotter(
            files=boot_state.snapshots,
            wal=boot_state.wal,
            disk=consensus.writer,
            raft=raft,
            storage=boot_state.storage,
            cluster=state.cluster,
            snapshot_count=config.snapshot_count,
            catchup_entries=config.snapshot_catchup_entries,
            last_snapshot_index=boot_state.snapshot_index,
            on_fatal_error=events.on_fatal_error,
            # A member that is receiving the database will need the entries that follow it.
            must_retain_log=lambda: peers.snapshot_source.is_retaining_log,
            get_db_size=lambda: min(state.backend.size_in_use(), config.memory_budget // 2),
            on_saved=metrics.record_snapshot_save,
            commit_soon=state.backend.commit_soon,
        ),
        publisher=AttributePublisher(
            name=config.name,
            client_urls=tuple(str(url) for url in config.advertise_client_urls),
            cluster=state.cluster,
            proposer=proposer,
            on_ready=deps.on_published,
        ),
        settings=_make_settings_follower(deps, state, consensus),
    )


def _make_settings_follower(
    deps: ServerDependencies, state: StateComponents, consensus: ConsensusComponents
) -> SettingsSubscriber:
    compactor = AutoCompactor(
        deps.config.auto_compaction_mode,
        store=state.store,
        raft=consensus.raft,
        proposer=consensus.proposer,
        clock=deps.loop.time,
        call_later=deps.events.tasks.call_later,
    )
    return SettingsSubscriber(deps.config, state.auth, state.quota, compactor)


def make_forwarded_services(
    deps: ServerDependencies,
    state: StateComponents,
    consensus: ConsensusComponents,
    leadership: LeaderTracker,
) -> tuple[MembershipManager, LeaseForwarder]:
    """Create the components whose requests a follower may have to forward to the leader."""
    config, loop = deps.config, deps.loop
    apply_waiter = ApplyWaiter(consensus.raft, consensus.applier, deps.events.feed)
    forwarder = LeaderForwarder(deps.http, leadership, config.request_timeout, loop)
    members = MembershipManager(
        cluster=state.cluster,
        raft=consensus.raft,
        apply_waiter=apply_waiter,
        forwarder=forwarder,
        metrics=deps.telemetry.server,
        strict=config.strict_reconfig_check,
        tick=config.tick_seconds,
        wall_clock=deps.unix_time,
        loop=loop,
    )
    leases = LeaseForwarder(
        lessor=state.lessor,
        proposer=consensus.proposer,
        leadership=leadership,
        apply_waiter=apply_waiter,
        forwarder=forwarder,
        fast_keep_alive=config.feature_gates.is_enabled("FastLeaseKeepAlive"),
        store=state.store,
        clock=loop.time,
        spawn=deps.events.tasks.spawn,
    )
    return members, leases


def make_version_manager(
    deps: ServerDependencies,
    state: StateComponents,
    consensus: ConsensusComponents,
    maintenance: MaintenanceComponents,
) -> VersionManager:
    """Create the components for the cluster version, downgrades and the storage version."""
    cluster, proposer, spawn = state.cluster, consensus.proposer, deps.events.tasks.spawn
    versions = MemberVersionFetcher(cluster, deps.http, deps.config.request_timeout)
    return VersionManager(
        cluster=cluster,
        raft=consensus.raft,
        applier=consensus.applier,
        backend=state.backend,
        cluster_version=ClusterVersionMonitor(
            cluster=cluster, proposer=proposer, member_versions=versions, spawn=spawn
        ),
        publisher=maintenance.publisher,
        downgrades=DowngradeManager(
            cluster=cluster, proposer=proposer, reads=consensus.reads, member_versions=versions
        ),
        spawn=spawn,
        snapshots=maintenance.snapshots,
    )


def subscribe_to_applied_batches(
    deps: ServerDependencies, components: ServerComponents, reporter: ActivityReporter
) -> None:
    """Subscribe the components that react to applied batches. `ApplyWaiter` and the API's
    `InterceptorChain` subscribe themselves.

    The order matters. `Responder` comes first, so that a client receives the response
    to its write before watchers see the change. `Responder` also pins the revisions
    that large responses have yet to read, and `CompactionRunner`, which comes later, must not
    delete these.
    """
    state, consensus, maintenance = components.state, components.consensus, components.maintenance
    raft, clock, feed = consensus.raft, deps.loop.time, deps.events.feed
    feed.subscribe(
        Responder(
            consensus.proposer,
            state.header,
            latency=consensus.write_latency,
            long_reads=state.chunked_reads,
            reject_no_space=maintenance.no_space.raise_alarm_and_reject,
            is_catching_up=lambda index: index <= raft.last_catch_up_index,
            report_error=deps.events.report_error,
        ),
        maintenance.watches,
        maintenance.metrics,
        maintenance.snapshots,
        # These come last, because nothing waits for them.
        components.repair.checkpoints,
        consensus.lineage,
        reporter.writes,
        reporter,
    )
    feed.subscribe_to_non_kv_changes(
        LeaseExpiryClockStarter(
            state.lessor,
            lambda: raft.term if raft.is_leader else None,
            clock=clock,
            extend_seconds=deps.config.election_timeout / 1000,
        ),
        maintenance.compactions,
        maintenance.settings,
        components.peers.list,
        components.leadership,
        components.versions,
        components.repair,
        LostProposalDetector(
            raft,
            consensus.applier,
            consensus.proposer,
            tick=deps.config.tick_seconds,
            call_later=deps.events.tasks.call_later,
        ),
    )


def make_auth_components(
    deps: ServerDependencies, state: StateComponents, consensus: ConsensusComponents
) -> AuthComponents:
    """Create the components that authenticate clients."""
    config, auth, token_config = deps.config, state.auth, state.token_config
    return AuthComponents(
        authenticator=Authenticator(
            auth,
            token_config.tokens,
            state.permissions,
            # Without this flag, anyone could present a certificate with any name.
            client_cert_auth=config.client_cert_auth,
            clock=token_config.clock,
        ),
        logins=LoginHandler(
            auth,
            state.permissions,
            # While password hashing saturates all CPUs, the kernel's asynchronous WAL syncs would
            # have to wait for a CPU. So the writer is notified, and syncs in its own thread
            # meanwhile.
            PasswordHasher(
                config.bcrypt_cost,
                deps.loop,
                budget_bytes=config.memory_budget,
                on_busy_change=consensus.writer.set_cpu_saturated,
            ),
            admin=state.admin,
            token_config=token_config,
            proposer=consensus.proposer,
            reads=consensus.reads,
        ),
    )


def make_sidecar(
    deps: ServerDependencies, components: ServerComponents
) -> tuple[SidecarSupervisor, AutopilotAgent | None]:
    """Create the sidecar's supervisor, and the server's part of the autopilot unless it is off.
    They call each other, so the lambdas refer to objects that are created further down."""
    config, cluster = deps.config, components.state.cluster
    reporter = ActivityReporter(components, deps.telemetry, deps.unix_time, deps.authors)
    agent, autopilot_handlers = None, {}
    if config.autopilot:
        from kvorum.member.server.autopilot.agent import AutopilotAgent
        from kvorum.member.server.autopilot.executor import AutopilotExecutor

        agent = AutopilotAgent(
            components=components,
            config=config,
            peers=PeerClient(deps.http, cluster.id),
            tasks=deps.events.tasks,
            metrics=AutopilotMetrics(deps.telemetry.registry),
            record_event=reporter.on_autopilot_event,
            get_status=lambda: ServerStatus(*handlers.get_status()),
            fetch_archived_revision=lambda: sidecar.call("archived revision"),
            clock=deps.loop.time,
        )
        autopilot_handlers = dict(AutopilotExecutor(agent).get_handlers())
    handlers: SidecarIpcHandlers = SidecarIpcHandlers(
        components,
        config,
        deps.http,
        deps.telemetry,
        clock=deps.loop.time,
        unix_time=deps.unix_time,
        open_in_sidecar=lambda: sidecar.call("open files"),
        encode_autopilot_report=lambda: (
            agent.build_autopilot_report().SerializeToString() if agent else b""
        ),
    )
    sidecar: SidecarSupervisor = SidecarSupervisor(
        reporter,
        init_args=(pickle.dumps(config), (cluster.local, cluster.id, deps.unix_time())),
        handlers={**handlers.get_handlers(), **autopilot_handlers},
        on_exit=handlers.clear_stale_readers,
        takes_backups=bool(config.backup_to),
    )
    return sidecar, agent


def make_corruption_checker(
    deps: ServerDependencies, state: StateComponents, consensus: ConsensusComponents
) -> CorruptionChecker:
    """Create the checker that verifies that all members have the same keys."""
    config, cluster = deps.config, state.cluster
    compact_check_enabled = config.feature_gates.is_enabled("CompactHashCheck")
    return CorruptionChecker(
        CorruptionCheckDependencies(
            cluster=cluster,
            store=state.store,
            raft=consensus.raft,
            proposer=consensus.proposer,
            reads=consensus.reads,
            peers=PeerHashClient(cluster, deps.http, config.request_timeout),
        ),
        interval=config.corrupt_check_time,
        compact_interval=config.compact_hash_check_time if compact_check_enabled else 0.0,
    )


def make_repair_service(
    deps: ServerDependencies,
    state: StateComponents,
    consensus: ConsensusComponents,
    host: TransportCallbacks,
    corruption: CorruptionChecker,
) -> RepairService:
    """Create the components that detect and repair corruption."""
    config, cluster, manifest = deps.config, state.cluster, deps.boot_state.manifest
    peers, scrub_requested = PeerClient(deps.http, cluster.id), asyncio.Event()
    former_members = FormerMemberDetector(
        config=config,
        cluster=cluster,
        manifest=manifest,
        lineage=consensus.lineage,
        peers=peers,
        reads=consensus.reads,
        clock=deps.loop.time,
    )
    divergence = _make_divergence_monitor(
        deps,
        state,
        consensus,
        corruption=corruption,
        former_members=former_members,
        request_scrub=scrub_requested.set,
    )
    metrics = deps.telemetry.server
    metrics.repaired_records.set_function(lambda: state.record_repairer.repaired_count)
    metrics.last_agreement_time.set_function(lambda: divergence.last_agreed_at)
    metrics.last_scrub_time.set_function(lambda: manifest.data.last_scrub)
    return RepairService(
        config=config,
        health=deps.events.health,
        backend=state.backend,
        cluster=cluster,
        raft=consensus.raft,
        checkpoints=divergence.comparator.checkpoints,
        log_loss=LogLossDetector(
            raft=consensus.raft.core,
            cluster=cluster,
            peers=peers,
            acks=consensus.acks,
            get_history_id=consensus.lineage.get_history_id,
            ignored=deps.boot_state.removed_by_log,
            known_urls=manifest.get_peer_urls(config.other_peer_urls),
        ),
        former_members=former_members,
        divergence=divergence,
        scrubber=Scrubber(
            store=state.store,
            cluster=cluster,
            record_repairer=state.record_repairer,
            manifest=manifest,
            peers=peers,
            reads=consensus.reads,
            divergence=divergence,
            requested=scrub_requested,
            interval=config.self_check_interval,
            unix_time=deps.unix_time,
        ),
        record_repairer=state.record_repairer,
        database_sender=DatabaseSender(host, deps.events.tasks.spawn),
        tasks=deps.events.tasks,
        on_fatal_error=deps.events.on_fatal_error,
    )


def _make_divergence_monitor(
    deps: ServerDependencies,
    state: StateComponents,
    consensus: ConsensusComponents,
    *,
    corruption: CorruptionChecker,
    former_members: FormerMemberDetector,
    request_scrub: Callable[[], None],
) -> DivergenceMonitor:
    def raise_alarm() -> None:
        if not state.alarms.is_active(pb.CORRUPT):
            corruption.raise_alarm(WHOLE_CLUSTER_ID)

    comparator = PeerComparator(
        checkpoints=CheckpointTracker(
            state.digest,
            consensus.applier,
            state.backend,
            get_revision=lambda: state.store.rev,
            new_epoch=lambda: deps.rng.getrandbits(53),
        ),
        raft=consensus.raft.core,
        cluster=state.cluster,
        peers=PeerClient(deps.http, state.cluster.id),
        manifest=deps.boot_state.manifest,
        lineage=consensus.lineage,
        # The monitor is created a few lines below.
        get_outliers=lambda: monitor.get_outliers(),
        request_scrub=request_scrub,
        on_former_member=former_members.record,
    )
    monitor: DivergenceMonitor = DivergenceMonitor(
        comparator=comparator,
        cluster=state.cluster,
        health=deps.events.health,
        request_scrub=request_scrub,
        raise_alarm=raise_alarm,
        unix_time=deps.unix_time,
    )
    return monitor


def _should_persist_lease_checkpoints(config: ServerConfig, cluster: RaftCluster) -> bool:
    """Whether lease checkpoints are stored in the backend. Members before 3.6 do not store them,
    and the databases of all members must be equal, so this depends on the cluster version."""
    version = tuple(int(part) for part in (cluster.version or "0").split("."))
    return config.feature_gates.is_enabled("LeaseCheckpointPersist") or version >= (3, 6)


def _compute_min_lease_ttl(config: ServerConfig) -> int:
    """Return the shortest TTL that a lease can have, in seconds. It is one and a half election
    timeouts, as in etcd, so that a lease survives a change of leader."""
    # Like etcd, round down to whole ticks first, and then up to whole seconds.
    return math.ceil(3 * config.election_ticks // 2 * config.heartbeat_interval / 1000)
