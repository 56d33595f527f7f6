"""Starts, runs and stops one member. Its parts are created in `assembly`."""

from __future__ import annotations

import asyncio
import os
import time
from collections.abc import Callable
from contextlib import ExitStack, suppress
from functools import partial
from random import Random
from typing import Final

from kvorum.common import errors
from kvorum.common.config import ServerConfig
from kvorum.common.config.diskfacts import DiskFacts
from kvorum.common.failures import counted
from kvorum.common.h2.server.budget import MemoryBudget
from kvorum.common.h2.server.http import HttpHandler
from kvorum.common.telemetry import Telemetry
from kvorum.common.types import MemberID
from kvorum.member.backend import BackendError, CorruptRecord
from kvorum.member.ipc.lastwords import PATH as LAST_WORDS_PATH
from kvorum.member.peer.http_client import HttpClient
from kvorum.member.peer.interface import MakeTransport
from kvorum.member.server import assembly
from kvorum.member.server.assembly import Surroundings
from kvorum.member.server.booted import Booted
from kvorum.member.server.cluster.firstticks import skip_first_ticks
from kvorum.member.server.cluster.own_paths import for_members
from kvorum.member.server.cluster.peer_routes import PeerRoutes
from kvorum.member.server.errors import StartError
from kvorum.member.server.parts import ServerParts
from kvorum.member.server.reactions import Reactions
from kvorum.member.server.sidecar.process import INTERVAL as SIDECAR_INTERVAL
from kvorum.member.server.sidecar.requests import SidecarRequests
from kvorum.member.server.snapshots.snapshotter import PURGE_INTERVAL, PURGE_PAUSE_SECONDS
from kvorum.member.server.tasks import Tasks
from kvorum.member.server.upkeep.expiry import INTERVAL as EXPIRY_INTERVAL
from kvorum.member.server.upkeep.metrics import follow_budget
from kvorum.member.server.users.callers import INTERVAL as CALLERS_INTERVAL
from kvorum.member.server.users.tokenkinds import LOOK_INTERVAL as KEYS_INTERVAL
from kvorum.member.wal.errors import WALError, WriteFailed

SWEEP_INTERVAL: Final = 0.5
"""Seconds between two checks for requests that have timed out."""
LAST_WRITES_SECONDS: Final = 5.0
"""Seconds that a stopping member waits for the log's disk to finish its last writes."""


