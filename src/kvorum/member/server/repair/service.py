"""Connects the components that detect and repair corruption while a member runs, and acts on their
findings."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine, Sequence
from contextlib import suppress
from dataclasses import dataclass
from itertools import chain
from pathlib import Path
from typing import Any, Final

from kvorum.common import errors
from kvorum.common.log import get_logger
from kvorum.common.thread_pool import run_in_thread_to_completion
from kvorum.common.types import Index, MemberID
from kvorum.config import ServerConfig
from kvorum.http2.server.http_messages import HttpHandler, HttpRequest, HttpResult, text_response
from kvorum.member.alarm import AlarmStore
from kvorum.member.backend import BackendError, CorruptDatabaseError, CorruptRecordError
from kvorum.member.membership import ClusterMember, RaftCluster
from kvorum.member.mvcc.integrity_checks import compute_content_checksum
from kvorum.member.mvcc.store import Store
from kvorum.member.server.cluster.corruption import WHOLE_CLUSTER_ID
from kvorum.member.server.cluster.membership_changes import MembershipManager
from kvorum.member.server.cluster.transport_callbacks import ServerTransportCallbacks
from kvorum.member.server.consensus.applied_feed import AppliedBatch
from kvorum.member.server.consensus.awaitable_requests import (
    RequestFailedError,
    wait_for_read_index,
)
from kvorum.member.server.consensus.linearizable_reads import LinearizableReadQueue
from kvorum.member.server.consensus.raftnode import RaftNode
from kvorum.member.server.errors import (
    BadDataDirectoryError,
    DivergedDatabaseError,
    RebuildLogIncompleteError,
)
from kvorum.member.server.repair import (
    log_loss,
    operator_advice,
    peer_comparison,
    record_repair,
    rejoin,
    serve_db,
)
from kvorum.member.server.repair.checksum_checkpoints import (
    ChecksumCheckpoint,
    ChecksumCheckpointTracker,
)
from kvorum.member.server.repair.cluster_lineage import ClusterLineageTracker
from kvorum.member.server.repair.datadir_manifest import DataDirManifest
from kvorum.member.server.repair.divergence_majority_vote import (
    DivergenceCheckOutcome,
    DivergenceCheckResult,
)
from kvorum.member.server.repair.peer_client import PeerClient
from kvorum.member.server.repair.scrubber import DatabaseScrubber
from kvorum.member.server.task_manager import TaskManager
from kvorum.member.wal.segment_names import has_first_segment
from kvorum.pb import etcdserverpb as pb

COMPARE_INTERVAL_SECONDS: Final = 2.0
CONFIRM_DELAY_SECONDS: Final = 0.1
"""A difference is confirmed by a second comparison after this long, in which all members have the
same checkpoint."""
ALARM_AFTER_SECONDS: Final = 4.0
"""How long a dispute may last before the alarm is raised. A slow member may still decide it."""
LOG_CHECK_INTERVAL_SECONDS: Final = 0.25
"""How often a starting member queries the others about its log while there is no leader."""
ABSTAIN_SECONDS: Final = 1.5
"""How long a starting member stays out of elections while another one has not responded. A
running member tries to connect at least once a second, and then announces its peer URLs."""
WARNING_INTERVAL_SECONDS: Final = 10.0

_UNKNOWN_RESULT: Final = DivergenceCheckResult(DivergenceCheckOutcome.UNKNOWN)

lg = get_logger()


@dataclass(eq=False, repr=False, kw_only=True)
class RepairService:
    """Coordinates corruption detection and repair in a running member. Subscribes to applied
    batches to track membership changes.

    ``rejection_error`` is the error with which the member must reject requests for keys, or None.
    The functions in ``listeners`` are called when it changes. ``last_agreed_at`` is the Unix time
    at which a majority of the voters last had this member's data. ``on_fatal_error`` stops the
    member. ``removed_by_log`` is `BootState.removed_by_log`.
    """

    config: ServerConfig
    removed_by_log: frozenset[MemberID]
    manifest: DataDirManifest
    store: Store
    cluster: RaftCluster
    alarms: AlarmStore
    raft: RaftNode
    reads: LinearizableReadQueue
    members: MembershipManager
    host: ServerTransportCallbacks
    checkpoints: ChecksumCheckpointTracker
    lineage: ClusterLineageTracker
    record_repairer: record_repair.RecordRepairer
    peers: PeerClient
    tasks: TaskManager
    unix_time: Callable[[], float]
    raise_alarm: Callable[[MemberID], None]
    on_fatal_error: Callable[[BaseException], None]

    def __post_init__(self) -> None:
        self.rejection_error: type[errors.EtcdError] | None = None
        self.listeners: list[Callable[[], None]] = []
        self.last_agreed_at = 0.0
        self.log_loss = log_loss.LogLossDetector(
            self.raft.core, self.cluster, self.peers, self.removed_by_log
        )
        self.comparator = peer_comparison.PeerStateComparator(
            self.checkpoints, self.raft.core, self.cluster, self.peers
        )
        self.scrubber = DatabaseScrubber(
            store=self.store,
            cluster=self.cluster,
            record_repairer=self.record_repairer,
            manifest=self.manifest,
            peers=self.peers,
            reads=self.reads,
            cloned_members=self.comparator.cloned_members,
            is_undisputed=lambda: not self._checkpoint_result.differing,
            interval=self.config.self_check_interval,
            unix_time=self.unix_time,
            on_result=self._on_scrub_result,
        )
        self._replacer = rejoin.MemberReplacer(self.members, self.reads)
        self._loop = asyncio.get_running_loop()
        self._checkpoint_result = self._scrub_result = _UNKNOWN_RESULT
        self._disputed_since: float | None = None
        self._blocked_since: float | None = None
        self._is_stopped = self._is_checking_rebootstrap = self._is_dispute_resumed = False
        self._announced_urls: dict[MemberID, Sequence[str]] = {}
        """The URLs that each member gave when it connected. The member list may be older."""
        self._install_hooks()
        self._resume_dispute()

    def _resume_dispute(self) -> None:
        """A restart must not end a dispute that only a scrub can find again."""
        ids = self.manifest.data.disputed_with
        if ids and self.config.self_check_interval:
            self._scrub_result = DivergenceCheckResult(
                DivergenceCheckOutcome.DISPUTED, frozenset(map(MemberID, ids))
            )
            self._is_dispute_resumed = True
            self._update_rejection_error()
            self.scrubber.request_scrub()

    def _install_hooks(self) -> None:
        self.log_loss.get_history_id = self.host.get_history_id = self.lineage.get_history_id
        self.comparator.forked = set(map(MemberID, self.manifest.data.forked_from or ()))
        self.raft.inbox.on_message = self.log_loss.record_message
        self.store.backend.on_corruption = self._report_corruption
        self.record_repairer.is_apply_blocked = lambda: self.raft.blocked_by is not None
        self.record_repairer.can_rebuild = self._can_rebuild
        self.comparator.is_copy = lambda: self.manifest.data.is_copy
        self.comparator.get_outliers = self.get_diverged_members
        self.comparator.on_reported_as_outlier = self.scrubber.request_scrub
        # The receiver may have rejected the database because it is corrupt.
        self.host.on_snapshot_failed = self.scrubber.request_scrub
        self.host.is_data_suspect = self._is_data_suspect
        self.host.on_sender = self._on_member_connected
        baseline = self.manifest.data.baseline
        if baseline is not None and self.checkpoints.latest.applied_index < baseline[0]:
            self.raft.batch_end = Index(baseline[0])
            self.checkpoints.on_checkpoint = self._check_baseline

    def get_peer_routes(self) -> dict[str, HttpHandler]:
        """Return the handlers for the requests of other members, by path."""
        sender = serve_db.DatabaseSender(self.host, self.tasks.spawn)

        def send_database(request: HttpRequest) -> HttpResult:
            self.scrubber.request_scrub()  # only the receiver would notice corruption
            return sender.handle_request(request)

        return {
            record_repair.RECORDS_PATH: self._require_trusted_data(
                self.record_repairer.handle_request
            ),
            serve_db.DATABASE_PATH: self._require_trusted_data(send_database),
            peer_comparison.CHECKPOINTS_PATH: self.comparator.handle_request,
            log_loss.ACKNOWLEDGEMENTS_PATH: self.log_loss.handle_request,
            rejoin.REJOIN_PATH: self._require_trusted_data(self._replacer.handle_request),
        }

    def _require_trusted_data(self, handler: HttpHandler) -> HttpHandler:
        """Wrap a handler, so that data that may be wrong does not spread to other members."""

        def handle_if_trusted(request: HttpRequest) -> HttpResult:
            if self._is_data_suspect():
                return text_response(503, "this member's own data is in doubt")
            return handler(request)

        return handle_if_trusted

    def _is_data_suspect(self) -> bool:
        is_unverified = self.checkpoints.on_checkpoint is not None
        is_disputed = self._disputed_since is not None or bool(self.comparator.forked)
        return self._is_stopped or is_unverified or is_disputed

    # Starting and stopping

    async def check_log_with_peers(self) -> None:
        """Ask the other members whether this one has forgotten anything, or is already running.
        Call this before it takes part. Raises LogLossError, BadDataDirectoryError."""
        await self._check_former_peer()
        local_member = self.cluster.members.get(self.cluster.local)
        # Unrelated single members with the default settings have the same ID and peer URL.
        if local_member is not None and self._get_log_check_peers():
            await self.log_loss.check_not_already_running(local_member.peer_urls)
        self.log_loss.abstain_until_peers_respond()
        await self.log_loss.check_with_peers(self._get_log_check_urls())

    def _get_log_check_urls(self) -> list[str]:
        if self.cluster.members:
            listed = [url for other in self._get_log_check_peers() for url in other.peer_urls]
            return list(dict.fromkeys(chain(listed, *self._announced_urls.values())))
        # The member has just joined, or nearly everything is lost.
        urls = self.manifest.data.peer_urls
        return list(self.config.other_peer_urls) if urls is None else urls

    def _on_member_connected(self, id: MemberID, urls: Sequence[str]) -> None:
        """A member that was rolled back may not know the others, or their current URLs."""
        member = self.cluster.members.get(id)
        if member is None:
            if self._is_lone_initial_member() and not self._is_checking_rebootstrap:
                self._is_checking_rebootstrap = True
                self._spawn_critical_task(self._check_accidental_rebootstrap(urls[0]))
        elif not self.log_loss.has_caught_up:
            if id not in self._announced_urls:  # later changes wait for `_poll_for_log_loss`
                self._spawn_critical_task(self.log_loss.check_with_peers(urls))
            self._announced_urls[id] = urls

    def _get_log_check_peers(self) -> list[ClusterMember]:
        return [
            other for other in self.cluster.remote_members() if other.id not in self.removed_by_log
        ]

    def _get_peer_urls(self) -> list[str]:
        return [url for other in self.cluster.remote_members() for url in other.peer_urls]

    def start(self, published: asyncio.Event, on_ready: Callable[[], None]) -> None:
        """Start the background work. Once the member has caught up (``published``), and has been
        compared with the others, call ``on_ready``."""
        self._spawn_critical_task(self.record_repairer.run())
        if self.manifest.data.is_rebuilding:
            self._spawn_critical_task(self._finish_rebuild(self.raft.core.log.committed))
        self._loop.call_later(ABSTAIN_SECONDS, self.log_loss.stop_abstaining)
        self._spawn_critical_task(self._poll_for_log_loss(published))
        self._spawn_critical_task(self._run_comparison_loop(published, on_ready))
        self.tasks.call_every(self.config.tick_seconds, self._update_rejection_error)
        self.reload_state()

    def stop(self) -> None:
        """Stop helping other members, and reacting to corruption."""
        self._is_stopped = True

    def _spawn_critical_task(self, coroutine: Coroutine[Any, Any, None]) -> None:
        def on_task_done(task: asyncio.Task[None]) -> None:
            if not task.cancelled() and (error := task.exception()) and not self._is_stopped:
                self.on_fatal_error(error)

        self.tasks.spawn(coroutine).add_done_callback(on_task_done)

    async def _poll_for_log_loss(self, published: asyncio.Event) -> None:
        """Keep querying peers while there is no leader, because one that knows of lost entries may
        start late."""
        warn_at = self._loop.time() + WARNING_INTERVAL_SECONDS
        while not published.is_set():
            await asyncio.sleep(LOG_CHECK_INTERVAL_SECONDS)
            if not self.raft.leader:
                await self.log_loss.check_with_peers(self._get_log_check_urls())
                if self._loop.time() >= warn_at:
                    warn_at = self._loop.time() + WARNING_INTERVAL_SECONDS
                    self.log_loss.log_vote_restriction()

    async def _run_comparison_loop(
        self, published: asyncio.Event, on_ready: Callable[[], None]
    ) -> None:
        await self._wait_until_caught_up(published)
        self.log_loss.lift_vote_restriction()
        self._spawn_critical_task(self._replacer.finish_replacements())
        if not self.config.self_check_interval:
            on_ready()
            return
        await self._compare_with_peers()
        if self._is_stopped:
            return
        on_ready()
        self._spawn_critical_task(self.scrubber.run())
        while True:
            await asyncio.sleep(COMPARE_INTERVAL_SECONDS)
            await self._compare_with_peers()

    async def _wait_until_caught_up(self, published: asyncio.Event) -> None:
        """Wait until the member has caught up. If it makes no progress although there is a leader,
        compare it now, because that leader may lack entries that were committed here."""
        while not published.is_set():
            applied = self.checkpoints.latest.applied_index
            with suppress(TimeoutError):
                async with asyncio.timeout(COMPARE_INTERVAL_SECONDS):
                    await published.wait()
                    return
            is_stuck = self.raft.leader and applied == self.checkpoints.latest.applied_index
            if is_stuck and self.config.self_check_interval:
                await self._compare_with_peers()

    # An initial member that has lost its directory

    def _is_lone_initial_member(self) -> bool:
        return self._may_be_initial_member() and list(self.cluster.members) == [self.cluster.local]

    def _may_be_initial_member(self) -> bool:
        """After a restore or --force-new-cluster, the former members may still be running."""
        return self.manifest.data.log_is_complete and not self.manifest.data.was_forced

    async def _check_accidental_rebootstrap(self, url: str) -> None:
        """Stop this member if it has bootstrapped its cluster a second time.

        The flags of a cluster's first member list no peers. So without its directory, it creates
        the same cluster again, and only learns of the others when they connect. It may have
        acknowledged writes by then, so only an operator can discard them.
        """
        with suppress(errors.EtcdError, RequestFailedError):
            has_peers = await self._is_in_multi_member_cluster(url)
            await wait_for_read_index(self.reads)
            if has_peers and self._is_lone_initial_member():
                with suppress(OSError):  # the member must stop in any case
                    self.manifest.update(former_peer=url)
                raise BadDataDirectoryError(operator_advice.advise_rejoin_cluster(self.config, url))
        await asyncio.sleep(LOG_CHECK_INTERVAL_SECONDS)
        self._is_checking_rebootstrap = False

    async def _check_former_peer(self) -> None:
        """Repeat the error from `_check_accidental_rebootstrap` before anything is served.
        Otherwise, each restart by a supervisor would serve old data until the other member connects
        again."""
        url = self.manifest.data.former_peer
        if not url:
            return
        if self._may_be_initial_member() and await self._is_in_multi_member_cluster(url):
            raise BadDataDirectoryError(operator_advice.advise_rejoin_cluster(self.config, url))
        self.manifest.update(former_peer="")

    async def _is_in_multi_member_cluster(self, url: str) -> bool:
        """Whether the member at ``url`` is in a cluster with this one's ID, and is not alone."""
        view = await rejoin.fetch_cluster_view(self.config, self.peers.http, url)
        return view is not None and view.cluster_id == self.cluster.id and len(view.members) > 1

    # The manifest

    def on_applied(self, batch: AppliedBatch) -> None:
        if batch.member_changes:
            self.reload_state()

    def reload_state(self) -> None:
        """Record the other members, so that a start without a database can find them."""
        if self.cluster.members and self._get_peer_urls() != self.manifest.data.peer_urls:
            self.tasks.spawn(self._record_peers())

    async def _record_peers(self) -> None:
        try:
            # The list can change again while it is written.
            while (urls := self._get_peer_urls()) != self.manifest.data.peer_urls:
                await run_in_thread_to_completion(self.manifest.update, peer_urls=urls)
        except OSError as error:
            lg.warn("cannot record the member list in the manifest", error=error)

    def _can_rebuild(self) -> bool:
        can_replay = self.manifest.data.can_replay_log(self.config.max_learners)
        return can_replay and has_first_segment(Path(self.config.wal_path))

    async def _finish_rebuild(self, commit: Index) -> None:
        """Record when the database is complete again, which needs no other member."""
        while self.checkpoints.latest.applied_index < commit or self.checkpoints.on_checkpoint:  # noqa: ASYNC110
            await asyncio.sleep(self.config.tick_seconds)
        await self.store.backend.commit()
        await run_in_thread_to_completion(self.manifest.update, is_rebuilding=False)

    def record_etcd_baseline(self) -> None:
        """Record the state that was taken over from etcd. Call this before any entry is applied."""
        latest = self.checkpoints.latest
        # Without an index, there is no point at which a rebuild could be checked.
        is_checkable = latest.applied_index > 0 or latest.revision == 1
        self.manifest.update(log_is_complete=is_checkable, baseline=self._compute_baseline(latest))

    def _compute_baseline(self, latest: ChecksumCheckpoint) -> list[int]:
        # A purged log allows no rebuild, so a large database need not be read.
        is_purged = not has_first_segment(Path(self.config.wal_path))
        checksum = 0 if is_purged else compute_content_checksum(self.store)
        return [latest.applied_index, latest.revision, latest.tables_digest, checksum]

    def _check_baseline(self, checkpoint: ChecksumCheckpoint) -> None:
        """Check a database that is being rebuilt against `ManifestData.baseline`."""
        baseline = self.manifest.data.baseline
        if baseline is not None and checkpoint.applied_index < baseline[0]:
            return
        if baseline is None or baseline == self._compute_baseline(checkpoint):
            self.checkpoints.on_checkpoint = None
        else:
            reason = "the log does not contain all data that the member had when it ran etcd"
            self.on_fatal_error(RebuildLogIncompleteError(reason))

    # Corrupt records

    def _report_corruption(self, error: BackendError) -> None:
        """Handle corruption that a read has found, in any thread."""
        with suppress(RuntimeError):  # the event loop is closed
            self._loop.call_soon_threadsafe(self._handle_corruption, error)

    def _handle_corruption(self, error: BackendError) -> None:
        if self._is_stopped:
            return
        if isinstance(error, CorruptRecordError):
            # A scrub also reports known corruption, which must not trigger another scrub.
            if self.record_repairer.queue_repair(error.revisions):
                self.scrubber.request_scrub()  # there is probably more
        elif isinstance(error, CorruptDatabaseError):
            self.on_fatal_error(error)

    def on_apply_blocked(self, error: CorruptRecordError) -> None:
        """Continue applying entries once the records that the next one needs are repaired."""
        if self._blocked_since is None:
            self._blocked_since = self._loop.time()

        def resume_applying(is_repaired: bool) -> None:
            if is_repaired:
                self._blocked_since = None
            self.raft.resume_applying()

        self.record_repairer.call_when_repaired(error, resume_applying)

    # Differences between members

    def get_diverged_members(self) -> frozenset[MemberID]:
        """Return the members whose data differs from that of the majority."""
        agreed = [
            result
            for result in (self._checkpoint_result, self._scrub_result)
            if result.outcome is DivergenceCheckOutcome.AGREED
        ]
        return frozenset(
            id for result in agreed for id in result.differing if id in self.cluster.members
        )

    async def _compare_with_peers(self) -> None:
        # The checkpoints describe the file only as long as nobody else changes it.
        self.store.backend.database.check_last_txn_id()
        result = await self.comparator.compare()
        if result.outcome in (DivergenceCheckOutcome.OUTVOTED, DivergenceCheckOutcome.DISPUTED):
            await asyncio.sleep(CONFIRM_DELAY_SECONDS)
            result = await self.comparator.compare()
        previous, self._checkpoint_result = self._checkpoint_result, result
        if result.is_unanimous and not previous.is_unanimous and self.manifest.data.is_copy:
            self.scrubber.request_scrub()  # a scrub can now confirm the copied data
        self._handle_comparison_result(previous, result)
        forked = sorted(self.comparator.forked) or None
        if forked != self.manifest.data.forked_from:
            with suppress(OSError):  # the other side remembers it, too
                await run_in_thread_to_completion(self.manifest.update, forked_from=forked)

    def _on_scrub_result(self, result: DivergenceCheckResult) -> None:
        previous = self._scrub_result
        # Only a conclusive result ends a dispute.
        if result.outcome is not DivergenceCheckOutcome.UNKNOWN:
            self._scrub_result, self._is_dispute_resumed = result, False
            self._handle_comparison_result(previous, result)

    def _handle_comparison_result(
        self, previous: DivergenceCheckResult, result: DivergenceCheckResult
    ) -> None:
        members = self.cluster.members
        names = ", ".join(members[id].name for id in sorted(result.differing) if id in members)
        # After a fork, this member may be the only one with some acknowledged writes.
        if result.outcome is DivergenceCheckOutcome.OUTVOTED and not self.comparator.forked:
            reason = f"this member's data differs from that of the majority ({names})"
            self.on_fatal_error(DivergedDatabaseError(reason))
            return
        if result.differing and result[:2] != previous[:2]:
            has_majority = result.outcome is DivergenceCheckOutcome.AGREED
            lg.error("other members have different data", members=names, has_majority=has_majority)
        if (
            result.outcome is DivergenceCheckOutcome.DISPUTED
            and self._scrub_result.outcome is not DivergenceCheckOutcome.DISPUTED
        ):
            self.scrubber.request_scrub()  # etcd members only take part in a scrub
        self._update_rejection_error()
        is_unanimous = not self.get_diverged_members() and self._disputed_since is None
        if result.outcome is DivergenceCheckOutcome.AGREED and is_unanimous:
            self.last_agreed_at = self.unix_time()
        self._raise_alarm_if_due()

    def _is_disputed(self) -> bool:
        return any(
            result.outcome is DivergenceCheckOutcome.DISPUTED
            and not result.differing.isdisjoint(self.cluster.members)
            for result in (self._checkpoint_result, self._scrub_result)
        )

    def _raise_alarm_if_due(self) -> None:
        since = self._disputed_since
        if since is None or self._loop.time() - since < ALARM_AFTER_SECONDS:
            return
        if (
            self._is_dispute_resumed
            and self._checkpoint_result.outcome is not DivergenceCheckOutcome.DISPUTED
        ):
            return  # it may have ended while this member was down
        # A learner that cannot be confirmed only stops itself.
        if not self.alarms.is_active(pb.CORRUPT) and not self.cluster.is_learner():
            self.raise_alarm(WHOLE_CLUSTER_ID)

    def _update_rejection_error(self) -> None:
        now = self._loop.time()
        if not self._is_disputed():
            self._disputed_since = None
        elif self._disputed_since is None:
            self._disputed_since = now
        if self.raft.blocked_by is None:
            self._blocked_since = None
        blocked_for = 0.0 if self._blocked_since is None else now - self._blocked_since
        # Most repairs take a millisecond, which is no reason to give up the leadership.
        self.raft.is_apply_stalled = blocked_for > self.config.tick_seconds
        rejection_error: type[errors.EtcdError] | None = None
        if self._disputed_since is not None:
            rejection_error = errors.Corrupt
        elif blocked_for > self.config.election_timeout / 1000:
            rejection_error = errors.RepairInProgress
        if rejection_error is not self.rejection_error:
            self.rejection_error = rejection_error
            for listener in self.listeners:
                listener()
