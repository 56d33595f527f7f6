"""Members that stand out from the others."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Sequence
from typing import Final

from kvorum._operations.sidecar.insight.rules import commands, remediation
from kvorum._operations.sidecar.insight.rules.cluster_state import ClusterState
from kvorum._operations.sidecar.insight.rules.formatting import (
    format_duration,
    format_percent,
    format_size,
    join_names,
    median_low,
)
from kvorum._operations.sidecar.insight.rules.thresholds import SLOW_FSYNC_SECONDS
from kvorum._wire.pb import insightpb as pb
from kvorum.compiled_modules import COMPILE_ADVICE

OUTLIER_FACTOR: Final = 4
"""A member stands out if its value is at least this many times the others' value."""
SLOW_CALL_SECONDS: Final = 1.0
"""Seconds. Users notice such a delay, and clients start to retry."""
FREQUENT_DISK_READS: Final = 100
"""Reads per second. On a cloud disk, this many block the event loop for a tenth of the time."""
DISK_BOUND_CALL_SECONDS: Final = 0.05
"""The p99 latency at which frequent disk reads are reported, in seconds. A fast disk can serve
them without a noticeable delay."""
MAX_CLOCK_SKEW_SECONDS: Final = 1.0
"""Maximum difference between clocks, in seconds, as in etcd."""
BUSY_CPU_FRACTION: Final = 0.95
"""Share of one CPU core at which a member counts as busy. Its event loop cannot use more than
one."""
_MAX_LISTED_NAMES: Final = 2
"""Maximum number of other members that are listed by name."""


_NORMAL_LATENCY_HINT: Final = "; less than 20\xa0ms is normal"


def check_slow_disks(cluster: ClusterState) -> Iterator[pb.Finding]:
    """Report disks on which log syncs are slow: those of single members, or all of them."""
    measured = [member for member in cluster.responsive_members if member.HasField("sync_p99")]
    slow = [member for member in measured if member.sync_p99 >= SLOW_FSYNC_SECONDS]
    fast = [member for member in measured if member.sync_p99 < SLOW_FSYNC_SECONDS]
    if len(slow) > 1 and len(slow) == len(cluster.responsive_members):
        worst = max(slow, key=lambda member: member.sync_p99)
        finding = _make_slow_disk_finding(
            cluster, worst, "All disks are slow.", _NORMAL_LATENCY_HINT
        )
        finding.link, finding.member = "#/members", ""
        finding.members.extend(member.name for member in slow)
        yield finding
        return
    baseline = median_low([member.sync_p99 for member in fast]) if fast else 0.0
    for member in slow:
        # If the other disks are nearly as slow, replacing the machine would hardly help.
        if member.sync_p99 >= OUTLIER_FACTOR * baseline:
            comparison = (
                f", compared to {format_duration(baseline)} on {_format_member_names(fast)}"
                if fast
                else _NORMAL_LATENCY_HINT
            )
            finding = _make_slow_disk_finding(
                cluster, member, f"{member.name}'s disk is slow.", comparison
            )
            finding.command, finding.on = (
                commands.replace_member(member),
                remediation.find_join_token_issuer(cluster.members),
            )
            yield finding


def check_disk_corruption(cluster: ClusterState) -> Iterator[pb.Finding]:
    """Report disks that have changed or lost records. The records were replaced, but a disk that
    has done this once will do it again."""
    for member in cluster.responsive_members:
        if member.repaired:
            records = "record was" if member.repaired == 1 else "records were"
            yield pb.Finding(
                severity=pb.WARNING,
                fault=f"{member.name}'s disk damages data.",
                figures=f"{member.repaired:,} {records} repaired with the other members' copies.",
                member=member.name,
                command=commands.replace_member(member),
                on=remediation.find_join_token_issuer(cluster.members),
            )


def _make_slow_disk_finding(
    cluster: ClusterState, member: pb.MemberReport, fault: str, comparison: str
) -> pb.Finding:
    minutes = count_slow_disk_minutes(member.sync_history)
    return pb.Finding(
        # If only some syncs are slow, most requests are still fast.
        severity=pb.FAILING if member.sync_p50 >= SLOW_FSYNC_SECONDS else pb.WARNING,
        fault=fault,
        figures=f"Log sync p99 is {format_duration(member.sync_p99)}{comparison}.",
        since=cluster.now - 60_000 * minutes if minutes else None,
        member=member.name,
        column="sync_p99",
    )


def count_slow_disk_minutes(history: Sequence[float]) -> int:
    """Return for how many minutes a disk has been slow, not counting the current minute."""
    minutes = 0
    for value in reversed(history[:-1]):
        if value < SLOW_FSYNC_SECONDS:
            break
        minutes += 1
    return minutes


def _format_member_names(others: Sequence[pb.MemberReport]) -> str:
    return (
        join_names(peer.name for peer in others)
        if len(others) <= _MAX_LISTED_NAMES
        else "the others"
    )


def _is_slowed_by_disk_reads(member: pb.MemberReport) -> bool:
    return member.disk_reads >= FREQUENT_DISK_READS and member.call_p99 >= DISK_BOUND_CALL_SECONDS


def check_disk_reads(cluster: ClusterState) -> Iterator[pb.Finding]:
    """Report members that are slow because their data is not in the page cache."""
    for member in filter(_is_slowed_by_disk_reads, cluster.responsive_members):
        yield pb.Finding(
            severity=pb.WARNING,
            fault=f"{member.name} is slow because it reads its data from disk.",
            figures=f"It waits for {member.disk_reads:,.0f} disk reads per second, and the p99"
            f" latency of its requests is {format_duration(member.call_p99)}. After a reboot, this"
            f" stops once the data is cached again. If it continues, give {member.name} a faster"
            f" disk, or more memory to cache its {format_size(member.db_size_in_use)} of data.",
            link=f"#/members/{member.name}",
            member=member.name,
            column="call_p99",
        )


