"""Members whose data is corrupt, or differs from that of the others."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from kvorum._operations.sidecar.insight.rules import commands
from kvorum._operations.sidecar.insight.rules.cluster_state import ClusterState
from kvorum._operations.sidecar.insight.rules.formatting import format_age, join_names
from kvorum._operations.sidecar.insight.rules.space_and_alarms import (
    SECONDS_PER_DAY,
    get_corrupt_alarm_member_ids,
)
from kvorum._wire.pb import insightpb as pb

MAX_COMPARISON_AGE_SECONDS: Final = 60
"""Kvorum members compare their data every few seconds, so an older match is stale."""
MIN_FAILED_SCRUBS: Final = 3
"""Fewer failures in a row are normal, because an election or a defragmentation ends a scrub."""

_REPAIR_TEXTS: Final = {
    pb.Integrity.DAMAGED_DATABASE: (
        "{name}'s database was damaged.",
        "It was replaced, and no data was lost. Check the disk (see `dmesg`).",
    ),
    pb.Integrity.DIVERGED: (
        "{name}'s data differed from the other members' data.",
        "It now has a copy of the majority's database, but may have given wrong responses before."
        " Its former database is kept as `member/snap/kvorum.mdb.damaged`.",
    ),
}


def summarize_data_consistency(cluster: ClusterState) -> pb.Fact | None:
    """Do all members have the same data?"""
    reports = [
        member.integrity for member in cluster.responsive_members if member.HasField("integrity")
    ]
    if len(cluster.members) < 2 or not reports:
        return None
    agreed_at = max(report.agreed for report in reports)
    ago = _format_time_since(cluster, agreed_at)
    if cluster.diverged_members or get_corrupt_alarm_member_ids(cluster):
        detail = f"they last agreed {ago}" if agreed_at else ""
        return pb.Fact(severity=pb.FAILING, answer="Members have different data", detail=detail)
    if not agreed_at:
        return pb.Fact(severity=pb.UNKNOWN, answer="Members have not been compared yet")
    # etcd members are only compared by scrubs.
    limit = (
        MAX_COMPARISON_AGE_SECONDS
        if len(reports) == len(cluster.responsive_members)
        else 2 * SECONDS_PER_DAY
    )
    oldest = cluster.now - 1000 * limit
    compared = [member for member in cluster.responsive_members if _was_compared(member, oldest)]
    if agreed_at < oldest or len(compared) < 2:
        detail = f"they last agreed {ago}"
        return pb.Fact(severity=pb.UNKNOWN, answer="Members cannot be compared", detail=detail)
    if others := [member.name for member in cluster.members if member not in compared]:
        return pb.Fact(
            answer=f"{join_names(member.name for member in compared)} have the same data",
            detail=f"compared {ago}, unknown for {join_names(others)}",
        )
    return pb.Fact(answer="Members have the same data", detail=f"compared {ago}")


def _was_compared(member: pb.MemberReport, since: int) -> bool:
    """An etcd member does not report this, but takes part in the others' scrubs."""
    return member.release == "etcd" or member.integrity.agreed >= since


def _format_time_since(cluster: ClusterState, time: int) -> str:
    return f"{format_age(max(1.0, (cluster.now - time) / 1000))} ago"


def check_data_divergence(cluster: ClusterState) -> Iterator[pb.Finding]:
    """Report members that differ from the others, unless a CORRUPT alarm says so already."""
    alarmed = get_corrupt_alarm_member_ids(cluster)
    disputed = [member.name for member in cluster.diverged_members if member.integrity.disputed]
    if disputed and not alarmed:
        yield pb.Finding(
            severity=pb.FAILING,
            fault="The members' data differs, and no majority has the same data.",
            figures=f"Requests for keys are refused on {join_names(disputed)}. If a member is down,"
            " start it, so that it can decide who is right.",
            command=commands.COMPARE_HASHES,
        )
    for member in cluster.diverged_members:
        # The finding about a stopped member has its own reason and command.
        if member.integrity.disputed or member.id in alarmed or member.HasField("last_words"):
            continue
        is_etcd = member.release == "etcd"
        yield pb.Finding(
            severity=pb.FAILING,
            fault=f"{member.name}'s data differs from the other members' data.",
            figures="It runs etcd, and keeps serving the wrong data until you replace it."
            if is_etcd
            else "It stops serving, and copies the database of another member.",
            member=member.name,
            command=commands.replace_member(member) if is_etcd else "",
        )


def check_corrupt_records(cluster: ClusterState) -> Iterator[pb.Finding]:
    """Report corrupt records for which no other member has supplied a copy."""
    for member in cluster.responsive_members:
        count = member.integrity.damaged
        if not count:
            continue
        effect = "Reads of their keys fail."
        if member.integrity.blocked:
            effect = "It needs one of them for the next write, and refuses requests until then."
        step = "Write these keys again and compact the history, or restore a backup."
        if cluster.unresponsive_members:
            step = (
                f"Start {join_names(report.name for report in cluster.unresponsive_members)}, which"
                " may have a copy."
            )
        yield pb.Finding(
            severity=pb.FAILING,
            fault=f"{member.name} has {count:,} damaged record{'' if count == 1 else 's'}.",
            figures=f"{effect} {step}",
            member=member.name,
        )


def check_failing_scrubs(cluster: ClusterState) -> Iterator[pb.Finding]:
    """Report members whose scrubs keep ending with an error."""
    for member in cluster.responsive_members:
        if (count := member.integrity.failed_scrubs) >= MIN_FAILED_SCRUBS:
            yield pb.Finding(
                severity=pb.WARNING,
                fault=f"{member.name} cannot check its database for damage.",
                figures=f"Its last {count:,} scrubs failed, so it could serve wrong data without"
                ' noticing. To find the cause, search its log for "could not finish the scrub".',
                member=member.name,
            )


def check_former_members(cluster: ClusterState) -> Iterator[pb.Finding]:
    """Report members that have this cluster's ID, but do not belong to it."""
    for member in cluster.responsive_members:
        if urls := list(member.integrity.former_members):
            yield pb.Finding(
                severity=pb.WARNING,
                fault=f"{member.name} is in contact with a member that has this cluster's ID, but"
                " other data.",
                figures=f"Check what runs at {join_names(urls)}. If it is left over from before a"
                f" restore, stop it. If it has the current data, stop {member.name}, which may have"
                " started without its own.",
                member=member.name,
            )


def check_recent_repairs(cluster: ClusterState) -> Iterator[pb.Finding]:
    """Report members that have replaced their database within the last day."""
    for member in cluster.responsive_members:
        integrity = member.integrity
        if (
            integrity.last_fault in _REPAIR_TEXTS
            and cluster.now - integrity.last_repair < 1000 * SECONDS_PER_DAY
        ):
            fault, details = _REPAIR_TEXTS[integrity.last_fault]
            yield pb.Finding(
                severity=pb.WARNING,
                fault=fault.format(name=member.name),
                figures=details,
                since=integrity.last_repair,
                member=member.name,
            )
