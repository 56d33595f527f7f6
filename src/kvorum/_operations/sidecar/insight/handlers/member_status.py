"""Implements the Members RPC: what each member reports about itself, and others about it."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Sequence
from datetime import datetime
from typing import Any, Final

from kvorum._common.futures import shield
from kvorum._common.gocompat.json import parse_json
from kvorum._common.member_env_file import DirectoryMode, find_directory_mode
from kvorum._common.types import MemberID
from kvorum._member.alarm import get_alarm_name
from kvorum._member.config.cluster_settings import find_overrides
from kvorum._member.ipc import to_server
from kvorum._member.ipc.exit_report import decode_exit_report
from kvorum._member.ipc.sidecar_messages import ServerStatus
from kvorum._member.membership import ClusterMember
from kvorum._operations.sidecar.insight.exit_reports import (
    attach_exit_reports,
    exit_report_to_proto,
)
from kvorum._operations.sidecar.insight.handlers.base import InsightHandler
from kvorum._operations.sidecar.insight.health_tracker import LATENCY_WINDOW_SECONDS
from kvorum._operations.sidecar.insight.peer_client import (
    ETCD_MEMBER_REASON,
    PEER_TIMEOUT_SECONDS,
    PeerResult,
)
from kvorum._operations.sidecar.insight.rules.cluster_state import (
    ClusterState,
    compute_lag,
    reconcile_member_reports,
)
from kvorum._operations.sidecar.insight.rules.remediation import mark_never_started
from kvorum._operations.sidecar.insight.rules.report_sanitizer import sanitize_member_report
from kvorum._operations.sidecar.insight.state import InsightState
from kvorum._operations.sidecar.insight.traffic_history import estimate_latency_quantile
from kvorum._wire.pb import insightpb as pb
from kvorum.compiled_modules import is_build_missing
from kvorum.server_install_check import is_server_from_wheel
from kvorum.version import ETCD_VERSION, VERSION

RELEASE: Final = f"kvorum {VERSION}"
# Checked once, because a later installation does not change what this member runs.
_IS_BUILD_MISSING: Final = is_build_missing()
_IS_FROM_WHEEL: Final = is_server_from_wheel()
LINK_LIVENESS_SECONDS: Final = 0.8
"""Seconds without a heartbeat, or a response to one, after which a link no longer counts as live.
It is less than `PEER_TIMEOUT_SECONDS`, so a member that froze before a probe is not live after
it."""


class MemberStatusHandler(InsightHandler):
    """The member that receives the request adds what a member cannot know about itself: how far it
    is behind, how much its clock differs, and why it is not responding."""

    method = "Members"
    request_type = pb.MembersRequest
    allows_peer_requests = True

    def __init__(self, insight: InsightState) -> None:
        super().__init__(insight)
        self._probes: dict[MemberID, asyncio.Task[PeerResult]] = {}

    def _probe_peer(self, peer: ClusterMember) -> asyncio.Future[PeerResult]:
        """Return the result of a probe of another member. Concurrent requests share one."""
        probe = self._probes.get(peer.id)
        if probe is None:
            probe = self.context.loop.create_task(self.insight.peers.probe(peer))
            self._probes[peer.id] = probe
            probe.add_done_callback(lambda _: self._probes.pop(peer.id))
        return shield(probe)

    async def handle_local(self, request: pb.MembersRequest) -> pb.MembersResponse:
        self.insight.disk.start_refresh()
        probes = await asyncio.gather(*map(self._probe_peer, self.context.list_peers()))
        report, _ = await self._build_local_report(probes)
        if request.HasField("clock"):
            report.clock_offset = self.context.unix_time() - request.clock
        return pb.MembersResponse(members=[report])

    async def _build_local_report(
        self, probes: Sequence[PeerResult]
    ) -> tuple[pb.MemberReport, ServerStatus]:
        disk = self.insight.disk
        await disk.refresh()
        status = await self.context.fetch_status()
        report = pb.MemberReport(
            release=RELEASE,
            version=ETCD_VERSION,
            build_missing=_IS_BUILD_MISSING,
            from_wheel=_IS_FROM_WHEEL,
            certificates=disk.certificates,
            certificates_unknown=disk.has_unread_certificates,
            links=[self._build_link_status(probe, status) for probe in probes],
        )
        self._add_identity_and_raft_state(report, status)
        self._add_metrics(report, status)
        return report, status

    def _build_link_status(self, probe: PeerResult, status: ServerStatus) -> pb.Link:
        peer = probe.member
        connected, idle_seconds = status.contacts.get(peer.id, (False, -1.0))
        return pb.Link(
            member=peer.id,
            url=next(iter(peer.peer_urls), ""),
            reached=probe.response is not None,
            error=probe.error,
            connected=connected,
            quiet=idle_seconds if idle_seconds >= 0 else None,
            live=connected
            and 0
            <= idle_seconds
            <= max(LINK_LIVENESS_SECONDS, 2 * self.context.config.tick_seconds),
        )

    def _add_identity_and_raft_state(self, report: pb.MemberReport, status: ServerStatus) -> None:
        """Add this member's identity and its role in the cluster."""
        local_member = self.context.get_member(self.context.member_id)
        report.id = local_member.id
        report.name = local_member.name or self.context.config.name
        report.client_urls.extend(local_member.client_urls)
        report.peer_urls.extend(local_member.peer_urls)
        report.data_dir = os.path.abspath(self.context.config.data_dir)
        mode = find_directory_mode(os.path.dirname(report.data_dir))
        report.managed, report.has_tokens = mode is not None, mode is DirectoryMode.UP
        report.integrity.MergeFromString(status.integrity)
        if status.autopilot:
            report.autopilot.MergeFromString(status.autopilot)
        report.overrides.extend(sorted(find_overrides(self.context.config.explicit)))
        report.compacted = max(0, status.compacted)
        report.state, report.learner = _get_raft_role(status, local_member), local_member.is_learner
        report.term, report.leader = status.term, status.leader
        if status.is_leader and (elected_at := self.insight.events.get_election_time(status.term)):
            report.leader_since = round(elected_at * 1000)
        report.committed, report.applied = status.committed, status.applied
        report.log_term, report.log_index = status.last_entry
        for member, alarm in status.alarms:
            report.cluster_alarms.add(member=member, name=get_alarm_name(alarm))
        report.alarms.extend(
            alarm.name for alarm in report.cluster_alarms if alarm.member == local_member.id
        )
        report.heard_words.extend(
            exit_report_to_proto(decode_exit_report(data)) for data in status.exit_reports
        )
        if self.insight.backups is not None:
            report.backup.CopyFrom(self.insight.backups.build_report(status))

    def _add_metrics(self, report: pb.MemberReport, status: ServerStatus) -> None:
        health, disk = self.insight.health, self.insight.disk
        report.started = round(self.context.started_at * 1000)
        report.db_size, report.db_size_in_use = status.size, status.used
        if status.quota > 0:
            report.quota, report.quota_reduced = status.quota, status.is_quota_reduced
        if disk.data_space is not None:
            report.disk_free, report.disk_size = disk.data_space
        if disk.wal_space is not None:
            report.wal_disk_free, report.wal_disk_size = disk.wal_space
            report.wal_dir = os.path.abspath(self.context.config.wal_dir)
        report.memory, report.repaired = status.memory, self.insight.events.repair_count
        report.calls, report.cpu = health.get_call_rate_and_cpu()
        report.disk_reads = health.get_disk_read_rate()
        latency = self._compute_p99_latency()
        if latency >= 0:
            report.call_p99 = latency
        report.sync_history.extend(health.fsync_latency.get_p99_history())
        # While a disk hangs, no sync finishes, so none is counted. Instead, use the time that the
        # current write has taken so far.
        for name, fraction in (("sync_p50", 0.5), ("sync_p99", 0.99)):
            seconds = health.fsync_latency.get_recent_quantile(fraction)
            if status.wal_stall_seconds > max(seconds or 0.0, 1.0):
                seconds = status.wal_stall_seconds
            if seconds is not None:
                setattr(report, name, seconds)

    def _compute_p99_latency(self) -> float:
        """Return the p99 latency of recent calls in seconds, or -1 if there were none. Calls that
        wait on purpose do not count."""
        histogram: dict[int, float] = {}
        oldest = self.context.unix_time() - LATENCY_WINDOW_SECONDS
        for period in reversed(self.insight.traffic.get_recent_intervals()):
            if period.start < oldest:
                break
            for bucket, calls in period.total.times.items():
                histogram[bucket] = histogram.get(bucket, 0.0) + calls
        return estimate_latency_quantile(histogram, 0.99)

    async def handle(self, request: pb.MembersRequest) -> pb.MembersResponse:
        if request.local:
            return await self.handle_local(request)
        self.insight.disk.start_refresh()
        peers = self.context.list_peers()
        probes = [self._probe_peer(peer) for peer in peers]
        reports = await asyncio.gather(*map(self._fetch_peer_report, peers, probes))
        # This comes last. Otherwise, the others would seem to be behind by the entries that were
        # committed since they responded.
        local_report, status = await self._build_local_report([probe.result() for probe in probes])
        local_report.clock_offset = 0.0
        reports = reconcile_member_reports([local_report, *reports])
        attach_exit_reports(reports)
        now = round(self.context.unix_time() * 1000)
        for report in reports:
            if not report.silence:
                report.last_heard = now
                self.insight.health.mark_seen(MemberID(report.id))
        _set_replication_lag(reports, status)
        reports.sort(key=lambda report: (report.name, report.id))
        return pb.MembersResponse(members=reports)

    async def _fetch_peer_report(
        self, peer: ClusterMember, probe: asyncio.Future[PeerResult]
    ) -> pb.MemberReport:
        """Return another member's report, or what this member knows about it if there is none."""
        clock = self.context.unix_time()
        result = await self.insight.peers.query_if_reachable(
            probe,
            peer,
            self.method,
            pb.MembersRequest(local=True, clock=clock),
            response_type=pb.MembersResponse,
        )
        probe_result = probe.result()
        if result.response is not None and result.response.members:
            report = _sanitize_peer_report(peer, result.response.members[0])
            report.clock_offset = _compute_min_clock_offset(report.clock_offset, result.duration)
        else:
            report = self._build_fallback_report(peer)
            if result.error == ETCD_MEMBER_REASON and not probe_result.error:
                report.release = "etcd"
                report.version = str(
                    (await self._fetch_json(peer, "/version")).get("etcdserver", "")
                )
            elif probe_result.response is None:
                if peer.name:  # members publish their names when they start
                    report.silence = probe_result.error or result.error
                    report.silence_cause = pb.MemberReport.SilenceCause.ValueType(
                        probe_result.cause
                    )
                else:
                    mark_never_started(report)
                return report
            report.secondhand = True
        # A probe is quick, so it shows the clock more precisely than a report does.
        if (peer_time := _parse_probe_time(probe_result.response)) is not None:
            report.clock_offset = _compute_min_clock_offset(
                peer_time - probe_result.sent_at, probe_result.duration
            )
        return report

    def _build_fallback_report(self, member: ClusterMember) -> pb.MemberReport:
        """Return what this member knows about one that has not responded."""
        last_seen = self.insight.health.get_last_seen(member.id)
        return pb.MemberReport(
            id=member.id,
            name=member.name or f"{member.id:x}",
            client_urls=member.client_urls,
            peer_urls=member.peer_urls,
            learner=member.is_learner,
            last_heard=None if last_seen is None else round(last_seen * 1000),
        )

    async def _fetch_json(self, member: ClusterMember, path: str) -> dict[str, Any]:
        """Return the JSON object at a path of another member, or an empty one if there is none."""
        for url in member.peer_urls:
            _, body, _, _ = await self.context.server.request(
                to_server.PEER_REQUEST, url, path, b"", PEER_TIMEOUT_SECONDS
            )
            try:
                parsed = parse_json(body)
            except ValueError:
                continue
            if isinstance(parsed, dict):
                return parsed
        return {}


