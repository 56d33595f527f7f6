"""The summary at the top of a diagnosis: writes, fault tolerance, space, backups, certificates and
integrity."""

from __future__ import annotations

from math import inf
from typing import Final

from kvorum._operations.sidecar.insight.rules import backups, data_integrity
from kvorum._operations.sidecar.insight.rules.certificate_expiry import (
    EXPIRY_WARNING_SECONDS,
    NEVER_MS,
    list_certificate_expiries,
)
from kvorum._operations.sidecar.insight.rules.cluster_state import ClusterState, WriteAvailability
from kvorum._operations.sidecar.insight.rules.formatting import (
    format_age,
    format_duration,
    format_member_count,
    format_percent,
    format_size,
    is_or_are,
    join_names,
)
from kvorum._operations.sidecar.insight.rules.member_outliers import SLOW_CALL_SECONDS
from kvorum._operations.sidecar.insight.rules.quorum import format_failure_count
from kvorum._operations.sidecar.insight.rules.quota import (
    QUOTA_CRITICAL_FRACTION,
    QUOTA_WARNING_FRACTION,
    get_quota_usage,
    has_quota_headroom,
)
from kvorum._operations.sidecar.insight.rules.space_and_alarms import (
    SECONDS_PER_DAY,
    SECONDS_PER_WEEK,
    is_growth_handled_by_autopilot,
    predict_first_full_disk,
)
from kvorum._operations.sidecar.insight.rules.thresholds import SLOW_FSYNC_SECONDS
from kvorum._wire.pb import insightpb as pb

FSYNC_STALL_SECONDS: Final = 5.0
"""Seconds. If typical log syncs take this long, clients give up before their writes are done."""


def build_health_summary(cluster: ClusterState) -> list[pb.Fact]:
    """Return the summary lines that apply to this cluster, in the order of `pb.Fact.Question`."""
    summarizers = (
        summarize_write_availability,
        summarize_fault_tolerance,
        summarize_database_space,
        backups.summarize_backups,
        summarize_certificates,
        data_integrity.summarize_data_consistency,
    )
    facts = []
    for topic, summarize in zip(pb.Fact.Question.values(), summarizers, strict=True):
        if cluster.is_local and summarize in (summarize_fault_tolerance, summarize_certificates):
            continue
        fact = summarize(cluster)
        if fact is not None:
            fact.question = topic
            facts.append(fact)
    return facts


def summarize_write_availability(cluster: ClusterState) -> pb.Fact:
    """Can I write?"""
    if not cluster.responsive_members:
        detail = (
            f"{format_member_count(len(cluster.members))} {_was_or_were(len(cluster.members))}"
            " asked"
        )
        # Unless the members are known to be down, the fault may lie with the querying machine.
        severity = (
            pb.FAILING if cluster.write_availability is WriteAvailability.REFUSED else pb.UNKNOWN
        )
        return pb.Fact(severity=severity, answer="No member is responding", detail=detail)
    reason = _get_write_refusal_reason(cluster)
    if reason:
        return pb.Fact(severity=pb.FAILING, answer="Writes are refused", detail=reason)
    if cluster.write_availability is WriteAvailability.UNKNOWN:
        return _summarize_unknown_writability(cluster)
    syncs = [member.sync_p99 for member in cluster.responsive_voters]
    # A write waits only for the fastest majority. Disks without known syncs count as fast.
    quorum_latency = sorted(syncs)[: cluster.quorum_size][-1] if syncs else 0.0
    stuck = [
        member.name
        for member in cluster.responsive_voters
        if member.sync_p50 >= FSYNC_STALL_SECONDS
    ]
    if stuck and len(cluster.responsive_voters) - len(stuck) < cluster.quorum_size:
        stall_detail = f"the log cannot be written on {join_names(stuck)}"
        return pb.Fact(severity=pb.FAILING, answer="Writes time out", detail=stall_detail)
    if quorum_latency >= SLOW_FSYNC_SECONDS:
        slow_detail = f"log sync p99 {format_duration(quorum_latency)}"
        return pb.Fact(severity=pb.WARNING, answer="Writes are slow", detail=slow_detail)
    fact = pb.Fact(answer="Writes work")
    slowest = max(cluster.responsive_members, key=lambda member: member.call_p99)
    if cluster.disconnected_voters:
        fact.detail = (
            "but not through"
            f" {join_names((member.name for member in cluster.disconnected_voters), 'or')}"
        )
        fact.detail_severity = pb.WARNING
    elif slowest.call_p99 >= SLOW_CALL_SECONDS:
        fact.detail = f"request p99 {format_duration(slowest.call_p99)} on {slowest.name}"
        fact.detail_severity = pb.WARNING
    elif slowest.HasField("call_p99"):
        fact.detail = f"request p99 {format_duration(slowest.call_p99)}"
    elif any(syncs):
        fact.detail = f"log sync p99 {format_duration(max(syncs))}"
    return fact


