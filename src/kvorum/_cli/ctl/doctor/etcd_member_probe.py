"""Creates the reports for ``doctor`` from the status and metrics of members that cannot report on
themselves, because they run etcd, or because their sidecar is not responding."""

from __future__ import annotations

import asyncio
import time
from typing import Final

from kvorum._cli.ctl.async_helpers import ClusterConnections, run_with_connections
from kvorum._cli.ctl.connection import TlsFlags, parse_endpoint_url
from kvorum._cli.ctl.insight_client import mark_unreachable
from kvorum._cli.ctl.metrics_scraper import ScrapedMetrics, compute_histogram_quantile
from kvorum._cli.ctl.top import (
    ALARM_PATTERN,
    FSYNC_METRIC,
    MemberMetricsSample,
    MemberMetricsSampler,
)
from kvorum._cli.framework.argparser import Invocation
from kvorum._operations.sidecar.insight.rules.cluster_state import (
    ClusterState,
    compute_lag,
    reconcile_member_reports,
)
from kvorum._operations.sidecar.insight.rules.remediation import mark_never_started
from kvorum._wire.net.urls import URL
from kvorum._wire.pb import etcdserverpb as etcdpb
from kvorum._wire.pb import insightpb as pb
from kvorum.client.errors import Error
from kvorum.client.plan import Endpoint
from kvorum.client.rpc_methods import MEMBER_LIST, RANGE

SAMPLE_INTERVAL_SECONDS: Final = 1.0
"""The time between two samples, from which rates and latencies are computed. With etcd, it is also
the timeout for each member."""


class _ServerSampler(MemberMetricsSampler):
    """Asks only the server processes. A member that reports its status is up, whatever else fails.
    ``contact`` is the ID of the member at the invocation's only endpoint."""

    def __init__(
        self, invocation: Invocation, connections: ClusterConnections, contact: int
    ) -> None:
        super().__init__(invocation, connections)
        self._contact = contact

    def get_address(self, member: etcdpb.Member) -> str:
        # The advertised address may be valid only in the member's container, or on its network.
        if self._contact == member.ID:
            return str(self._invocation["endpoints"][0])
        return super().get_address(member)

    async def _fetch_metrics(self, url: URL) -> ScrapedMetrics:
        try:
            return await super()._fetch_metrics(url)
        except Error:
            return ScrapedMetrics("")

    async def _fetch_clock_offsets(self) -> None:
        """Skip them, because they would come from a sidecar."""


def probe_cluster_state(invocation: Invocation, *, is_etcd: bool) -> ClusterState:
    """Return reports on all members, based on two samples. ``is_etcd`` describes the member at the
    invocation's only endpoint. Raises the client's errors if it does not list the members."""

    async def sample_members(
        connections: ClusterConnections,
    ) -> tuple[MemberMetricsSampler, set[str]]:
        # This includes the login, which may take longer than the requests below.
        listing = await connections.transport.run(
            connections.view.call(MEMBER_LIST, etcdpb.MemberListRequest())
        )
        # A sidecar is usually late because its machine is busy, so the server needs more time, too.
        if is_etcd and "command-timeout" not in invocation.explicit_flags:
            connections.view.timeout = SAMPLE_INTERVAL_SECONDS
        sampler = _ServerSampler(invocation, connections, listing.header.member_id)
        await asyncio.gather(sampler.sample_all(), asyncio.sleep(SAMPLE_INTERVAL_SECONDS))
        urls = list(sampler.latest)
        reads = asyncio.gather(
            *(_can_read_linearizably(invocation, connections, url) for url in urls)
        )
        await asyncio.gather(sampler.sample_all(), reads)
        return sampler, {
            url for url, can_read in zip(urls, reads.result(), strict=True) if can_read
        }

    sampler, confirmed = run_with_connections(invocation, sample_members)
    samples = [
        sample for sample in sampler.latest.values() if isinstance(sample, MemberMetricsSample)
    ]
    reports = [_build_member_report(member, sampler, is_etcd) for member in sampler.members]
    committed = max((report.committed for report in reports), default=0)
    for member, report in zip(sampler.members, reports, strict=True):
        if not report.silence:
            is_leader = report.state == pb.MemberReport.LEADER
            report.behind = compute_lag(committed, report.applied, is_leader=is_leader)
            report.confirmed = sampler.get_address(member) in confirmed
    revision = max((sample.status.header.revision for sample in samples), default=0)
    return ClusterState(reconcile_member_reports(reports), round(time.time() * 1000), revision)


