"""Creates the components that compare the members' data, and repair it."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from kvorum._member.server.cluster.peer_hashes import PeerHashClient
from kvorum._member.server.cluster.transport_callbacks import TransportCallbacks
from kvorum._member.server.components import (
    ConsensusComponents,
    StateComponents,
)
from kvorum._member.server.repair.compare.checkpoints import CheckpointTracker
from kvorum._member.server.repair.compare.corruption import (
    WHOLE_CLUSTER_ID,
    CorruptionCheckDependencies,
    CorruptionChecker,
)
from kvorum._member.server.repair.compare.divergence import DivergenceMonitor
from kvorum._member.server.repair.compare.peer_comparison import PeerComparator
from kvorum._member.server.repair.compare.scrubber import Scrubber
from kvorum._member.server.repair.former_members import FormerMemberDetector
from kvorum._member.server.repair.log_loss import LogLossDetector
from kvorum._member.server.repair.peer_client import PeerClient
from kvorum._member.server.repair.serve_db import DatabaseSender
from kvorum._member.server.repair.service import RepairService
from kvorum._member.server.wiring.dependencies import ServerDependencies
from kvorum._wire.pb import etcdserverpb as pb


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
            would_stop_for=former_members.would_stop_for,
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