def _get_write_refusal_reason(cluster: ClusterState) -> str:
    """Return why writes are refused, or an empty string if nothing shows that they are."""
    if cluster.write_availability is WriteAvailability.REFUSED:
        if cluster.has_majority:
            return "the cluster has no leader"
        return (
            f"{len(cluster.responsive_voters)} of {len(cluster.voters)} members up,"
            f" {cluster.quorum_size} needed"
        )
    # The majority may have disarmed an alarm that a member that is cut off still knows.
    if cluster.write_availability is WriteAvailability.UNKNOWN:
        return ""
    if corrupt := cluster.get_members_with_alarm("CORRUPT"):
        return f"{corrupt[0].name}'s data differs from the other members' data"
    if cluster.get_members_with_alarm("NOSPACE") and has_quota_headroom(cluster):
        return "the NOSPACE alarm is still active"
    # Without an alarm, the next write that such a member receives raises one.
    if cluster.get_members_with_alarm("NOSPACE") or any(
        get_quota_usage(member) >= 1 for member in cluster.responsive_members
    ):
        return "the database is full"
    orphaned = cluster.orphaned_alarms
    if any(not alarm.member for alarm in orphaned):
        return "the members' data differs"
    return f"a removed member has left a {orphaned[0].name} alarm" if orphaned else ""


def _summarize_unknown_writability(cluster: ClusterState) -> pb.Fact:
    """Summarize what is known when it is unclear whether writes work."""
    if cluster.leader is not None:
        reason = f"the leader, {cluster.leader.name}, is waiting for a majority to respond"
        return pb.Fact(severity=pb.UNKNOWN, answer="Writes may be delayed", detail=reason)
    leaderless = [member.name for member in cluster.reporting_members or cluster.responsive_members]
    reason = f"{join_names(leaderless)} {is_or_are(len(leaderless))} not in contact with a leader"
    return pb.Fact(severity=pb.UNKNOWN, answer="Cannot tell whether writes work", detail=reason)


def summarize_fault_tolerance(cluster: ClusterState) -> pb.Fact:
    """How many more members can fail before writes stop?"""
    if not cluster.responsive_members or cluster.write_availability is WriteAvailability.UNKNOWN:
        return pb.Fact(severity=pb.UNKNOWN, answer="Fault tolerance unknown")
    voters, tolerance = cluster.voters, cluster.fault_tolerance
    lagging = [member for member in cluster.responsive_voters if cluster.is_lagging(member)]
    missing = [member for member in voters if member.silence]
    if tolerance:
        detail = f"{len(cluster.healthy_voters)} of {len(voters)} members up to date"
        return pb.Fact(answer=f"Survives {format_failure_count(tolerance)}", detail=detail)
    if missing:
        names = join_names(member.name for member in missing)
        detail = f"{names} {is_or_are(len(missing))} not responding"
    elif cluster.disconnected_voters:
        detail = f"{cluster.disconnected_voters[0].name} is not in contact with the leader"
    elif cluster.diverged_members:
        detail = f"{cluster.diverged_members[0].name}'s data differs"
    elif blocked := [member for member in cluster.responsive_voters if member.integrity.blocked]:
        detail = f"{blocked[0].name} is waiting for a damaged record"
    elif lagging:
        detail = f"{lagging[0].name} is {lagging[0].behind:,} entries behind"
    else:
        detail = "only one member" if len(voters) == 1 else "all voting members are needed"
    # A cluster of one member is a choice, not a problem.
    severity = pb.WARNING if len(voters) > 1 else pb.NOTE
    return pb.Fact(
        severity=severity if cluster.has_majority else pb.FAILING,
        answer="Cannot survive a failure" if cluster.has_majority else "Majority lost",
        detail=detail,
    )