def check_slow_requests(cluster: ClusterState) -> Iterator[pb.Finding]:
    """Report members that are slow to respond to clients, unless `check_disk_reads` knows why."""
    for member in cluster.responsive_members:
        if member.call_p99 < SLOW_CALL_SECONDS or _is_slowed_by_disk_reads(member):
            continue
        others = [
            peer for peer in cluster.get_responsive_peers(member) if peer.HasField("call_p99")
        ]
        baseline = median_low([peer.call_p99 for peer in others]) if others else 0.0
        comparison = (
            f", compared to {format_duration(baseline)} on {_format_member_names(others)}"
            if others
            else ""
        )
        yield pb.Finding(
            severity=pb.WARNING,
            fault=f"Requests to {member.name} are slow.",
            figures=f"Their p99 latency is {format_duration(member.call_p99)}{comparison}. Resolve"
            f" any other problems first. If there are none, run `{commands.TOP}` to find the"
            f" clients that cause the load, and check whether other programs keep {member.name}'s"
            " machine busy.",
            link="#/traffic",
            member=member.name,
            column="call_p99",
        )


def check_replication_lag(cluster: ClusterState) -> Iterator[pb.Finding]:
    """Report members that do not keep up with the others."""
    for member in cluster.responsive_members:
        if cluster.is_lagging(member):
            slow = member.sync_p99 >= SLOW_FSYNC_SECONDS
            reason = "Its disk is slow." if slow else "It will catch up if it is fast enough."
            yield pb.Finding(
                severity=pb.WARNING,
                fault=f"{member.name} is {member.behind:,} log entries behind.",
                figures=reason,
                link=f"#/members/{member.name}",
                member=member.name,
                column="behind",
            )


def check_clock_skew(cluster: ClusterState) -> Iterator[pb.Finding]:
    """Report clocks that differ from the others. A wrong clock can cause valid tokens and
    certificates to be rejected, and makes logs misleading."""
    measured = [member for member in cluster.responsive_members if member.HasField("clock_offset")]
    # Offsets are relative to the clock of the queried member, which may itself be wrong.
    baseline = median_low([member.clock_offset for member in measured]) if measured else 0.0
    for member in measured:
        skew = member.clock_offset - baseline
        if abs(skew) >= MAX_CLOCK_SKEW_SECONDS:
            direction = "ahead of" if skew > 0 else "behind"
            yield pb.Finding(
                severity=pb.WARNING,
                fault=f"{member.name}'s clock is wrong.",
                figures=f"It is {format_duration(abs(skew))} {direction} the other members'"
                " clocks.",
                command=commands.SYNCHRONIZE_CLOCK,
                on=member.name,
                member=member.name,
                column="clock_offset",
            )


def check_cpu_saturation(cluster: ClusterState) -> Iterator[pb.Finding]:
    """Report members that use a whole CPU core."""
    for member in cluster.responsive_members:
        if member.cpu >= BUSY_CPU_FRACTION:
            yield pb.Finding(
                severity=pb.WARNING,
                fault=f"{member.name} is at its CPU limit.",
                figures=f"It is using {format_percent(member.cpu)} of one core to serve"
                f" {member.calls:,.0f} requests per second.",
                link="#/traffic",
                member=member.name,
                column="cpu",
            )


def check_uncompiled_members(cluster: ClusterState) -> Iterator[pb.Finding]:
    """Report members that run from source. The command is for one of them, because only one member
    should be stopped at a time."""
    members = [member for member in cluster.responsive_members if member.build_missing]
    if members:
        names = "The server" if cluster.is_local else join_names(member.name for member in members)
        yield pb.Finding(
            severity=pb.NOTE,
            fault=f"{names} {'is' if len(members) == 1 else 'are'} not compiled.",
            figures=COMPILE_ADVICE,
            command=commands.compile_server(members[0]),
            on=members[0].name,
        )


def check_version_mismatch(cluster: ClusterState) -> Iterator[pb.Finding]:
    """Report members that run a different release than the others."""
    releases = {
        member.name: format_release(member)
        for member in cluster.responsive_members
        if member.release
    }
    if any(member.release == "etcd" for member in cluster.responsive_members):
        # When `doctor` asks an etcd member, it recognizes Kvorum's members, but not their release.
        for member in cluster.reporting_members:
            releases.setdefault(member.name, "kvorum")
    if len(set(releases.values())) < 2:
        return
    counts = Counter(releases.values())
    # If two releases are equally frequent, an upgrade to the newer one is probably under way.
    most_common = max(counts, key=lambda release: (counts[release], release))
    majority_names = [name for name, release in releases.items() if release == most_common]
    for name, release in releases.items():
        if release != most_common:
            yield pb.Finding(
                severity=pb.WARNING,
                fault=f"{name} runs a different release.",
                figures=f"It runs {release}, but {join_names(majority_names)}"
                f" {'runs' if len(majority_names) == 1 else 'run'} {most_common}.",
                link=f"#/members/{name}",
                member=name,
                column="version",
            )


def format_release(member: pb.MemberReport) -> str:
    """Return a release such as ``kvorum 0.9.2``. For etcd, ``release`` has no version number."""
    return f"etcd {member.version}" if member.release == "etcd" else member.release
