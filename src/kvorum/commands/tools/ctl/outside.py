"""Creates the reports for ``doctor`` from the status and metrics of members that run etcd, which
cannot report on themselves."""

from __future__ import annotations

import asyncio
import time
from typing import Final

from kvorum.client.errors import Error
from kvorum.client.methods import MEMBER_LIST, RANGE
from kvorum.client.session import Endpoint
from kvorum.commands.tools.ctl.connection import TlsFlags, endpoint_url
from kvorum.commands.tools.ctl.insights import silence_of
from kvorum.commands.tools.ctl.metrics import quantile
from kvorum.commands.tools.ctl.streams import ClusterConnections, run
from kvorum.commands.tools.ctl.top import ALARM, FSYNC, Look, Members
from kvorum.commands.tools.options import Invocation
from kvorum.common.pb import etcdserverpb as etcdpb
from kvorum.common.pb import insightpb as pb
from kvorum.sidecar.insight.rules.scene import Scene, settled

SECONDS: Final = 1.0
"""The time between two samples, from which rates and latencies are computed. It is also the
timeout for each member."""


def seen_from_outside(call: Invocation) -> Scene:
    """Return reports on all members, based on two samples. Raises the client's errors if no server
    lists the members."""

    async def look(link: ClusterConnections) -> tuple[Members, set[str]]:
        # This includes the login, which may take longer than the requests below.
        await link.transport.run(link.view.ask(MEMBER_LIST, etcdpb.MemberListRequest()))
        if "command-timeout" not in call.given:
            link.view.timeout = SECONDS
        members = Members(call, link)
        await asyncio.gather(members.look(), asyncio.sleep(SECONDS))
        urls = list(members.now)
        reads = asyncio.gather(*(_can_read(call, link, url) for url in urls))
        await asyncio.gather(members.look(), reads)
        return members, {url for url, works in zip(urls, reads.result(), strict=True) if works}

    members, confirmed = run(call, look)
    looks = [look for look in members.now.values() if isinstance(look, Look)]
    reports = [_report(member, members) for member in members.listed]
    committed = max((report.committed for report in reports), default=0)
    for report in reports:
        if not report.silence:
            report.behind = max(0, committed - report.applied)
            report.confirmed = report.client_urls[0] in confirmed
    revision = max((look.status.header.revision for look in looks), default=0)
    return Scene(settled(reports), round(time.time() * 1000), revision)


async def _can_read(call: Invocation, link: ClusterConnections, url: str) -> bool:
    """Whether a member completes a linearizable read, which a majority has to confirm."""
    at = Endpoint(endpoint_url(url, TlsFlags.read(call)), is_given=True)
    request = etcdpb.RangeRequest(key=b"health", count_only=True)
    try:
        await link.transport.run(link.session.ask(RANGE, request, link.view.timeout, at=at))
    except Error as error:
        # Members check these two after the majority has confirmed the read.
        return error.message in ("etcdserver: permission denied", "etcdserver: corrupt cluster")
    return True


def _report(member: etcdpb.Member, members: Members) -> pb.MemberReport:
    url = member.clientURLs[0] if member.clientURLs else ""
    report = pb.MemberReport(
        id=member.ID,
        name=member.name or f"{member.ID:x}",
        client_urls=member.clientURLs,
        learner=member.isLearner,
        release="etcd",
    )
    look = members.now.get(url)
    if look is None:
        report.silence = "it was never started"
    elif isinstance(look, Error):
        report.silence = silence_of(look)
    else:
        _describe(report, look)
        if (before := members.before.get(url)) is not None:
            _measure(report, before, look)
    return report


def _describe(report: pb.MemberReport, look: Look) -> None:
    status, metrics = look.status, look.metrics
    report.version = status.version
    if metrics.is_ours:
        # A Kvorum member that does not support this request runs an earlier, unknown release.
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
    quota = status.dbSizeQuota or int(metrics.total("etcd_server_quota_backend_bytes"))
    if quota > 0:
        report.quota = quota
    report.compacted = max(0, int(metrics.total("etcd_debugging_mvcc_compact_revision")))
    report.memory = int(metrics.total("process_resident_memory_bytes"))
    report.started = round(metrics.total("process_start_time_seconds") * 1000)
    report.log_term, report.log_index = status.raftTerm, status.raftIndex
    for member, alarm in ALARM.findall("\n".join(status.errors)):
        report.cluster_alarms.add(member=int(member), name=alarm)


def _measure(report: pb.MemberReport, before: Look, look: Look) -> None:
    handled = "grpc_server_handled_total"
    calls = look.metrics.total(handled) - before.metrics.total(handled)
    report.calls = calls / (look.time - before.time)
    # The CPU usage is omitted: etcd uses all cores, so 100% of one core is not a limit.
    for name, share in (("sync_p50", 0.5), ("sync_p99", 0.99)):
        found = quantile(before.metrics, look.metrics, FSYNC, share)
        if found is not None:
            setattr(report, name, found)
