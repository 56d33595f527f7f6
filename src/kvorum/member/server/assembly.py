"""Creates the parts of a server, in the order in which they depend on each other.

Each function creates one group of parts (see `parts`) and receives the groups created before it, so
no part can be used before it exists. Parts that must call later ones receive methods of
`Reactions`. That object is created first, and connected to the parts last.
"""

from __future__ import annotations

import asyncio
import math
import pickle
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from random import Random
from typing import Final, NamedTuple

from kvorum.common.config import ServerConfig, compaction_retention
from kvorum.common.log import get_logger
from kvorum.common.telemetry import Telemetry
from kvorum.member.alarm import AlarmStore
from kvorum.member.auth import AuthStore
from kvorum.member.lease.lessor import Lessor, LessorLimits
from kvorum.member.membership import RaftCluster
from kvorum.member.mvcc.store import Store
from kvorum.member.mvcc.watch.hub import WatchHub, WatchLimits
from kvorum.member.peer.alone import Alone
from kvorum.member.peer.http_client import HttpClient
from kvorum.member.peer.interface import MakeTransport
from kvorum.member.raft.config import Config as RaftConfig
from kvorum.member.raft.rawnode import RawNode
from kvorum.member.server.apply.answers import Answers
from kvorum.member.server.apply.applier import Applier
from kvorum.member.server.apply.entries import StateMachine
from kvorum.member.server.apply.users import UserEntries
from kvorum.member.server.booted import Booted
from kvorum.member.server.cluster.blame import Blame
from kvorum.member.server.cluster.cluster_work import ClusterWork
from kvorum.member.server.cluster.corruption import CheckedServer, CorruptionChecks
from kvorum.member.server.cluster.departures import Departures
from kvorum.member.server.cluster.downgrade import Downgrades
from kvorum.member.server.cluster.handover import HandOver
from kvorum.member.server.cluster.heartbeats import HeartbeatWatch
from kvorum.member.server.cluster.host import PeerHost
from kvorum.member.server.cluster.leadership import Leadership
from kvorum.member.server.cluster.lease_forward import Leases
from kvorum.member.server.cluster.members import MemberChanges
from kvorum.member.server.cluster.peer_hashes import PeerHashes
from kvorum.member.server.cluster.peerlist import PeerList
from kvorum.member.server.cluster.to_leader import ToLeader
from kvorum.member.server.cluster.versions import ClusterVersion, MemberVersions
from kvorum.member.server.consensus.catchup import CatchUp
from kvorum.member.server.consensus.proposer import Proposer
from kvorum.member.server.consensus.raftnode import RaftNode
from kvorum.member.server.consensus.reads import LinearizableReads
from kvorum.member.server.consensus.request import RequestIds
from kvorum.member.server.disk.diskthread import DiskThread
from kvorum.member.server.disk.kernelsync import KernelSync
from kvorum.member.server.disk.logwriter import LogWriter
from kvorum.member.server.kv.header import HeaderWriter
from kvorum.member.server.kv.longreads import LongReads
from kvorum.member.server.kv.permissions import Permissions
from kvorum.member.server.kv.quota import Quota
from kvorum.member.server.kv.times import WriteTimes
from kvorum.member.server.parts import Consensus, MemberState, Peers, ServerParts, Upkeep, Users
from kvorum.member.server.reactions import Reactions
from kvorum.member.server.repair.checkpoints import Checkpoints
from kvorum.member.server.repair.history import History
from kvorum.member.server.repair.peer_requests import PeerClient
from kvorum.member.server.repair.records import RecordRepairer
from kvorum.member.server.repair.service import RepairService
from kvorum.member.server.repair.startup_check import as_damage, check_small_store, remove_marker
from kvorum.member.server.repair.table_digest import TableDigest
from kvorum.member.server.sidecar.process import Sidecar
from kvorum.member.server.sidecar.questions import Questions
from kvorum.member.server.sidecar.reports import Reporter
from kvorum.member.server.snapshots.install import SnapshotInstaller
from kvorum.member.server.snapshots.sending import SnapshotSource
from kvorum.member.server.snapshots.snapshotter import SnapshotTaker
from kvorum.member.server.upkeep.autocompact import AutoCompactor, policy_for
from kvorum.member.server.upkeep.compaction import Compactions
from kvorum.member.server.upkeep.expiry import LeaseExpiry, LeaseTimes
from kvorum.member.server.upkeep.indexing import Indexing
from kvorum.member.server.upkeep.late import LateCalls
from kvorum.member.server.upkeep.metrics import BatchMetrics
from kvorum.member.server.upkeep.nospace import NoSpaceAlarm
from kvorum.member.server.upkeep.publisher import Publisher
from kvorum.member.server.upkeep.steps import SlowSteps
from kvorum.member.server.upkeep.watches import TimedWatches
from kvorum.member.server.users.callers import Callers
from kvorum.member.server.users.logins import Logins
from kvorum.member.server.users.passwords import Passwords, hash_password
from kvorum.member.server.users.tokenkinds import TokenKind

