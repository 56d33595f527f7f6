"""Connects the sidecar and the subscribers of applied batches, once all components exist."""

from __future__ import annotations

import pickle
from typing import TYPE_CHECKING

from kvorum._common.metrics.definitions import AutopilotMetrics
from kvorum._member.ipc import to_sidecar
from kvorum._member.server.authn.revocation import WatchRevoker
from kvorum._member.server.components import (
    ServerComponents,
)
from kvorum._member.server.leadership.lost_proposals import LostProposalDetector
from kvorum._member.server.maintenance.lease_expiry import (
    LeaseExpiryClockStarter,
)
from kvorum._member.server.repair.peer_client import PeerClient
from kvorum._member.server.responses.responder import Responder
from kvorum._member.server.sidecar.activity_reporter import ActivityReporter
from kvorum._member.server.sidecar.ipc_handlers import SidecarIpcHandlers
from kvorum._member.server.sidecar.supervisor import SidecarSupervisor
from kvorum._member.server.wiring.dependencies import ServerDependencies

if TYPE_CHECKING:
    from kvorum._member.server.autopilot.agent import AutopilotAgent


def make_sidecar(
    deps: ServerDependencies, components: ServerComponents
) -> tuple[SidecarSupervisor, AutopilotAgent | None]:
    """Create the sidecar's supervisor, and the server's part of the autopilot unless it is off.
    They call each other, so the lambdas refer to objects that are created further down."""
    config, cluster = deps.config, components.state.cluster
    reporter = ActivityReporter(components, deps.telemetry, deps.unix_time, deps.authors)
    agent, autopilot_handlers = None, []
    if config.autopilot:
        from kvorum._member.server.autopilot.agent import AutopilotAgent
        from kvorum._member.server.autopilot.executor import AutopilotExecutor

        agent = AutopilotAgent(
            components=components,
            config=config,
            peers=PeerClient(deps.http, cluster.id),
            tasks=deps.events.tasks,
            metrics=AutopilotMetrics(deps.telemetry.registry),
            record_event=reporter.on_autopilot_event,
            get_status=lambda: handlers.get_status(),
            fetch_archived_revision=lambda: sidecar.call(to_sidecar.ARCHIVED_REVISION),
            clock=deps.loop.time,
        )
        autopilot_handlers = AutopilotExecutor(agent).get_handlers()
    handlers: SidecarIpcHandlers = SidecarIpcHandlers(
        components,
        config,
        deps.http,
        deps.telemetry,
        clock=deps.loop.time,
        unix_time=deps.unix_time,
        open_in_sidecar=lambda: sidecar.call(to_sidecar.OPEN_FILES),
        encode_autopilot_report=lambda: (
            agent.build_autopilot_report().SerializeToString() if agent else b""
        ),
    )
    sidecar: SidecarSupervisor = SidecarSupervisor(
        reporter,
        init_args=(pickle.dumps(config), (cluster.local, cluster.id, deps.unix_time())),
        handlers=[*handlers.get_handlers(), *autopilot_handlers],
        on_exit=handlers.clear_stale_readers,
        takes_backups=bool(config.backup_to),
    )
    return sidecar, agent


def subscribe_to_applied_batches(
    deps: ServerDependencies, components: ServerComponents, reporter: ActivityReporter
) -> None:
    """Subscribe the components that react to applied batches. `ApplyWaiter` and the API's
    `InterceptorChain` subscribe themselves.

    The order matters. `Responder` comes first, so that a client receives the response
    to its write before watchers see the change. `Responder` also pins the revisions
    that large responses have yet to read, and `CompactionRunner`, which comes later, must not
    delete these. `WatchRevoker` ends forbidden watches before they see the batch.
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
        WatchRevoker(state.auth, state.hub),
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
        maintenance.lease_checkpoints,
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
