"""Whether enough members are running, and which ones are missing."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from kvorum._operations.sidecar.insight.rules import commands
from kvorum._operations.sidecar.insight.rules.cluster_state import (
    ClusterState,
    WriteAvailability,
    has_stopped,
)
from kvorum._operations.sidecar.insight.rules.formatting import (
    format_as_sentence,
    format_member_count,
    is_or_are,
    join_names,
    spell_number,
)
from kvorum._operations.sidecar.insight.rules.remediation import (
    explain_recovery,
    find_join_token_issuer,
    suggest_add_voter_step,
)
from kvorum._wire.pb import insightpb as pb

PROMOTION_OVERDUE_SECONDS: Final = 600
"""Seconds after which a learner that has copied all data should have been promoted."""


def check_quorum_lost(cluster: ClusterState) -> Iterator[pb.Finding]:
    """Report that the cluster has lost its majority, and which members to start."""
    # A member that is still the leader has had a majority within the last election timeout.
    is_confirmed = cluster.write_availability is WriteAvailability.REFUSED
    if cluster.has_majority or not cluster.voters or (cluster.leader and not is_confirmed):
        return
    missing = [member for member in cluster.voters if member.silence]
    needed = cluster.quorum_size - len(cluster.responsive_voters)
    names = [member.name for member in missing]
    to_start = join_names(names, "or" if needed == 1 else "and")
    if 1 < needed < len(missing):
        to_start = f"{spell_number(needed)} of {to_start}"
    # The member that was lost last is the most likely to start again.
    last = max(missing, key=lambda member: member.last_heard)
    fault = "The cluster has lost its majority, so writes are refused."
    details = f"Start {to_start} again. Writes then resume within seconds."
    if not is_confirmed and cluster.responsive_voters:
        responsive_names = join_names(member.name for member in cluster.responsive_voters)
        fault = f"{responsive_names} cannot reach {join_names(names)}."
        details = (
            f"Either they are down, or {responsive_names}"
            f" {is_or_are(len(cluster.responsive_voters))} cut off while the cluster works. To find"
            f" out, run `{commands.DOCTOR}` on {join_names(names, 'or')}."
        )
    elif not is_confirmed:
        fault = "No member can be reached from this machine."
        details = "Either the members are down, or this machine is cut off from them."
    yield pb.Finding(
        severity=pb.FAILING,
        fault=fault,
        figures=details,
        since=get_quorum_loss_time(cluster) or None,
        member=last.name,
        members=names,
        column="state",
    )
    survivors = [member for member in cluster.reporting_members if not member.learner]
    if survivors:
        yield _make_force_new_cluster_finding(survivors, names)


def _make_force_new_cluster_finding(
    survivors: list[pb.MemberReport], lost: list[str]
) -> pb.Finding:
    """Describe the last resort. It has no command, because it must not be pasted unread."""
    # As in an election, the log with the later last entry has everything that the other one has
    # committed (Raft paper, section 5.4.1).
    best = max(survivors, key=lambda member: (member.log_term, member.log_index))
    reason = ", which has the most recent log" if len(survivors) > 1 else ""
    subject = "that machine is" if len(lost) == 1 else "those machines are"
    steps = f"run `{commands.RECOVER}` on {best.name}, which shows what may be lost."
    if not (best.managed or best.has_tokens):
        steps = (
            f"stop all members, start {best.name} once with --force-new-cluster, and add the others"
            " again with empty data directories. The latest writes may be lost."
        )
        if not best.release:  # seen from outside, where it is unknown what manages the member
            steps = (
                f"run `{commands.RECOVER}` on {best.name}, unless you start the members with etcd's"
                f" flags. In that case, {steps}"
            )
    return pb.Finding(
        severity=pb.WARNING,
        fault=f"Only if {join_names(lost)} {is_or_are(len(lost))} permanently lost, rebuild the"
        f" cluster from {best.name}{reason}.",
        figures=f"First confirm that {subject} switched off and will stay off, or you will have two"
        f" clusters with different data. Then {steps}",
        on=best.name,
    )


def get_quorum_loss_time(cluster: ClusterState) -> int:
    """Return when the cluster lost its majority, or 0 if that is unknown."""
    last_seen_times = sorted(member.last_heard for member in cluster.voters if member.silence)
    tolerance = len(cluster.voters) - cluster.quorum_size
    return last_seen_times[tolerance] if len(last_seen_times) > tolerance else 0


def check_no_leader(cluster: ClusterState) -> Iterator[pb.Finding]:
    """Report that a majority is running but has not elected a leader."""
    if (
        cluster.has_majority
        and cluster.write_availability is not WriteAvailability.AVAILABLE
        and _has_no_leader(cluster)
    ):
        yield pb.Finding(
            severity=pb.FAILING,
            fault="The cluster has no leader.",
            figures=f"{format_as_sentence(format_member_count(len(cluster.responsive_members)))[:-1]}"
            f" {'is' if len(cluster.responsive_members) == 1 else 'are'} responding. Check that the"
            " members can reach each other at their peer addresses.",
            link="#/members",
        )


def _has_no_leader(cluster: ClusterState) -> bool:
    """Whether all members that could have a leader say that they have none."""
    return cluster.write_availability is WriteAvailability.REFUSED or len(
        cluster.leaderless_voters
    ) == len(cluster.responsive_voters)


def check_unresponsive_members(cluster: ClusterState) -> Iterator[pb.Finding]:
    """Report members that are not responding. A report from a single member is marked as
    unconfirmed, unless no other member is responding."""
    for member in cluster.unresponsive_members:
        if _may_be_in_majority_partition(cluster, member):
            continue
        is_quorum_at_risk = (
            not member.learner and cluster.has_majority and not cluster.fault_tolerance
        )
        warning = " If another member fails, writes will stop." if is_quorum_at_risk else ""
        fault, caveat = f"{member.name} is not responding.", ""
        # If nobody responds, the endpoints may not even belong to members.
        advice = explain_recovery(member, cluster.members) if cluster.responsive_members else ""
        reporters = [
            peer.name
            for peer in cluster.reporting_members
            if any(link.member == member.id and link.error for link in peer.links)
        ]
        if len(reporters) == 1 < len(cluster.responsive_members) and not has_stopped(member):
            fault = f"{member.name} is not responding to {reporters[0]}."
            caveat = " No other member could confirm this, so the network may be at fault."
        reason = format_as_sentence(member.silence)
        yield pb.Finding(
            severity=pb.WARNING,
            fault=fault,
            figures=f"{reason}{caveat}{warning}{advice}",
            since=member.last_heard or None,
            member=member.name,
            column="state",
        )


def _may_be_in_majority_partition(cluster: ClusterState, member: pb.MemberReport) -> bool:
    """Whether an unresponsive member may belong to a majority from which the reporting members are
    cut off. `check_quorum_lost` reports that case."""
    is_minority = cluster.responsive_voters and not cluster.has_majority and cluster.leader is None
    return (
        bool(is_minority)
        and cluster.write_availability is WriteAvailability.UNKNOWN
        and not has_stopped(member)
    )


def check_orphaned_alarms(cluster: ClusterState) -> Iterator[pb.Finding]:
    """Report alarms of removed members. `check_corrupt_alarm` covers CORRUPT."""
    for alarm in cluster.orphaned_alarms:
        # Disarming clears all alarms, including those that are still justified.
        if alarm.name != "CORRUPT" and not any(member.alarms for member in cluster.members):
            yield pb.Finding(
                severity=pb.FAILING,
                fault=f"Writes are refused because of a leftover {alarm.name} alarm.",
                figures=f"It belongs to member {alarm.member:x}, which was removed.",
                command=commands.DISARM_ALARMS,
            )
            return


def check_even_voter_count(cluster: ClusterState) -> Iterator[pb.Finding]:
    """Report an even number of voting members. With one fewer, the cluster would survive just as
    many failures."""
    count = len(cluster.voters)
    if count and count % 2 == 0:
        tolerance = (count - 1) // 2
        command, step = suggest_add_voter_step(cluster.members)
        yield pb.Finding(
            # Two voting members are worse than one: if either of them fails, writes stop.
            severity=pb.LATER if tolerance else pb.WARNING,
            fault=f"The cluster has {spell_number(count)} voting members.",
            figures=f"It survives {format_failure_count(tolerance)}. With"
            f" {spell_number(count + 1)}, it would survive {spell_number(tolerance + 1)}.{step}",
            command=command,
            on=find_join_token_issuer(cluster.members),
        )


def format_failure_count(count: int) -> str:
    return f"{spell_number(count)} failure{'' if count == 1 else 's'}"


def check_unpromoted_learners(cluster: ClusterState) -> Iterator[pb.Finding]:
    """Report learners that have copied all data but have not been promoted."""
    for member in cluster.responsive_members:
        uptime = (cluster.now - member.started) / 1000 if member.HasField("started") else 0
        if member.learner and uptime > PROMOTION_OVERDUE_SECONDS and not cluster.is_lagging(member):
            yield pb.Finding(
                severity=pb.LATER,
                fault=f"{member.name} is still a learner.",
                figures="It has copied all data, but cannot vote until it is promoted.",
                command=commands.promote_member(member),
                member=member.name,
                column="state",
            )