async def _can_read_linearizably(
    invocation: Invocation, connections: ClusterConnections, url: str
) -> bool:
    """Whether a member completes a linearizable read, which a majority has to confirm."""
    endpoint = Endpoint(
        parse_endpoint_url(url, TlsFlags.from_invocation(invocation)), is_configured=True
    )
    request = etcdpb.RangeRequest(key=b"health", count_only=True)
    try:
        await connections.transport.run(
            connections.session.call(RANGE, request, connections.view.timeout, at=endpoint)
        )
    except Error as error:
        # Members check these two after the majority has confirmed the read.
        return error.message in ("etcdserver: permission denied", "etcdserver: corrupt cluster")
    return True


def _build_member_report(
    member: etcdpb.Member, sampler: MemberMetricsSampler, is_etcd: bool
) -> pb.MemberReport:
    url = sampler.get_address(member)
    report = pb.MemberReport(
        id=member.ID,
        name=member.name or f"{member.ID:x}",
        client_urls=member.clientURLs,
        learner=member.isLearner,
        release="etcd" if is_etcd else "",
    )
    sample = sampler.latest.get(url)
    if sample is None:
        mark_never_started(report)
    elif isinstance(sample, Error):
        mark_unreachable(report, sample)
    else:
        _fill_status_fields(report, sample)
        if (before := sampler.previous.get(url)) is not None:
            _fill_rates_and_latencies(report, before, sample)
    return report


def _fill_status_fields(report: pb.MemberReport, sample: MemberMetricsSample) -> None:
    status, metrics = sample.status, sample.metrics
    report.version = status.version
    if metrics.is_kvorum:
        # It is in a cluster with etcd, or its sidecar is not responding. Its release is unknown.
        report.release = ""
    report.state = pb.MemberReport.FOLLOWER if status.leader else pb.MemberReport.CANDIDATE
    if status.isLearner:
        report.state = pb.MemberReport.LEARNER
    elif status.leader == status.header.member_id:
        report.state = pb.MemberReport.LEADER
    report.leader, report.term = status.leader, status.raftTerm
    report.committed, report.applied = status.raftIndex, status.raftAppliedIndex
    report.db_size, report.db_size_in_use = status.dbSize, status.dbSizeInUse
    # Before etcd 3.6, only the metrics contain the quota.
    quota = status.dbSizeQuota or int(metrics.sum_samples("etcd_server_quota_backend_bytes"))
    if quota > 0:
        report.quota = quota
    report.compacted = max(0, int(metrics.sum_samples("etcd_debugging_mvcc_compact_revision")))
    report.memory = int(metrics.sum_samples("process_resident_memory_bytes"))
    if started := metrics.sum_samples("process_start_time_seconds"):
        report.started = round(started * 1000)
    report.log_term, report.log_index = status.raftTerm, status.raftIndex
    for member, alarm in ALARM_PATTERN.findall("\n".join(status.errors)):
        report.cluster_alarms.add(member=int(member), name=alarm)


def _fill_rates_and_latencies(
    report: pb.MemberReport, before: MemberMetricsSample, sample: MemberMetricsSample
) -> None:
    handled = "grpc_server_handled_total"
    calls = sample.metrics.sum_samples(handled) - before.metrics.sum_samples(handled)
    report.calls = max(0.0, calls) / (sample.time - before.time)
    # The CPU usage is omitted: etcd uses all cores, so 100% of one core is not a limit.
    for name, fraction in (("sync_p50", 0.5), ("sync_p99", 0.99)):
        latency = compute_histogram_quantile(before.metrics, sample.metrics, FSYNC_METRIC, fraction)
        if latency is not None:
            setattr(report, name, latency)