MAX_APPEND_BYTES: Final = 64 * 1024
"""Maximum size of the log entries in one append message to a follower, in bytes. A single larger
entry is still sent. Encoding a message blocks the event loop, so this limits how long it is
blocked."""
MAX_APPLIED_BYTES: Final = 128 * 1024
"""Maximum size of the committed entries that Raft hands over to be applied at once, in bytes. This
is about 4,000 small entries, which take 20 ms."""
MAX_INFLIGHT_BYTES: Final = 4 * 1024 * 1024
"""Maximum size of the log entries sent to one follower but not yet acknowledged, in bytes. Sending
more would not make a slow follower faster: the entries would only wait in its queues."""


lg = get_logger()


class Surroundings(NamedTuple):
    """The inputs for every group of parts: the server's external dependencies, and its `Reactions`.
    Simulations and tests pass other clocks and networks.

    ``ready`` is called once the cluster knows this member's name and client URLs.
    ``make_transport`` creates the connection to the other members. ``http`` sends HTTP requests to
    them, ``chance`` randomizes election timeouts, and ``unix_time`` returns the seconds since 1970.
    """

    config: ServerConfig
    telemetry: Telemetry
    loop: asyncio.AbstractEventLoop
    booted: Booted
    reactions: Reactions
    ready: Callable[[], None]
    make_transport: MakeTransport
    http: HttpClient
    chance: Random
    unix_time: Callable[[], float]


def open_writer(given: Surroundings) -> LogWriter:
    """Create the writer of the write-ahead log."""
    return LogWriter(
        given.booted.wal,
        DiskThread("kvorum-wal", given.loop),
        # The kernel syncs files while the event loop runs. Without fsync, there is nothing to sync.
        kernel=None if given.config.unsafe_no_fsync else KernelSync.open(given.loop),
        loop=given.loop,
    )


def files_of(booted: Booted, writer: LogWriter) -> ExitStack:
    """Return a stack that closes the log's writer, the log and the database. Each of them is closed
    even if closing another one fails."""
    files = ExitStack()
    # A stack closes in reverse order. First the writer finishes its writes, then the log is closed.
    # The database is closed last, because its lock keeps other processes out of the whole
    # directory.
    files.callback(booted.backend.close)
    files.callback(remove_marker, booted.backend.path)
    files.callback(booted.wal.close)
    files.callback(writer.close)
    return files


@contextmanager
def closed_on_failure(booted: Booted, writer: LogWriter) -> Iterator[None]:
    """Close all files if the ``with`` block raises an exception, so that a failed start leaves
    nothing open."""
    with files_of(booted, writer) as files:
        yield
        files.pop_all()


