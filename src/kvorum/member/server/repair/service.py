"""Connects the parts that detect and repair damage while a member runs, and acts on what they
find."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine, Sequence
from contextlib import suppress
from dataclasses import dataclass
from itertools import chain
from pathlib import Path
from typing import Any, Final

from kvorum.common import errors
from kvorum.common.config import ServerConfig
from kvorum.common.h2.server.http import HttpHandler, HttpRequest, HttpResult, text_response
from kvorum.common.log import get_logger
from kvorum.common.pb import etcdserverpb as pb
from kvorum.common.types import Index, MemberID
from kvorum.member.alarm import AlarmStore
from kvorum.member.backend import BackendError, CorruptError, CorruptRecord
from kvorum.member.membership import ClusterMember, RaftCluster
from kvorum.member.mvcc.integrity import content_checksum
from kvorum.member.mvcc.store import Store
from kvorum.member.server.cluster.corruption import WHOLE_CLUSTER
from kvorum.member.server.cluster.host import PeerHost
from kvorum.member.server.cluster.members import MemberChanges
from kvorum.member.server.consensus.applied import Applied
from kvorum.member.server.consensus.awaited import RequestFailed, until_fresh
from kvorum.member.server.consensus.raftnode import RaftNode
from kvorum.member.server.consensus.reads import LinearizableReads
from kvorum.member.server.errors import BadDataDirectory, DivergedDatabase, IncompleteLog
from kvorum.member.server.repair import advice, comparison, log_loss, records, rejoin, serve_db
from kvorum.member.server.repair.checkpoints import Checkpoint, Checkpoints
from kvorum.member.server.repair.history import History
from kvorum.member.server.repair.majority import Outcome, Verdict
from kvorum.member.server.repair.manifest import Manifest
from kvorum.member.server.repair.peer_requests import PeerClient
from kvorum.member.server.repair.scrubber import Scrubber
from kvorum.member.server.tasks import Tasks
from kvorum.member.wal.names import has_first_segment

COMPARE_INTERVAL_SECONDS: Final = 2.0
CONFIRM_SECONDS: Final = 0.1
"""A difference is confirmed by a second comparison after this long, in which all members have the
same checkpoint."""
ALARM_AFTER_SECONDS: Final = 4.0
"""How long a dispute may last before the alarm is raised. A slow member may still decide it."""
WITNESS_INTERVAL_SECONDS: Final = 0.25
"""How often a starting member asks the others about its log while there is no leader."""
ABSTAIN_SECONDS: Final = 1.5
"""How long a starting member stays out of elections while another one has not responded. A
running member tries to connect at least once a second, and then says where it can be asked."""
EXPLAIN_INTERVAL_SECONDS: Final = 10.0

_UNKNOWN: Final = Verdict(Outcome.UNKNOWN)

lg = get_logger()


@dataclass(eq=False, repr=False, kw_only=True)
class RepairService:
    """A subscriber of applied batches with news.

    ``refusal`` is the error with which the member must reject requests for keys, or None. The
    functions in ``listeners`` are called when it changes. ``agreed`` is when a majority of the
    voters last had this member's data, in seconds since 1970. ``failed`` stops the member.
    ``removed_by_log`` is `Booted.removed_by_log`.
    """

    config: ServerConfig
    removed_by_log: frozenset[MemberID]
    manifest: Manifest
    store: Store
    cluster: RaftCluster
    alarms: AlarmStore
    raft: RaftNode
    reads: LinearizableReads
    members: MemberChanges
    host: PeerHost
    checkpoints: Checkpoints
    history: History
    records: records.RecordRepairer
    peers: PeerClient
    tasks: Tasks
    unix_time: Callable[[], float]
    raise_alarm: Callable[[MemberID], None]
    failed: Callable[[BaseException], None]

    def __post_init__(self) -> None:
        self.refusal: type[errors.EtcdError] | None = None
        self.listeners: list[Callable[[], None]] = []
        self.agreed = 0.0
        self.log_loss = log_loss.LogLossDetector(
            self.raft.core, self.cluster, self.peers, self.removed_by_log
        )
        self.comparison = comparison.Comparison(
            self.checkpoints, self.raft.core, self.cluster, self.peers
        )
        self.scrubber = Scrubber(
            store=self.store,
            cluster=self.cluster,
            records=self.records,
            manifest=self.manifest,
            peers=self.peers,
            reads=self.reads,
            copies=self.comparison.copies,
            is_undisputed=lambda: not self._compared.differing,
            interval=self.config.self_check_interval,
            unix_time=self.unix_time,
            on_verdict=self._scrubbed,
        )
        self._replacer = rejoin.MemberReplacer(self.members, self.reads)
        self._loop = asyncio.get_running_loop()
        self._compared = self._hashed = _UNKNOWN  # the verdicts of `comparison` and `scrubber`
        self._disputed_since: float | None = None
        self._blocked_since: float | None = None
        self._is_stopped = self._is_checking_founder = self._is_dispute_resumed = False
        self._announced: dict[MemberID, Sequence[str]] = {}
        """The URLs that each member gave when it connected. The member list may be older."""
        self._connect()
        self._resume_dispute()

    def _resume_dispute(self) -> None:
        """A restart must not end a dispute that only a scrub can find again."""
        ids = self.manifest.facts.disputed_with
        if ids and self.config.self_check_interval:
            self._hashed = Verdict(Outcome.DISPUTED, frozenset(map(MemberID, ids)))
            self._is_dispute_resumed = True
            self._update_refusal()
            self.scrubber.request()

    def _connect(self) -> None:
        self.log_loss.history_id = self.host.get_history_id = self.history.id
        self.comparison.forked = set(map(MemberID, self.manifest.facts.forked_from or ()))
        self.raft.intake.heard = self.log_loss.record
        self.store.backend.on_corruption = self._report_corruption
        self.records.is_blocking = lambda: self.raft.blocked_by is not None
        self.records.can_rebuild = self._can_rebuild
        self.comparison.is_copy = lambda: self.manifest.facts.is_copy
        self.comparison.outliers = self.outliers
        self.comparison.on_accused = self.scrubber.request
        # The receiver may have rejected the database because it is damaged.
        self.host.on_snapshot_failed = self.scrubber.request
        self.host.is_in_doubt = self._is_in_doubt
        self.host.on_sender = self._member_connected
        baseline = self.manifest.facts.baseline
        if baseline is not None and self.checkpoints.latest.applied < baseline[0]:
            self.raft.batch_end = Index(baseline[0])
            self.checkpoints.on_checkpoint = self._check_baseline

    def peer_routes(self) -> dict[str, HttpHandler]:
        """Return the handlers for the requests of other members, by path."""
        database = serve_db.DatabaseServer(self.host, self.tasks.spawn)

        def send_database(request: HttpRequest) -> HttpResult:
            self.scrubber.request()  # if this copy is damaged, only the receiver would notice
            return database.handle(request)

        return {
            records.PATH: self._if_trusted(self.records.handle),
            serve_db.PATH: self._if_trusted(send_database),
            comparison.PATH: self.comparison.handle,
            log_loss.PATH: self.log_loss.handle,
            rejoin.PATH: self._if_trusted(self._replacer.handle),
        }

    def _if_trusted(self, handler: HttpHandler) -> HttpHandler:
        """Wrap a handler, so that data that may be wrong does not spread to other members."""

        def checked(request: HttpRequest) -> HttpResult:
            if self._is_in_doubt():
                return text_response(503, "this member's own data is in doubt")
            return handler(request)

        return checked

    def _is_in_doubt(self) -> bool:
        is_unverified = self.checkpoints.on_checkpoint is not None
        is_disputed = self._disputed_since is not None or bool(self.comparison.forked)
        return self._is_stopped or is_unverified or is_disputed

    # Starting and stopping

    async def check_log(self) -> None:
        """Ask the other members whether this one has forgotten anything, or is already running.
        Call this before it takes part. Raises LostLog, BadDataDirectory."""
        await self._check_former_peer()
        own = self.cluster.members.get(self.cluster.local)
        # Unrelated single members with the default settings have the same ID and peer URL.
        if own is not None and self._witnesses():
            await self.log_loss.check_owner(own.peer_urls)
        self.log_loss.wait_for_others()
        await self.log_loss.check(self._witness_urls())

    def _witness_urls(self) -> list[str]:
        if self.cluster.members:
            listed = [url for other in self._witnesses() for url in other.peer_urls]
            return list(dict.fromkeys(chain(listed, *self._announced.values())))
        # The member has just joined, or nearly everything is lost.
        urls = self.manifest.facts.peer_urls
        return list(self.config.other_urls) if urls is None else urls

    def _member_connected(self, id: MemberID, urls: Sequence[str]) -> None:
        """A member that was rolled back may not know the others, or their current URLs."""
        member = self.cluster.members.get(id)
        if member is None:
            if self._is_lone_founder() and not self._is_checking_founder:
                self._is_checking_founder = True
                self._spawn(self._check_founder(urls[0]))
        elif not self.log_loss.has_caught_up:
            if id not in self._announced:  # later changes wait for `_watch_log`
                self._spawn(self.log_loss.check(urls))
            self._announced[id] = urls

    def _witnesses(self) -> list[ClusterMember]:
        return [other for other in self.cluster.others() if other.id not in self.removed_by_log]

    def _peer_urls(self) -> list[str]:
        return [url for other in self.cluster.others() for url in other.peer_urls]

    def start(self, published: asyncio.Event, on_ready: Callable[[], None]) -> None:
        """Start the background work. Once the member has caught up (``published``), and has been
        compared with the others, call ``on_ready``."""
        self._spawn(self.records.run())
        if self.manifest.facts.is_rebuilding:
            self._spawn(self._finish_rebuild(self.raft.core.log.committed))
        self._loop.call_later(ABSTAIN_SECONDS, self.log_loss.stop_waiting)
        self._spawn(self._watch_log(published))
        self._spawn(self._run(published, on_ready))
        self.tasks.every(self.config.tick, self._update_refusal)
        self.restore()

    def stop(self) -> None:
        """Stop helping other members, and reacting to damage."""
        self._is_stopped = True

    def _spawn(self, work: Coroutine[Any, Any, None]) -> None:
        def check(task: asyncio.Task[None]) -> None:
            if not task.cancelled() and (error := task.exception()) and not self._is_stopped:
                self.failed(error)

        self.tasks.spawn(work).add_done_callback(check)

    async def _watch_log(self, published: asyncio.Event) -> None:
        """Keep asking while there is no leader, because a member that knows more may start late."""
        explain_at = self._loop.time() + EXPLAIN_INTERVAL_SECONDS
        while not published.is_set():
            await asyncio.sleep(WITNESS_INTERVAL_SECONDS)
            if not self.raft.leader:
                await self.log_loss.check(self._witness_urls())
                if self._loop.time() >= explain_at:
                    explain_at = self._loop.time() + EXPLAIN_INTERVAL_SECONDS
                    self.log_loss.explain_restriction()

    async def _run(self, published: asyncio.Event, on_ready: Callable[[], None]) -> None:
        await self._catch_up(published)
        self.log_loss.lift_restriction()
        self._spawn(self._replacer.finish_replacements())
        if not self.config.self_check_interval:
            on_ready()
            return
        await self._compare()
        if self._is_stopped:
            return
        on_ready()
        self._spawn(self.scrubber.run())
        while True:
            await asyncio.sleep(COMPARE_INTERVAL_SECONDS)
            await self._compare()

    async def _catch_up(self, published: asyncio.Event) -> None:
        """Wait until the member has caught up. If it makes no progress although there is a leader,
        compare it now, because that leader may lack entries that were committed here."""
        while not published.is_set():
            applied = self.checkpoints.latest.applied
            with suppress(TimeoutError):
                async with asyncio.timeout(COMPARE_INTERVAL_SECONDS):
                    await published.wait()
                    return
            is_stuck = self.raft.leader and applied == self.checkpoints.latest.applied
            if is_stuck and self.config.self_check_interval:
                await self._compare()

    # A founder that has lost its directory

    def _is_lone_founder(self) -> bool:
        return self._may_be_founder() and list(self.cluster.members) == [self.cluster.local]

    def _may_be_founder(self) -> bool:
        """After a restore or --force-new-cluster, the former members may still be running."""
        return self.manifest.facts.log_is_complete and not self.manifest.facts.was_forced

    async def _check_founder(self, url: str) -> None:
        """The flags of a cluster's first member name nobody else. So without its directory, it
        creates the same cluster again, and only learns of the others when they connect. It may have
        acknowledged writes by then, so only an operator can discard them."""
        with suppress(errors.EtcdError, RequestFailed):
            has_peers = await self._lists_several_members(url)
            await until_fresh(self.reads)
            if has_peers and self._is_lone_founder():
                with suppress(OSError):  # the member must stop in any case
                    self.manifest.update(former_peer=url)
                raise BadDataDirectory(advice.rejoin_as_founder(self.config, url))
        await asyncio.sleep(WITNESS_INTERVAL_SECONDS)
        self._is_checking_founder = False

    async def _check_former_peer(self) -> None:
        """Repeat the refusal of `_check_founder` before anything is served. Otherwise, each restart
        by a supervisor would serve old data until the other member connects again."""
        url = self.manifest.facts.former_peer
        if not url:
            return
        if self._may_be_founder() and await self._lists_several_members(url):
            raise BadDataDirectory(advice.rejoin_as_founder(self.config, url))
        self.manifest.update(former_peer="")

    async def _lists_several_members(self, url: str) -> bool:
        """Whether the member at ``url`` is in a cluster with this one's ID, and is not alone."""
        view = await rejoin.view_cluster(self.config, self.peers.http, url)
        return view is not None and view.cluster_id == self.cluster.id and len(view.members) > 1

    # The manifest

    def applied(self, batch: Applied) -> None:
        if batch.members:
            self.restore()

    def restore(self) -> None:
        """Record the other members, so that a start without a database can find them."""
        if self.cluster.members and self._peer_urls() != self.manifest.facts.peer_urls:
            self.tasks.spawn(self._record_peers())

    async def _record_peers(self) -> None:
        try:
            # The list can change again while it is written.
            while (urls := self._peer_urls()) != self.manifest.facts.peer_urls:
                await asyncio.to_thread(lambda urls=urls: self.manifest.update(peer_urls=urls))  # type: ignore[misc]
        except OSError as error:
            lg.warn("cannot record the member list in the manifest", error=error)

    def _can_rebuild(self) -> bool:
        can_replay = self.manifest.facts.can_replay(self.config.max_learners)
        return can_replay and has_first_segment(Path(self.config.wal_path))

    async def _finish_rebuild(self, commit: Index) -> None:
        """Record when the database is complete again, which needs no other member."""
        while self.checkpoints.latest.applied < commit or self.checkpoints.on_checkpoint:  # noqa: ASYNC110
            await asyncio.sleep(self.config.tick)
        await self.store.backend.commit()
        await asyncio.to_thread(lambda: self.manifest.update(is_rebuilding=False))

    def record_baseline(self) -> None:
        """Record the state that was taken over from etcd. Call this before any entry is applied."""
        now = self.checkpoints.latest
        # Without an index, there is no point at which a rebuild could be checked.
        is_checkable = now.applied > 0 or now.revision == 1
        self.manifest.update(log_is_complete=is_checkable, baseline=self._state_at(now))

    def _state_at(self, latest: Checkpoint) -> list[int]:
        # A purged log allows no rebuild, so a large database need not be read.
        is_purged = not has_first_segment(Path(self.config.wal_path))
        records = 0 if is_purged else content_checksum(self.store)
        return [latest.applied, latest.revision, latest.tables, records]

    def _check_baseline(self, checkpoint: Checkpoint) -> None:
        """Check a database that is being rebuilt against `Facts.baseline`."""
        baseline = self.manifest.facts.baseline
        if baseline is not None and checkpoint.applied < baseline[0]:
            return
        if baseline is None or baseline == self._state_at(checkpoint):
            self.checkpoints.on_checkpoint = None
        else:
            why = "the log does not contain all data that the member had when it ran etcd"
            self.failed(IncompleteLog(why))

    # Damaged records

    def _report_corruption(self, error: BackendError) -> None:
        """Handle damage that a read has found, in any thread."""
        with suppress(RuntimeError):  # the event loop is closed
            self._loop.call_soon_threadsafe(self._handle_corruption, error)

    def _handle_corruption(self, error: BackendError) -> None:
        if self._is_stopped:
            return
        if isinstance(error, CorruptRecord):
            # A scrub reports known damage, too, which must not start the next one.
            if self.records.add(error.revisions):
                self.scrubber.request()  # there is probably more
        elif isinstance(error, CorruptError):
            self.failed(error)

    def apply_blocked(self, error: CorruptRecord) -> None:
        """Continue applying entries once the records that the next one needs are repaired."""
        if self._blocked_since is None:
            self._blocked_since = self._loop.time()

        def resume(is_repaired: bool) -> None:
            if is_repaired:
                self._blocked_since = None
            self.raft.resume_applying()

        self.records.when_repaired(error, resume)

    # Differences between members

    def outliers(self) -> frozenset[MemberID]:
        """Return the members whose data differs from that of the majority."""
        agreed = [one for one in (self._compared, self._hashed) if one.outcome is Outcome.AGREED]
        return frozenset(id for one in agreed for id in one.differing if id in self.cluster.members)

    async def _compare(self) -> None:
        # The checkpoints describe the file only as long as nobody else changes it.
        self.store.backend.database.check_last_commit()
        verdict = await self.comparison.compare()
        if verdict.outcome in (Outcome.OUTVOTED, Outcome.DISPUTED):
            await asyncio.sleep(CONFIRM_SECONDS)
            verdict = await self.comparison.compare()
        before, self._compared = self._compared, verdict
        if verdict.is_unanimous and not before.is_unanimous and self.manifest.facts.is_copy:
            self.scrubber.request()  # which can confirm the copy now
        self._act(before, verdict)
        forked = sorted(self.comparison.forked) or None
        if forked != self.manifest.facts.forked_from:
            with suppress(OSError):  # the other side remembers it, too
                await asyncio.to_thread(lambda: self.manifest.update(forked_from=forked))

    def _scrubbed(self, verdict: Verdict) -> None:
        before = self._hashed
        # Only a result ends a dispute.
        if verdict.outcome is not Outcome.UNKNOWN:
            self._hashed, self._is_dispute_resumed = verdict, False
            self._act(before, verdict)

    def _act(self, before: Verdict, verdict: Verdict) -> None:
        members = self.cluster.members
        names = ", ".join(members[id].name for id in sorted(verdict.differing) if id in members)
        # After a fork, this member may be the only one with some acknowledged writes.
        if verdict.outcome is Outcome.OUTVOTED and not self.comparison.forked:
            why = f"this member's data differs from that of the majority ({names})"
            self.failed(DivergedDatabase(why))
            return
        if verdict.differing and verdict[:2] != before[:2]:
            has_majority = verdict.outcome is Outcome.AGREED
            lg.error("other members have different data", members=names, has_majority=has_majority)
        if verdict.outcome is Outcome.DISPUTED and self._hashed.outcome is not Outcome.DISPUTED:
            self.scrubber.request()  # etcd members only take part in a scrub
        self._update_refusal()
        is_unanimous = not self.outliers() and self._disputed_since is None
        if verdict.outcome is Outcome.AGREED and is_unanimous:
            self.agreed = self.unix_time()
        self._raise_alarm_if_due()

    def _is_disputed(self) -> bool:
        return any(
            one.outcome is Outcome.DISPUTED and not one.differing.isdisjoint(self.cluster.members)
            for one in (self._compared, self._hashed)
        )

    def _raise_alarm_if_due(self) -> None:
        since = self._disputed_since
        if since is None or self._loop.time() - since < ALARM_AFTER_SECONDS:
            return
        if self._is_dispute_resumed and self._compared.outcome is not Outcome.DISPUTED:
            return  # it may have ended while this member was down
        # A learner that cannot be confirmed only stops itself.
        if not self.alarms.is_on(pb.CORRUPT) and not self.cluster.is_learner():
            self.raise_alarm(WHOLE_CLUSTER)

    def _update_refusal(self) -> None:
        now = self._loop.time()
        if not self._is_disputed():
            self._disputed_since = None
        elif self._disputed_since is None:
            self._disputed_since = now
        if self.raft.blocked_by is None:
            self._blocked_since = None
        blocked_for = 0.0 if self._blocked_since is None else now - self._blocked_since
        # Most repairs take a millisecond, which is no reason to give up the leadership.
        self.raft.apply_hangs = blocked_for > self.config.tick
        refusal: type[errors.EtcdError] | None = None
        if self._disputed_since is not None:
            refusal = errors.Corrupt
        elif blocked_for > self.config.election_timeout / 1000:
            refusal = errors.Repairing
        if refusal is not self.refusal:
            self.refusal = refusal
            for listener in self.listeners:
                listener()
