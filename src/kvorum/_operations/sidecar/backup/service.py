"""Run the backups of a member according to its settings, and report their state."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

from kvorum._common.log import get_logger
from kvorum._common.redact import redact_text
from kvorum._member.ipc import to_server
from kvorum._member.ipc.sidecar_messages import ServerActivityReport, ServerStatus
from kvorum._operations.backup.archive_summary import summarize_timelines
from kvorum._operations.backup.config import SPOOL_DIRECTORY, BackupConfig
from kvorum._operations.backup.errors import BackupError
from kvorum._operations.backup.listing import list_backups
from kvorum._operations.backup.scheduler import POLL_INTERVAL_SECONDS, BackupScheduler
from kvorum._operations.backup.status import FULL_BACKUP, TEST
from kvorum._operations.sidecar.backup.final_backup import FinalBackup
from kvorum._operations.sidecar.backup.member_source import MemberBackupSource
from kvorum._operations.sidecar.insight.event_log import (
    KIND_BACKUPS,
    SEVERITY_OK,
    SEVERITY_WARNING,
    ClusterEventRecord,
)
from kvorum._operations.sidecar.insight.rules.backups import FORK_OPERATION
from kvorum._operations.sidecar.insight.service import InsightService
from kvorum._wire.pb import insightpb as pb

LISTING_CACHE_SECONDS: Final = 10.0
"""Seconds to cache the list of backups, so that many viewers do not cause many listings."""
FINAL_POLL_TIMEOUT_SECONDS: Final = 1.0
"""Seconds that a stopping member waits for the reports of the others."""
# Ranks of members: the one with the lowest rank takes the backups.
RANK_FOLLOWER, RANK_LEADER, RANK_FAILING, RANK_INELIGIBLE = range(4)
_OPERATIONS: Final = {pb.BackupsRequest.FULL: FULL_BACKUP, pb.BackupsRequest.TEST: TEST}

lg = get_logger()


class UnavailableBackups:
    """Reports why backups cannot start. The archive's directory or the signing key may have
    disappeared since the member checked its settings."""

    def __init__(self, insight: InsightService, error: str) -> None:
        self._context = insight.context
        self._error = error

    async def report_and_retry(self, start: Callable[[], None]) -> None:
        lg.warn("cannot start the backups", error=self._error)
        self._context.server.notify(to_server.BACKUP_METRICS, {}, {}, 1)
        await asyncio.sleep(POLL_INTERVAL_SECONDS)
        start()

    def build_report(self, status: ServerStatus) -> pb.BackupReport:
        return pb.BackupReport(
            member=self._context.member_id,
            name=self._context.config.name,
            rank=RANK_INELIGIBLE,
            errors=[f"start: {self._error}"],
        )

    def trigger(self, action: int) -> None:
        """Do nothing, like any member that does not take the backups."""

    async def list_archive(self) -> pb.BackupsResponse:
        return pb.BackupsResponse(unlisted=self._error)


class MemberBackupService:
    """Takes backups until the sidecar ends."""

    def __init__(self, insight: InsightService) -> None:
        self._insight = insight
        self._context = insight.context
        self._config = config = insight.context.config
        self._archive, flags = BackupConfig.from_server_config(config)
        self._unix_time = insight.context.unix_time
        self._source = MemberBackupSource(insight.context, insight.authors)
        self._scheduler = BackupScheduler(
            self._source,
            self._archive,
            flags,
            full_interval=config.backup_full,
            directory=Path(config.data_dir) / SPOOL_DIRECTORY,
            unix_time=self._unix_time,
            member_dir=Path(config.member_dir),
            should_take_backups=self._should_take_backups,
            on_event=self._record_event,
        )
        self._writer = self._scheduler.writer
        self._polled_at, self._listed_at = -POLL_INTERVAL_SECONDS, -LISTING_CACHE_SECONDS
        self._cached_timelines: Sequence[pb.BackupTimeline] = ()
        self._state_at_listing: tuple[object, ...] = ()
        self._is_elected = False
        self._active_member_report = pb.BackupReport()
        self._active_member_seen_at = 0.0
        self._last_metrics: tuple[Any, ...] = ()
        self._is_peer_taking = False
        self._takeover_error = ""
        """Why this member last failed to start the backups, as long as no member takes them."""

    async def run(self) -> None:
        await self._scheduler.run()

    def _collect_errors(self) -> dict[str, str]:
        """Return the errors that still matter, by operation."""
        errors = self._scheduler.state.errors
        if self._writer.is_active:
            fork = redact_text(self._scheduler.state.fork)
            return errors | {FORK_OPERATION: fork} if fork else errors
        if self._is_peer_taking:
            # This member no longer retries the other operations, so their errors would never end.
            return {name: errors[name] for name in ("backups", "upload") if name in errors}
        return ({"changes": self._takeover_error} if self._takeover_error else {}) | errors

    @property
    def saved_revision(self) -> int:
        """The newest revision that is known to be restorable from the archive, or 0."""
        if self._writer.usable_full_name:
            return self._writer.chain.archived_revision
        return self._active_member_report.archived if self._active_member_report.full_name else 0

    async def store_final_backup(self, revision: int) -> str:
        """After `run` was canceled, upload everything up to the revision at which the member has
        stopped. Return why that failed; empty if it succeeded."""
        final = FinalBackup(self._writer, revision, self._context.started_at)
        self._source.is_member_stopping = True
        try:
            with suppress(TimeoutError):
                async with asyncio.timeout(FINAL_POLL_TIMEOUT_SECONDS):
                    await self._poll_members()
            # An older report could name a timeline that has ended since.
            age = self._context.loop.time() - self._active_member_seen_at
            is_recent = age < 2 * POLL_INTERVAL_SECONDS
            await final.store(self._active_member_report if is_recent else pb.BackupReport())
        except (BackupError, OSError) as error:
            return str(error)
        return ""

    def on_server_report(self, report: ServerActivityReport) -> None:
        self._source.on_server_report(report)
        metrics = self._collect_metrics()
        if metrics != self._last_metrics:
            self._last_metrics = metrics
            self._context.server.notify(to_server.BACKUP_METRICS, *metrics)

    async def wait_until_saved(self, revision: int) -> None:
        """Wait until the changes up to a revision are in files, if this member takes the
        backups."""
        if self._writer.is_active:
            await self._source.wait_until_saved(revision)

    @property
    def archived_revision(self) -> int | None:
        """The revision after which the backups need all history, or None if this member does not
        take them. Local files do not count, because a successor continues from the archive."""
        if self._writer.is_active and not self._writer.chain.has_full:
            return self._source.saved_revision  # no successor could continue this timeline
        if self._writer.is_active:
            return self._writer.chain.archived_revision
        return 0 if self._is_elected else None

    async def _should_take_backups(self) -> bool:
        """Whether this member should take the backups. A follower is preferred to the leader, and
        the member that already takes them to others of the same rank. It continues until its
        replacement has started. So some changes may be stored twice, but none are lost if the
        archive is not responding at that time."""
        now = self._context.loop.time()
        # During heavy writing, this is called more often than every `POLL_INTERVAL_SECONDS`
        # seconds. Do not poll the other members each time.
        if now - self._polled_at >= POLL_INTERVAL_SECONDS - 1:
            self._polled_at = now
            reports = await self._poll_members()
            local = reports[0]
            if local.taking:
                reports = [report for report in reports if report.taking]
            best = min(reports, key=lambda report: (report.rank, not report.taking, report.member))
            self._is_elected = best is local and local.rank != RANK_INELIGIBLE
        return self._is_elected

    async def _poll_members(self) -> list[pb.BackupReport]:
        """Return the reports of all members that respond, this one's first."""
        request = pb.BackupsRequest(local=True)
        results = await self._insight.peers.query_all_peers("Backups", request, pb.BackupsResponse)
        local = self.build_report(await self._context.fetch_status())
        reports = [local]
        for result in results:
            reports += result.response.reports if result.response is not None else ()
        if active := [report for report in reports if report.taking]:
            self._active_member_report = active[0]
            self._active_member_seen_at = self._context.loop.time()
        self._is_peer_taking = any(report.taking for report in reports[1:])
        # Members that fail take turns, and the scheduler forgets its error in between.
        self._takeover_error = "" if local.taking else self._collect_errors().get("changes", "")
        if not local.taking:
            # If the member that takes the backups is lost, its replacement must know that the
            # newest backup is corrupt.
            self._scheduler.state.corruption = self._active_member_report.damage
        for report in reports[1:]:
            self._writer.recorder.note_peer(
                is_encrypting=report.encrypted, full_name=report.full_name
            )
        keys = {report.signing_key for report in reports if report.archive}
        await self._writer.remember_keys(keys)
        return reports

    def _compute_candidate_rank(self, status: ServerStatus) -> int:
        if not status.leader or self._context.get_member(self._context.member_id).is_learner:
            return RANK_INELIGIBLE
        if not self._writer.is_active and self._scheduler.state.errors:
            return RANK_FAILING  # other members may be able to reach the archive
        return RANK_LEADER if status.is_leader else RANK_FOLLOWER

    def _record_event(self, text: str, is_warning: bool) -> None:
        name, now = self._config.name, self._unix_time()
        severity = SEVERITY_WARNING if is_warning else SEVERITY_OK
        event = ClusterEventRecord(
            now, text, f"backup {name} {now}", kind=KIND_BACKUPS, severity=severity
        )
        self._insight.events.record(event)

    def _get_times(self) -> tuple[float, float, float]:
        state, full = self._scheduler.state, self._writer.chain.full
        return state.complete_until, full.time if full else 0, state.last_verified_at

    # For metrics

    def _collect_metrics(self) -> tuple[dict[str, float], dict[str, float], int]:
        state = self._scheduler.state
        # Anyone can read the metrics, but only root may see the location of the backups.
        pending = {self._config.backup_to.partition(":")[0]: float(self._writer.spool.size)}
        # Only the member that takes the backups reports their times. The others have outdated
        # values, which would cause false alarms.
        named = zip(("changes", "full", "test"), self._get_times(), strict=True)
        times = {kind: time for kind, time in named if time and self._writer.is_active}
        return pending, times, len(self._collect_errors()) + bool(state.corruption)

    # For requests

    def build_report(self, status: ServerStatus) -> pb.BackupReport:
        state = self._scheduler.state
        report = pb.BackupReport(
            member=self._context.member_id,
            name=self._config.name,
            archive=redact_text(self._config.backup_to),
            taking=self._writer.is_active,
            archived=self.archived_revision,
            full_name=self._writer.usable_full_name,
            rank=self._compute_candidate_rank(status),
            waiting=self._writer.spool.size,
            errors=[
                f"{operation}: {reason}" for operation, reason in self._collect_errors().items()
            ],
            encrypted=self._writer.recorder.is_encrypting or self._writer.chain.is_encrypted,
            can_decrypt=bool(self._archive.private_keys),
            damage=state.corruption,
            signing_key=self._archive.key,
        )
        # The member that takes the backups may be down, so use what it last reported.
        times = [
            self._active_member_report.newest,
            self._active_member_report.full,
            self._active_member_report.tested,
        ]
        if self._writer.is_active:
            times = [round(time * 1000) for time in self._get_times()]
        for name, time in zip(("newest", "full", "tested"), times, strict=True):
            if time:
                setattr(report, name, time)
        return report

    def trigger(self, action: int) -> None:
        if operation := _OPERATIONS.get(action):  # type: ignore[call-overload]
            self._scheduler.trigger_now(operation)
        elif action == pb.BackupsRequest.CHANGES:
            self._source.flush_needed.set()

    async def list_archive(self) -> pb.BackupsResponse:
        cluster, now = self._context.cluster_id, self._context.loop.time()
        # A cached listing would lack a new full backup, or offer one that a test has found corrupt.
        state = self._scheduler.state.corruption, self._writer.usable_full_name
        if now >= self._listed_at + LISTING_CACHE_SECONDS or state != self._state_at_listing:
            try:
                keys = {self._archive.key, *self._writer.recorder.lineage.keys}
                listing = await list_backups(self._archive, cluster, keys)
            except BackupError as error:
                return pb.BackupsResponse(unlisted=str(error))
            self._cached_timelines = await asyncio.to_thread(
                summarize_timelines, listing, self._unix_time()
            )
            self._listed_at, self._state_at_listing = now, state
        return pb.BackupsResponse(timelines=self._cached_timelines)