def make_state(given: Surroundings, wake_watches: Callable[[], None]) -> MemberState:
    """Read the replicated state from the backend into memory. Raises DamagedDatabase."""
    config, backend, cluster = given.config, given.booted.backend, given.booted.cluster
    lessor = Lessor(
        lambda key, value: backend.put("lease", key, value),
        lambda key: backend.delete("lease", key),
        limits=LessorLimits(min_ttl=_min_ttl(config)),
        checkpoints=config.feature_gates.enabled("LeaseCheckpoint"),
        persist=lambda: _persists_checkpoints(config, cluster),
        metrics=given.telemetry.lease,
    )
    store, alarms = Store(backend, lessor), AlarmStore(backend)
    with as_damage(backend):
        digest = TableDigest(backend)
        # Leases before keys: the store attaches each key to its lease as it reads it.
        lessor.restore(value for _, value in backend.range("lease", b"", None))
        store.restore()
        check_small_store(store)
        auth = AuthStore(backend, lambda clear: hash_password(clear, config.bcrypt_cost))
        auth.restore()
        alarms.restore()
    # The gauge reads the value when it is scraped, so changes to users do not have to update it.
    given.telemetry.auth.revision.follow(lambda: auth.revision)
    # Requests, watches and large responses share this object, so the term in their headers changes
    # at the same time.
    header = HeaderWriter(cluster.id, cluster.local)
    limits = WatchLimits(
        fragment_bytes=config.max_message_bytes,
        revision_bytes=config.memory_budget // 4,
        progress_interval=config.watch_progress_notify_interval,
    )
    records = RecordRepairer(store, cluster, PeerClient(given.http, cluster.id))
    long_reads = LongReads(store, header, given.loop)
    long_reads.when_repaired = records.when_repaired
    return MemberState(
        backend=backend,
        cluster=cluster,
        lessor=lessor,
        store=store,
        auth=auth,
        token_kind=TokenKind(config, given.loop.time),
        permissions=Permissions(auth, lessor),
        alarms=alarms,
        quota=Quota(backend, config.quota_backend_bytes),
        header=header,
        # The hub sends history to watchers that start at an old revision, and reads it from the
        # store.
        hub=WatchHub(
            store,
            header.field,
            limits=limits,
            metrics=given.telemetry.mvcc,
            wake=wake_watches,
            now=given.loop.time(),
        ),
        long_reads=long_reads,
        records=records,
        digest=digest,
    )


def make_consensus(given: Surroundings, state: MemberState, writer: LogWriter) -> Consensus:
    """Create the parts that take a write from proposal to application, and those that serve
    linearizable reads. `RaftNode`, which drives the Raft state machine, needs both, so it is
    created last."""
    booted, loop = given.booted, given.loop
    proposer = Proposer(
        # The clock makes the ids of this run differ from those that the member used before its
        # restart.
        RequestIds(state.cluster.local, int(given.unix_time() * 1000)),
        max_request_bytes=given.config.max_request_bytes,
        clock=loop.time,
    )
    # The leader uses these ids to tell the reads of different members apart.
    reads = LinearizableReads(next_id=proposer.ids.next, clock=loop.time)
    machine = StateMachine(
        store=state.store,
        lessor=state.lessor,
        alarms=state.alarms,
        cluster=state.cluster,
        quota=state.quota,
        users=UserEntries(
            state.auth,
            state.token_kind.tokens,
            # The applier is created a few lines below, because it needs the state machine. Entries
            # about users need its current position.
            applied=lambda: applier.index,
            clock=state.token_kind.clock,
            checking_changed=lambda: applier.follow_users(),
        ),
        permissions=state.permissions,
    )
    applier = Applier(machine, state.cluster, store=state.store, proposer=proposer)
    # The log is replayed from here: the backend already contains everything up to this entry.
    applier.index, applier.term = booted.applied, booted.term
    applier.conf_state = booted.storage.initial_state()[1]
    raft = RaftNode(
        node=RawNode(_raft_config(given)),
        storage=booted.storage,
        wal=booted.wal,
        writer=writer,
        applier=applier,
        proposer=proposer,
        reads=reads,
        observer=given.reactions,
        # `make_peers` replaces this with the real transport. That transport calls a `PeerHost`,
        # which needs this object.
        transport=Alone(),
        loop=loop,
    )
    return Consensus(writer, proposer, reads, applier, raft)


def _raft_config(given: Surroundings) -> RaftConfig:
    return RaftConfig(
        id=given.booted.cluster.local,
        storage=given.booted.storage,
        applied=given.booted.applied,
        election_tick=given.config.election_ticks,
        max_size_per_msg=MAX_APPEND_BYTES,
        max_apply_size=MAX_APPLIED_BYTES,
        max_inflight_bytes=MAX_INFLIGHT_BYTES,
        # A leader that cannot reach a majority for an election timeout steps down, so that its
        # clients look for another member (thesis, section 6.2).
        check_quorum=True,
        pre_vote=given.config.pre_vote,
        logger=lg.bind(logger="raft"),
        rng=given.chance,
    )