def _parse_probe_time(body: bytes | None) -> float | None:
    """Return the Unix time in the response to a probe, or None if there is none."""
    try:
        return datetime.fromisoformat(parse_json(body or b"")["Now"]).timestamp()
    except (ValueError, TypeError, KeyError):
        return None


def _compute_min_clock_offset(observed_offset: float, round_trip: float) -> float:
    """Return the smallest possible offset between a peer's clock and the local one. The peer's
    clock was read at some point during ``round_trip`` seconds, and was ahead by
    ``observed_offset``. The exact point is unknown, because connecting or loading modules may have
    taken most of the time."""
    return sorted((observed_offset - round_trip, 0.0, observed_offset))[1]


def _set_replication_lag(reports: list[pb.MemberReport], status: ServerStatus) -> None:
    """Set how far each member is behind the one that has committed the most. If a member has not
    responded, the leader knows which entries it has."""
    cluster = ClusterState(reports, 0)
    if not cluster.has_majority:
        return  # the missing members may be any number of entries ahead
    committed, leader = max(report.committed for report in reports), cluster.leader
    for report in reports:
        # Until a member has responded to this leader, its position is unknown.
        index = report.applied or status.match_indexes.get(MemberID(report.id))
        if report is leader:
            # Members that have responded later know of later entries, but only from this one.
            report.behind = compute_lag(report.committed, report.applied, is_leader=True)
        elif index:
            report.behind = compute_lag(committed, index, is_leader=False)


def _sanitize_peer_report(member: ClusterMember, report: pb.MemberReport) -> pb.MemberReport:
    """Sanitize a report. The sender's identity is taken from the member list, not from the
    report."""
    report.id, report.name = member.id, member.name or f"{member.id:x}"
    report.client_urls[:], report.peer_urls[:] = member.client_urls, member.peer_urls
    return sanitize_member_report(report)


def _get_raft_role(
    status: ServerStatus, local_member: ClusterMember
) -> pb.MemberReport.State.ValueType:
    if status.is_leader:
        return pb.MemberReport.LEADER
    if local_member.is_learner:
        return pb.MemberReport.LEARNER
    return pb.MemberReport.FOLLOWER if status.leader else pb.MemberReport.CANDIDATE
