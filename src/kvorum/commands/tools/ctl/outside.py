"""Creates the reports for ``doctor`` from the status and metrics of members that run etcd, which
cannot report on themselves."""

from __future__ import annotations

import asyncio
import time
from typing import Final

from kvorum.client.errors import Error
from kvorum.commands.tools.ctl.metrics import quantile
from kvorum.commands.tools.ctl.streams import ClusterConnections, run
from kvorum.commands.tools.ctl.top import ALARM, FSYNC, Look, Members
from kvorum.commands.tools.options import Invocation
from kvorum.common.pb import etcdserverpb as etcdpb
from kvorum.common.pb import insightpb as pb
from kvorum.sidecar.insight.rules.scene import Scene

SECONDS: Final = 1.0
"""The time between two samples, from which rates and latencies are computed."""


def seen_from_outside(call: Invocation) -> Scene:
    """Return reports on all members, based on two samples. Raises the client's errors if no server
    lists the members."""

    async def look(link: ClusterConnections) -> Members:
        members = Members(call, link)
        await members.look()
        await asyncio.sleep(SECONDS)
        await members.look()
        return members

    members = run(call, look)
    looks = [look for look in members.now.values() if isinstance(look, Look)]
    reports = [_report(member, members) for member in members.listed]
    committed = max((report.committed for report in reports), default=0)
    for report in reports:
        if not report.silence:
            report.behind = max(0, committed - report.applied)
    revision = max((look.status.header.revision for look in looks), default=0)
    return Scene(reports, round(time.time() * 1000), revision)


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
        report.silence = look.message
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
    alarms = [found for text in status.errors for found in ALARM.findall(text)]
    report.corrupt.extend(int(member) for member, alarm in alarms if alarm == "CORRUPT")
    report.memory = int(metrics.total("process_resident_memory_bytes"))
    report.started = round(metrics.total("process_start_time_seconds") * 1000)
    report.alarms.extend(
        alarm
        for text in status.errors
        for member, alarm in ALARM.findall(text)
        if int(member) == report.id
    )


def _measure(report: pb.MemberReport, before: Look, look: Look) -> None:
    handled = "grpc_server_handled_total"
    calls = look.metrics.total(handled) - before.metrics.total(handled)
    report.calls = calls / (look.time - before.time)
    # The CPU usage is omitted: etcd uses all cores, so 100% of one core is not a limit.
    for name, share in (("sync_p50", 0.5), ("sync_p99", 0.99)):
        found = quantile(before.metrics, look.metrics, FSYNC, share)
        if found is not None:
            setattr(report, name, found)