def make_peers(given: Surroundings, state: MemberState, consensus: Consensus) -> Peers:
    """Create the parts that exchange messages and snapshots with the other members, and give Raft
    its transport."""
    config, loop, cluster, raft = given.config, given.loop, state.cluster, consensus.raft
    reactions = given.reactions
    source = SnapshotSource(cluster, state.backend, loop)
    # A received snapshot passes through these parts in order: the transport, `PeerHost`, this
    # installer, and `Reactions`, which makes all parts read the new state.
    installer = SnapshotInstaller(
        files=given.booted.snapshots,
        backend=state.backend,
        loop=loop,
        restore=reactions.take_over,
        done=raft.installed,
        failed=reactions.failed,
        in_progress=given.telemetry.server.snapshot_applying,
    )
    host = PeerHost(
        cluster=cluster, raft=raft, installer=installer, source=source, on_removed=reactions.removed
    )
    raft.transport = given.make_transport(host)
    late = given.telemetry.server.late_heartbeats
    return Peers(
        list=PeerList(cluster, raft.transport),
        heartbeats=HeartbeatWatch(config.tick, loop.time, late),
        blame=Blame(raft, cluster, config.election_timeout / 1000),
        source=source,
        installer=installer,
        host=host,
        departures=Departures(cluster, raft.transport.active_since, loop.time),
    )