class Server:
    """A member without its listeners for clients and peers, which `embed` adds. It must be created
    inside a running event loop.

    `start` makes the member take part in the cluster. ``ready`` is set once the cluster knows this
    member's name and client URLs, and its data was compared with that of the other members.
    ``failure`` receives the reason if the member cannot continue.
    """

    def __init__(
        self,
        config: ServerConfig,
        telemetry: Telemetry,
        booted: Booted,
        *,
        make_transport: MakeTransport,
        http: HttpClient,
        chance: Random | None = None,
        unix_time: Callable[[], float] = time.time,
    ) -> None:
        """Create all parts. From then on, the server owns the files of ``booted``.

        Args:
            make_transport: creates the connection to the other members.
            http: sends HTTP requests to other members.
            chance: the source of random election timeouts.
            unix_time: returns the seconds since 1970.

        Raises:
            StartError, WALError, BackendError: the data directory cannot be used.
        """
        self.config = config
        self.telemetry = telemetry
        self.loop = loop = asyncio.get_running_loop()
        self.id: MemberID = booted.cluster.local
        self.ready = asyncio.Event()
        self._published = asyncio.Event()
        self.failure: asyncio.Future[BaseException] = loop.create_future()
        self.tasks = Tasks(loop)
        self.budget = MemoryBudget(config.memory_budget)
        """The memory that all listeners share."""
        follow_budget(telemetry.memory, self.budget)
        self.reactions = Reactions(
            self.tasks,
            self.failure,
            telemetry.disk,
            clock=loop.time,
            report=counted(telemetry.server.serving_failures),
        )
        self._booted = booted
        self._stopping = False
        given = Surroundings(
            config=config,
            telemetry=telemetry,
            loop=loop,
            booted=booted,
            reactions=self.reactions,
            ready=self._published.set,
            make_transport=make_transport,
            http=http,
            # Members with the same sequence of timeouts would keep campaigning at the same moments.
            chance=chance or Random(os.urandom(16)),
            unix_time=unix_time,
        )
        self._assemble(given)

    def _assemble(self, given: Surroundings) -> None:
        reactions, writer = given.reactions, assembly.open_writer(given)
        with assembly.closed_on_failure(given.booted, writer):
            self.state = state = assembly.make_state(given, self._wake_watches)
            self.consensus = consensus = assembly.make_consensus(given, state, writer)
            self.peers = peers = assembly.make_peers(given, state, consensus)
            self.upkeep = upkeep = assembly.make_upkeep(given, state, consensus, peers)
            self.cluster_work = work = assembly.make_cluster_work(given, state, consensus, upkeep)
            self.users = users = assembly.make_users(given, state, consensus)
            self.corruption = assembly.make_corruption_checks(given, state, consensus)
            self.repair = repair = assembly.make_repair(
                given,
                state,
                consensus,
                host=peers.host,
                members=work.members,
                corruption=self.corruption,
            )
            parts = ServerParts(state, consensus, peers, upkeep, work, users, repair)
            reactions.connect(parts)
            self.reporter, self.sidecar = assembly.make_sidecar(given, parts)
            self.insight = SidecarRequests(self.sidecar, state)
            self.disk = DiskFacts(given.config)
            assembly.let_follow(given, parts, self.reporter)
            # Connected last, because a commit is reported to parts that must exist by then.
            backend = state.backend
            backend.pre_commit = reactions.before_commit
            backend.on_commit = reactions.after_commit
            backend.on_fatal = reactions.failed
            backend.observe = reactions.observed

    async def check_log(self) -> None:
        """Ask the other members whether this one may take part under its ID. Call this before
        `start`. Raises LostLog or BadDataDirectory, and then the server is stopped."""
        try:
            await self.repair.check_log()
        except StartError as error:
            self.repair.manifest.record_failure(error)
            await self.stop()
            raise

    def start(self) -> None:
        """Apply the log entries that the backend lacks, join consensus, and start the periodic
        work."""
        config, cluster, raft = self.config, self.state.cluster, self.consensus.raft
        # A member that joins has no member list yet. It gets the other members from
        # `bootstrap.join`.
        self.peers.list.meet((*self._booted.remotes, *cluster.others()))
        raft.start()
        # The member had applied its own removal, but was restarted before it stopped.
        if self.id in cluster.removed:
            self.reactions.leave_soon()
        # A sole voter campaigns immediately, so there is no timeout to shorten.
        others = self.consensus.applier.conf_state.voters != (self.id,)
        if others and config.initial_election_tick_advance:
            self.tasks.spawn(skip_first_ticks(raft, cluster, config.election_ticks))
        # The previous run may have stopped in the middle of a compaction.
        self.upkeep.compactions.restore()
        # If the start had to read all records, part of the index is only in memory.
        self.upkeep.indexing.look()
        self._start_chores()
        # The initial check runs earlier, in `embed`, because a corrupt member must not serve.
        self.corruption.start(self.tasks.spawn)
        self.repair.start(self._published, self.ready.set)

    def _start_chores(self) -> None:
        """Start all periodic work."""
        every, autocompactor = self.tasks.every, self.upkeep.autocompactor
        every(self.config.tick, self._tick)
        every(SWEEP_INTERVAL, self._sweep)
        every(SWEEP_INTERVAL, self.peers.departures.look)
        every(EXPIRY_INTERVAL, self.cluster_work.expire_leases)
        every(PURGE_INTERVAL, self._purge)
        every(CALLERS_INTERVAL, self.users.callers.tick)
        every(KEYS_INTERVAL, self.state.token_kind.look)
        every(SIDECAR_INTERVAL, self.sidecar.tick)
        for interval, chore in self.cluster_work.chores():
            every(interval, chore)
        if autocompactor is not None:
            every(autocompactor.interval, autocompactor.check)
        self._tell_progress()

    async def abdicate(self) -> None:
        """After a failure, let another member take over without waiting for an election timeout."""
        assert self.failure.done()
        self.tasks.cancel_timers()
        if self.state.lessor.primary:
            self.state.lessor.demote()  # the next leader would not know about renewals
        await self.cluster_work.hand_over.after_failure()

    async def stop(self) -> None:
        """Fail all waiting requests, write everything to disk, and close the files.

        Raises:
            WALError, BackendError: not everything could be written. The files are closed anyway,
                unless the log's disk hangs: then they stay open and locked until the process exits.
        """
        if self._stopping:
            return
        self._stopping = True
        try:
            await self._stop_working()
        except BaseException:
            self._stopping = False  # the files are still open, so the next call must try again
            raise
        await self._close_files()

    async def _stop_working(self) -> None:
        consensus = self.consensus
        # Reject clients first, so that they switch to another member while this one stops.
        consensus.proposer.close(errors.Stopped)
        consensus.reads.close(errors.Stopped)
        # Ticks and messages continue here: without them, no other member could take over as leader.
        if not self.failure.done():
            await self.cluster_work.hand_over.run()
        # Nothing below may start new work, and everything that reads or writes must finish before
        # the files are closed.
        self.tasks.cancel_timers()
        consensus.raft.stop()
        self.repair.stop()
        await consensus.raft.transport.close()
        await self.peers.installer.stop()
        await self.sidecar.stop()
        self.users.logins.passwords.close()
        await self.tasks.stop()
        self.state.long_reads.stop()

    async def _close_files(self) -> None:
        consensus = self.consensus
        files = assembly.files_of(self._booted, consensus.writer)
        if self.failure.done():
            # After a failure, nothing more is committed, because a change may be half done in
            # memory. The log contains every acknowledged write.
            with suppress(WALError, BackendError):  # their errors were reported
                files.close()
        else:
            with files:
                consensus.raft.log_state()
                await self._last_writes(files)
                consensus.writer.close()
                await self.state.backend.commit()

    async def _last_writes(self, files: ExitStack) -> None:
        """Wait until the log's disk has finished. If it hangs, its thread cannot be stopped. In
        that case ``files`` stay open, as after a crash, and no acknowledged write is lost.

        Raises:
            WriteFailed: the disk did not respond within `LAST_WRITES_SECONDS`.
        """
        ended = asyncio.Event()
        # The writer works in order, so this empty job finishes after all earlier writes.
        self.consensus.writer.submit(lambda: None, lambda _: ended.set())
        try:
            await asyncio.wait_for(ended.wait(), LAST_WRITES_SECONDS)
        except TimeoutError:
            files.pop_all()
            wal = self._booted.wal
            wal.failed = WriteFailed(wal.directory, "the disk is not responding")
            raise wal.failed from None

    def peer_routes(self) -> dict[str, HttpHandler]:
        """Return the handlers for the plain HTTP requests of other members, by path."""
        cluster_work = self.cluster_work
        served = PeerRoutes(
            cluster=self.state.cluster,
            store=self.state.store,
            members=cluster_work.members,
            leases=cluster_work.leases,
            reads=self.consensus.reads,
            storage_version=cluster_work.storage_version,
            check_root=self.users.callers.check_root,
        )
        own_routes = {
            **self.repair.peer_routes(),
            **self.insight.peer_routes(),
            LAST_WORDS_PATH: self.peers.departures.answer,
        }
        guarded = partial(for_members, self.config, self.state.cluster)
        return served.by_path() | {path: guarded(one) for path, one in own_routes.items()}

    # Periodic work

    def _tick(self) -> None:
        """Advance Raft's clock by one tick, which is `--heartbeat-interval` long."""
        consensus = self.consensus
        # Before Raft's tick: if the process was suspended, this member must notice before it acts
        # as the leader.
        self.cluster_work.leadership.ticked()
        consensus.raft.tick()
        self.upkeep.late.look()
        consensus.reads.expire(self.loop.time(), self.config.request_timeout)

    def _sweep(self) -> None:
        """Fail the requests that have timed out, and publish this member's name again if that
        request was lost."""
        oldest = self.loop.time() - self.config.request_timeout
        self.consensus.proposer.expire(oldest, self.peers.blame.late)
        if self.consensus.raft.leader:
            self.upkeep.publisher.attempt()

    def _purge(self) -> None:
        """Delete old ``.snap`` and ``.wal`` files, keeping as many as ``--max-snapshots`` and
        ``--max-wals`` allow."""
        if self.repair.manifest.facts.is_rebuilding:
            return  # after an interruption, the whole log is needed again
        self.upkeep.snapshots.purge(
            self.config.max_snapshots,
            self.config.max_wals,
            lambda: self.tasks.later(PURGE_PAUSE_SECONDS, self._purge),
        )

    # Watches

    def _wake_watches(self) -> None:
        """Schedule the next step for watches that need to read history. Each step takes one turn of
        the event loop, so that requests are served in between."""
        self.loop.call_soon(self._sync_watches)

    def _sync_watches(self) -> None:
        try:
            # There is more to read: continue in the next turn.
            if self.upkeep.watches.sync_step():
                self._wake_watches()
        except CorruptRecord as damage:
            self.state.records.when_repaired(damage, self._resume_watches)
        except Exception as error:
            self.reactions.report("catching up watches", error)

    def _resume_watches(self, is_repaired: bool) -> None:
        if is_repaired:
            self._sync_watches()
        else:
            self.state.hub.break_off()  # so that clients watch at another member

    def _tell_progress(self) -> None:
        """Send the progress notices that are due. The hub returns the delay until the next ones."""
        pause = self.upkeep.watches.tick(self.loop.time())
        self.tasks.later(pause, self._tell_progress)
