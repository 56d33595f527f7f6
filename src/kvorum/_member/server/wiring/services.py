"""Creates what runs on top of consensus: maintenance, membership, leases, versions and logins."""

from __future__ import annotations

from kvorum._member.server.authn.authenticator import Authenticator
from kvorum._member.server.authn.login_handler import LoginHandler
from kvorum._member.server.authn.password_hashing import PasswordHasher
from kvorum._member.server.cluster.leader_forward import LeaderForwarder
from kvorum._member.server.cluster.lease_forward import LeaseForwarder
from kvorum._member.server.cluster.membership_changes import MembershipManager
from kvorum._member.server.components import (
    AuthComponents,
    ConsensusComponents,
    MaintenanceComponents,
    PeerComponents,
    StateComponents,
)
from kvorum._member.server.consensus.apply_wait import ApplyWaiter
from kvorum._member.server.leadership.tracker import LeaderTracker
from kvorum._member.server.maintenance.attribute_publisher import AttributePublisher
from kvorum._member.server.maintenance.autocompact import AutoCompactor
from kvorum._member.server.maintenance.cluster_settings import SettingsSubscriber
from kvorum._member.server.maintenance.compaction import CompactionRunner
from kvorum._member.server.maintenance.index_flush import IndexFlusher
from kvorum._member.server.maintenance.index_space import IndexSpaceMonitor
from kvorum._member.server.maintenance.lease_expiry import (
    ExpiredLeaseRevoker,
)
from kvorum._member.server.maintenance.nospace_alarm import NoSpaceAlarm
from kvorum._member.server.observability.apply_metrics import ApplyMetricsRecorder
from kvorum._member.server.observability.slow_requests import SlowRequestLogger
from kvorum._member.server.observability.slow_steps import SlowStepTracker
from kvorum._member.server.observability.watch_latency import InstrumentedWatchHub
from kvorum._member.server.snapshots.snapshotter import Snapshotter
from kvorum._member.server.versions.cluster_version import (
    ClusterVersionMonitor,
    MemberVersionFetcher,
)
from kvorum._member.server.versions.downgrade import DowngradeManager
from kvorum._member.server.versions.manager import VersionManager
from kvorum._member.server.wiring.dependencies import ServerDependencies
from kvorum._member.server.wiring.lease_checkpoints import make_lease_checkpointer
from kvorum._wire.http2.server.budget_shares import BudgetShares


def make_maintenance_components(
    deps: ServerDependencies,
    state: StateComponents,
    consensus: ConsensusComponents,
    peers: PeerComponents,
    leadership: LeaderTracker,
) -> MaintenanceComponents:
    """Create the periodic tasks, the metrics, and the slow request log."""
    events, spawn, proposer = deps.events, deps.events.tasks.spawn, consensus.proposer
    config, loop, telemetry = deps.config, deps.loop, deps.telemetry
    critical_tasks = events.tasks.create_group(on_failure=events.on_fatal_error)
    slow_steps = SlowStepTracker(loop.time)
    metrics = ApplyMetricsRecorder(telemetry, config.warning_apply_duration, slow_steps)
    checkpointer = make_lease_checkpointer(deps, state, consensus)
    expiry = ExpiredLeaseRevoker(
        state.lessor,
        proposer,
        propose_checkpoints=checkpointer.propose_due_checkpoints,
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
            state.hub,
            batch_limit=config.compaction_batch_limit,
            sleep_interval=config.compaction_sleep_interval,
            loop=loop,
            spawn=critical_tasks.spawn,
            spawn_optional=spawn,
            metrics=telemetry.mvcc,
            before_delete=events.before_compaction,
            always_hash=config.feature_gates.is_enabled("CompactHashCheck"),
        ),
        index_flush=IndexFlusher(state.store, critical_tasks.spawn, events.maybe_resume_apply),
        index_space=IndexSpaceMonitor(state.backend, state.quota, spawn),
        lease_expiry=expiry,
        lease_checkpoints=checkpointer,
        snapshots=_make_snapshotter(deps, state, consensus, peers, metrics),
        publisher=AttributePublisher(
            name=config.name,
            client_urls=tuple(str(url) for url in config.advertise_client_urls),
            cluster=state.cluster,
            proposer=proposer,
            on_ready=deps.on_published,
        ),
        settings=_make_settings_subscriber(deps, state, consensus),
    )


def _make_snapshotter(
    deps: ServerDependencies,
    state: StateComponents,
    consensus: ConsensusComponents,
    peers: PeerComponents,
    metrics: ApplyMetricsRecorder,
) -> Snapshotter:
    config, boot_state = deps.config, deps.boot_state
    return Snapshotter(
        files=boot_state.snapshots,
        wal=boot_state.wal,
        disk=consensus.writer,
        raft=consensus.raft,
        storage=boot_state.storage,
        cluster=state.cluster,
        snapshot_count=config.snapshot_count,
        catchup_entries=config.snapshot_catchup_entries,
        last_snapshot_index=boot_state.snapshot_index,
        on_fatal_error=deps.events.on_fatal_error,
        # A member that is receiving the database will need the entries that follow it.
        must_retain_log=lambda: peers.snapshot_source.is_retaining_log,
        get_db_size=lambda: min(
            state.backend.size_in_use(), BudgetShares(config.memory_budget).retained_log
        ),
        on_saved=metrics.record_snapshot_save,
        commit_soon=state.backend.commit_soon,
    )


def _make_settings_subscriber(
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