def _was_or_were(count: int) -> str:
    return "was" if count == 1 else "were"


def summarize_database_space(cluster: ClusterState) -> pb.Fact:
    """When will the database be full?"""
    if not any(member.db_size for member in cluster.responsive_members):
        return pb.Fact(severity=pb.UNKNOWN, answer="Database size unknown")
    fullest = max(
        cluster.responsive_members, key=lambda member: (get_quota_usage(member), member.db_size)
    )
    remaining, disk_member = predict_first_full_disk(cluster) or (inf, None)
    full_in = cluster.space.full_in if cluster.space and cluster.space.HasField("full_in") else inf
    if (
        disk_member is not None
        and remaining < full_in
        and not cluster.get_members_with_alarm("NOSPACE")
    ):
        return pb.Fact(
            severity=pb.FAILING
            if remaining < SECONDS_PER_DAY
            else pb.WARNING
            if remaining < SECONDS_PER_WEEK
            else pb.SOUND,
            answer=f"Disk full in {format_age(remaining)}",
            detail=f"{format_size(disk_member.disk_free)} free on {disk_member.name}'s disk",
        )
    if not fullest.quota:
        return pb.Fact(answer=f"Database uses {format_size(fullest.db_size)}", detail="no quota")
    used = f"{format_percent(get_quota_usage(fullest))} of {format_size(fullest.quota)} used"
    if cluster.get_members_with_alarm("NOSPACE") and has_quota_headroom(cluster):
        return pb.Fact(severity=pb.FAILING, answer="The NOSPACE alarm is still active", detail=used)
    if cluster.get_members_with_alarm("NOSPACE") or get_quota_usage(fullest) >= 1:
        return pb.Fact(severity=pb.FAILING, answer="The database is full", detail=used)
    remaining = inf if is_growth_handled_by_autopilot(cluster) else full_in
    severity = pb.SOUND
    if get_quota_usage(fullest) >= QUOTA_CRITICAL_FRACTION or remaining < SECONDS_PER_DAY:
        severity = pb.FAILING
    elif get_quota_usage(fullest) >= QUOTA_WARNING_FRACTION or remaining < SECONDS_PER_WEEK:
        severity = pb.WARNING
    if remaining < inf:
        return pb.Fact(
            severity=severity, answer=f"Database full in {format_age(remaining)}", detail=used
        )
    detail = f"{format_size(fullest.db_size)} of {format_size(fullest.quota)}"
    headline = f"Database is {format_percent(get_quota_usage(fullest))} full"
    return pb.Fact(severity=severity, answer=headline, detail=detail)


def summarize_certificates(cluster: ClusterState) -> pb.Fact:
    """What expires next?"""
    expiries = list_certificate_expiries(cluster)
    if not any(member.release.startswith("kvorum") for member in cluster.responsive_members):
        return pb.Fact(severity=pb.UNKNOWN, answer="Certificates unknown")
    unread = [member.name for member in cluster.responsive_members if member.certificates_unknown]
    if unread and not expiries:
        reason = f"the files have not been read yet on {join_names(unread)}"
        return pb.Fact(severity=pb.UNKNOWN, answer="Certificates unknown", detail=reason)
    if not expiries:
        return pb.Fact(
            severity=pb.NOTE, answer="No certificates", detail="connections are not encrypted"
        )
    if expiries[0].expires_at >= NEVER_MS:
        return pb.Fact(answer="Certificates do not expire")
    remaining, location = expiries[0].get_remaining_seconds(cluster.now), f"on {expiries[0].member}"
    if remaining <= 0:
        return pb.Fact(severity=pb.FAILING, answer="Certificate has expired", detail=location)
    severity = pb.WARNING if remaining < EXPIRY_WARNING_SECONDS else pb.SOUND
    return pb.Fact(
        severity=severity, answer=f"Certificate expires in {format_age(remaining)}", detail=location
    )