def make_upkeep(
    given: Surroundings, state: MemberState, consensus: Consensus, peers: Peers
) -> Upkeep:
    """Create the periodic work, the metrics, and the logging of slow requests."""
    booted, reactions, spawn = given.booted, given.reactions, given.reactions.tasks.spawn
    config, loop, telemetry = given.config, given.loop, given.telemetry
    proposer, raft = consensus.proposer, consensus.raft
    steps = SlowSteps(loop.time)
    metrics = BatchMetrics(telemetry, config.warning_apply_duration, steps)
    checkpoints = config.feature_gates.enabled("LeaseCheckpoint")
    expiry = LeaseExpiry(
        state.lessor, proposer, checkpoints=checkpoints, own_principal=state.auth.own_principal
    )
    # Followers do not expire leases, so this counts only those revoked while this member was
    # leader.
    telemetry.lease.expired.follow(lambda: expiry.expired)
    return Upkeep(
        metrics=metrics,
        watches=TimedWatches(state.hub, telemetry.client),
        steps=steps,
        # The proposer already knows which requests are waiting, so nothing is recorded per request.
        late=LateCalls(
            proposer,
            config.warning_unary_request_duration,
            config.tick,
            steps=steps,
            clock=loop.time,
        ),
        no_space=NoSpaceAlarm(state.cluster.local, state.alarms, state.quota, proposer),
        compactions=Compactions(
            state.store,
            batch_limit=config.compaction_batch_limit,
            pause=config.compaction_sleep_interval,
            loop=loop,
            spawn=spawn,
            failed=reactions.failed,
            metrics=telemetry.mvcc,
        ),
        indexing=Indexing(state.store, spawn, reactions.made_room, reactions.failed),
        expiry=expiry,
        snapshots=SnapshotTaker(
            files=booted.snapshots,
            wal=booted.wal,
            disk=consensus.writer,
            raft=raft,
            storage=booted.storage,
            cluster=state.cluster,
            count=config.snapshot_count,
            keep=config.snapshot_catchup_entries,
            last=booted.snapshot_index,
            failed=reactions.failed,
            # A member that is receiving the database will need the entries that follow it.
            holding=lambda: peers.source.holds_log,
            stored=lambda: min(state.backend.size_in_use(), config.memory_budget // 2),
            saved=metrics.snapshot_saved,
            commit_soon=state.backend.commit_soon,
        ),
        publisher=Publisher(
            name=config.name,
            client_urls=tuple(str(url) for url in config.advertise_client_urls),
            cluster=state.cluster,
            proposer=proposer,
            ready=given.ready,
        ),
        autocompactor=_autocompactor(config, state, consensus, loop.time),
    )


def _autocompactor(
    config: ServerConfig, state: MemberState, consensus: Consensus, clock: Callable[[], float]
) -> AutoCompactor | None:
    mode, store = config.auto_compaction_mode, state.store
    # The policy starts at the current revision, because the age of older revisions is unknown.
    policy = policy_for(mode, compaction_retention(config), clock(), store.rev)
    if policy is None:
        return None
    raft, proposer = consensus.raft, consensus.proposer
    return AutoCompactor(policy, mode, store=store, raft=raft, proposer=proposer, clock=clock)


def make_cluster_work(
    given: Surroundings, state: MemberState, consensus: Consensus, upkeep: Upkeep
) -> ClusterWork:
    """Create the parts that handle requests between members over HTTP: membership changes, lease
    renewals and versions."""
    config, loop, cluster, raft = given.config, given.loop, state.cluster, consensus.raft
    proposer, reads, spawn = consensus.proposer, consensus.reads, given.reactions.tasks.spawn
    # Raft itself aborts a leadership transfer after one election timeout (thesis, section 3.10).
    patience = 2 * config.election_timeout / 1000
    leadership = Leadership(raft=raft, cluster=cluster, reads=reads, tick=config.tick, loop=loop)
    catch_up = CatchUp(raft, consensus.applier, given.reactions.feed)
    to_leader = ToLeader(given.http, leadership, config.request_timeout, loop)
    versions = MemberVersions(cluster, given.http, config.request_timeout)
    return ClusterWork(
        config,
        cluster,
        raft,
        applier=consensus.applier,
        expiry=upkeep.expiry,
        publisher=upkeep.publisher,
        backend=state.backend,
        leadership=leadership,
        hand_over=HandOver(raft, cluster, loop, tick=config.tick, patience=patience, spawn=spawn),
        members=MemberChanges(
            cluster=cluster,
            raft=raft,
            catch_up=catch_up,
            to_leader=to_leader,
            metrics=given.telemetry.server,
            strict=config.strict_reconfig_check,
            tick=config.tick,
            wall_clock=given.unix_time,
            loop=loop,
        ),
        leases=Leases(
            lessor=state.lessor,
            proposer=proposer,
            leadership=leadership,
            catch_up=catch_up,
            to_leader=to_leader,
            fast=config.feature_gates.enabled("FastLeaseKeepAlive"),
            now=loop.time,
        ),
        cluster_version=ClusterVersion(
            cluster=cluster, proposer=proposer, members=versions, spawn=spawn
        ),
        downgrades=Downgrades(cluster=cluster, proposer=proposer, reads=reads, members=versions),
        spawn=spawn,
        snapshots=upkeep.snapshots,
        clock=loop.time,
    )


def let_follow(given: Surroundings, parts: ServerParts, reporter: Reporter) -> None:
    """Subscribe every part that reacts to applied batches.

    The order matters. `Answers` comes first, so that a client receives the response to its write
    before watchers see the change. `Answers` also marks the revisions that long responses have yet
    to read, and `Compactions`, which comes later, must not delete these.
    """
    state, consensus, upkeep = parts.state, parts.consensus, parts.upkeep
    raft, clock, feed = consensus.raft, given.loop.time, given.reactions.feed
    times = WriteTimes(given.telemetry.server, clock)
    # `Answers` counts a request when it responds to it. It never responds to a request that has
    # timed out, even if that request is applied later.
    consensus.proposer.given_up = times.given_up
    feed.subscribe(
        Answers(
            consensus.proposer,
            state.header,
            times=times,
            long_reads=state.long_reads,
            refuse_for_space=upkeep.no_space.refuse,
            report=given.reactions.report,
        ),
        upkeep.watches,
        upkeep.metrics,
        upkeep.snapshots,
        # These come last, because nothing waits for them.
        parts.repair.checkpoints,
        parts.repair.history,
        reporter.writes,
        reporter,
    )
    feed.subscribe_to_news(
        LeaseTimes(
            state.lessor,
            lambda: raft.term if raft.is_leader else None,
            clock=clock,
            extend=given.config.election_timeout / 1000,
        ),
        upkeep.compactions,
        parts.peers.list,
        parts.cluster_work,
        parts.repair,
    )
    given.reactions.sync_listeners.append(reporter.synced)
    given.reactions.leader_listeners.append(reporter.leader_changed)


def make_users(given: Surroundings, state: MemberState, consensus: Consensus) -> Users:
    """Create the parts that identify users and log clients in."""
    config, auth, kind = given.config, state.auth, state.token_kind
    return Users(
        callers=Callers(
            auth,
            kind.tokens,
            state.permissions,
            # Without this flag, anyone could present a certificate with any name.
            by_certificate=config.client_cert_auth,
            clock=kind.clock,
        ),
        logins=Logins(
            auth,
            state.permissions,
            # While password hashing occupies all processors, syncs of the log in the kernel would
            # have to wait for one of them. So the writer is notified, and syncs in its own thread
            # meanwhile.
            Passwords(config.bcrypt_cost, given.loop, crowd=consensus.writer.crowd),
            kind=kind,
            proposer=consensus.proposer,
            reads=consensus.reads,
        ),
    )


def make_sidecar(given: Surroundings, parts: ServerParts) -> tuple[Reporter, Sidecar]:
    """Create what reports to the sidecar process, and what runs that process."""
    reporter = Reporter(parts, given.telemetry, given.unix_time)
    questions = Questions(
        parts,
        given.config,
        given.http,
        given.telemetry,
        clock=given.loop.time,
        unix_time=given.unix_time,
        # The sidecar is created a few lines below.
        open_there=lambda: sidecar.ask("open files"),
    )
    cluster = parts.state.cluster
    parts.state.records.on_repaired = reporter.mended
    sidecar = Sidecar(
        reporter,
        first=(pickle.dumps(given.config), (cluster.local, cluster.id, given.unix_time())),
        handlers=questions.handlers(),
        on_end=questions.forget_readers,
    )
    if given.config.backup_to:
        parts.upkeep.compactions.prepare = sidecar.compacting
    return reporter, sidecar


def make_corruption_checks(
    given: Surroundings, state: MemberState, consensus: Consensus
) -> CorruptionChecks:
    """Create the checks that all members have the same keys."""
    config, cluster = given.config, state.cluster
    compact = config.feature_gates.enabled("CompactHashCheck")
    return CorruptionChecks(
        CheckedServer(
            cluster=cluster,
            store=state.store,
            raft=consensus.raft,
            proposer=consensus.proposer,
            reads=consensus.reads,
            peers=PeerHashes(cluster, given.http, config.request_timeout),
        ),
        interval=config.corrupt_check_time,
        compact_interval=config.compact_hash_check_time if compact else 0.0,
    )


def make_repair(
    given: Surroundings,
    state: MemberState,
    consensus: Consensus,
    *,
    host: PeerHost,
    members: MemberChanges,
    corruption: CorruptionChecks,
) -> RepairService:
    """Create the parts that detect and repair damage."""
    applier, metrics = consensus.applier, given.telemetry.server
    checkpoints = Checkpoints(
        state.digest,
        applier,
        state.backend,
        revision=lambda: state.store.rev,
        new_epoch=lambda: given.chance.getrandbits(53),
    )
    repair = RepairService(
        config=given.config,
        removed_by_log=given.booted.removed_by_log,
        manifest=given.booted.manifest,
        store=state.store,
        cluster=state.cluster,
        alarms=state.alarms,
        raft=consensus.raft,
        reads=consensus.reads,
        members=members,
        host=host,
        checkpoints=checkpoints,
        history=History(consensus.raft.core.log, applier, state.backend, lambda: state.store.rev),
        records=state.records,
        peers=PeerClient(given.http, state.cluster.id),
        tasks=given.reactions.tasks,
        unix_time=given.unix_time,
        raise_alarm=corruption.raise_alarm,
        failed=given.reactions.failed,
    )
    if given.booted.was_converted:
        repair.record_baseline()
    metrics.repaired.follow(lambda: state.records.repaired)
    metrics.agreed.follow(lambda: repair.agreed)
    metrics.scrubbed.follow(lambda: repair.manifest.facts.last_scrub)
    return repair


def _persists_checkpoints(config: ServerConfig, cluster: RaftCluster) -> bool:
    """Whether lease checkpoints are stored in the backend. Members before 3.6 do not store them,
    and the databases of all members must be equal, so this depends on the cluster version."""
    version = tuple(int(part) for part in (cluster.version or "0").split("."))
    return config.feature_gates.enabled("LeaseCheckpointPersist") or version >= (3, 6)


def _min_ttl(config: ServerConfig) -> int:
    """Return the shortest TTL that a lease can have, in seconds. It is one and a half election
    timeouts, as in etcd, so that a lease survives a change of leader."""
    # Like etcd, round down to whole ticks first, and then up to whole seconds.
    return math.ceil(3 * config.election_ticks // 2 * config.heartbeat_interval / 1000)
