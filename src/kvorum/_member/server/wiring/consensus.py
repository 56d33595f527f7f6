"""Creates Raft, the components on either side of it, and its connection to the other members."""

from __future__ import annotations

from typing import Final

from kvorum._common.log import get_logger
from kvorum._member.peer.null_transport import NullTransport
from kvorum._member.raft.config import Config as RaftConfig
from kvorum._member.raft.rawnode import RawNode
from kvorum._member.server.apply.applier import Applier
from kvorum._member.server.apply.auth_applier import AuthApplier
from kvorum._member.server.apply.state_machine import StateMachine
from kvorum._member.server.cluster.peer_exit_reports import ExitReportStore
from kvorum._member.server.cluster.transport_callbacks import TransportCallbacks
from kvorum._member.server.cluster.transport_peers import TransportPeerUpdater
from kvorum._member.server.components import (
    ConsensusComponents,
    PeerComponents,
    StateComponents,
)
from kvorum._member.server.consensus.linearizable_reads import LinearizableReadQueue
from kvorum._member.server.consensus.proposer import Proposer
from kvorum._member.server.consensus.raftnode import RaftNode
from kvorum._member.server.consensus.request_codec import RequestIdGenerator
from kvorum._member.server.disk.wal_writer import WALWriter
from kvorum._member.server.leadership.fast_failover import FastFailover
from kvorum._member.server.leadership.late_heartbeats import LateHeartbeatDetector
from kvorum._member.server.leadership.timeout_cause import TimeoutClassifier
from kvorum._member.server.leadership.tracker import LeaderTracker
from kvorum._member.server.leadership.transfer import LeaderTransfer
from kvorum._member.server.repair.cluster_lineage import LineageTracker
from kvorum._member.server.repair.log_loss import AckTracker
from kvorum._member.server.responses.latency_metrics import (
    ReadLatencyRecorder,
    WriteLatencyRecorder,
)
from kvorum._member.server.snapshots.install import SnapshotInstaller
from kvorum._member.server.snapshots.sender import SnapshotSource
from kvorum._member.server.wiring.dependencies import ServerDependencies

MAX_APPEND_BYTES: Final = 64 * 1024
"""Maximum size of the log entries in one append message to a follower, in bytes. A single larger
entry is still sent. Encoding a message blocks the event loop, so this limits how long it is
blocked."""
MAX_APPLY_BATCH_BYTES: Final = 512 * 1024
"""Maximum size of the committed entries that Raft hands over to be applied at once, in bytes. Small
entries reach `apply_driver.BATCH_ALIGNMENT` first."""
MAX_INFLIGHT_BYTES: Final = 4 * 1024 * 1024
"""Maximum size of the log entries sent to one follower but not yet acknowledged, in bytes. Sending
more would not make a slow follower faster: the entries would only wait in its queues."""

lg = get_logger()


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
    proposer.get_alarm_error = state_machine.get_alarm_error
    proposer.wait_for_current_state = reads.read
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
        confirms_own_reads=True,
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
        on_installed=raft.applying.on_snapshot_installed,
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
