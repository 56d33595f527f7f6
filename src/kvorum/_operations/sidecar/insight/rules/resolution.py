"""Whether a problem has ended.

A finding also disappears when its evidence does, or when another finding takes its place. So its
absence is not enough: the cluster's state has to show that the problem is over.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from typing import Final

from google.protobuf.message import Message

from kvorum._operations.sidecar.insight.rules import backups, heavy_clients
from kvorum._operations.sidecar.insight.rules.cluster_state import ClusterState, WriteAvailability
from kvorum._operations.sidecar.insight.rules.health_summary import summarize_write_availability
from kvorum._operations.sidecar.insight.rules.thresholds import SLOW_FSYNC_SECONDS
from kvorum._wire.pb import insightpb as pb

_ABOUT_MISSING_MEMBERS: Final = ("silent", "no-majority", "no-leader")
"""The rules whose problems end although some members still do not report."""


def is_resolved(
    finding: pb.Finding, cluster: ClusterState, witnesses: Collection[str] = ()
) -> bool:
    """Whether the cluster shows that the problem of a finding, which no rule reports any more, has
    ended. ``witnesses`` are the members whose reports have led to the finding."""
    if finding.rule not in _ABOUT_MISSING_MEMBERS and not _has_reports(finding, cluster, witnesses):
        return False
    condition = _CONDITIONS.get(finding.rule)
    return condition is None or condition(finding, cluster)


def is_about_removed_member(finding: pb.Finding, cluster: ClusterState) -> bool:
    """Whether the finding's member has left the cluster, so that it will never recover."""
    names = {member.name for member in cluster.members}
    return finding.rule != "no-majority" and bool(finding.member) and finding.member not in names


def _has_reports(finding: pb.Finding, cluster: ClusterState, witnesses: Collection[str]) -> bool:
    """Whether the members that could contradict have reported, with the figure in question."""
    missing = {member.name for member in cluster.members if member.silence or member.secondhand}
    if not missing.isdisjoint((finding.member, *finding.members, *witnesses)):
        return False
    field = pb.MemberReport.DESCRIPTOR.fields_by_name.get(finding.column)
    if field is None or not field.has_presence:
        return True
    subjects: Sequence[Message] = _list_subjects(finding, cluster)
    return all(member.HasField(field.name) for member in subjects)


def _list_subjects(finding: pb.Finding, cluster: ClusterState) -> list[pb.MemberReport]:
    names = (finding.member, *finding.members)
    return [member for member in cluster.members if member.name in names]


def _is_responding(finding: pb.Finding, cluster: ClusterState) -> bool:
    return not any(member.silence for member in _list_subjects(finding, cluster))


def _has_working_leader(_: pb.Finding, cluster: ClusterState) -> bool:
    return cluster.write_availability is WriteAvailability.AVAILABLE


def _accepts_writes(_: pb.Finding, cluster: ClusterState) -> bool:
    return summarize_write_availability(cluster).severity in (pb.SOUND, pb.WARNING)


def _is_connected(finding: pb.Finding, cluster: ClusterState) -> bool:
    disconnected = {member.name for member in cluster.disconnected_voters}
    return _has_working_leader(finding, cluster) and finding.member not in disconnected


def _is_reached_by_all(finding: pb.Finding, cluster: ClusterState) -> bool:
    ids = {member.id for member in _list_subjects(finding, cluster)}
    links = (link for member in cluster.reporting_members for link in member.links)
    return all(link.reached for link in links if link.member in ids)


def _has_fast_disk(finding: pb.Finding, cluster: ClusterState) -> bool:
    return all(member.sync_p99 < SLOW_FSYNC_SECONDS for member in _list_subjects(finding, cluster))


def _has_same_data(_: pb.Finding, cluster: ClusterState) -> bool:
    return not cluster.diverged_members


def _has_no_leftover_alarm(_: pb.Finding, cluster: ClusterState) -> bool:
    return not cluster.orphaned_alarms


def _has_read_certificates(finding: pb.Finding, cluster: ClusterState) -> bool:
    return not any(member.certificates_unknown for member in _list_subjects(finding, cluster))


def _has_space_statistics(_: pb.Finding, cluster: ClusterState) -> bool:
    return cluster.space is not None


def _has_recent_backup(_: pb.Finding, cluster: ClusterState) -> bool:
    return (
        bool(backups.get_backup_reports(cluster))
        and backups.get_backup_lag_seconds(cluster) < backups.LAG_WARNING_SECONDS
    )


def _has_stopped_flooding(finding: pb.Finding, cluster: ClusterState) -> bool:
    """A flood that lasts is no longer reported, because it has become the client's usual rate."""
    return cluster.traffic is not None and not any(
        (sender.user, sender.address) == (finding.user, finding.address)
        for sender in heavy_clients.list_heavy_senders(cluster.traffic)
    )


_CONDITIONS: Final[dict[str, Callable[[pb.Finding, ClusterState], bool]]] = {
    "no-majority": _accepts_writes,
    "no-leader": _has_working_leader,
    "diverged": _has_same_data,
    "full": _accepts_writes,
    "stray-alarm": _has_no_leftover_alarm,
    "slow-disk": _has_fast_disk,
    "cut-off": _is_connected,
    "link": _is_reached_by_all,
    "silent": _is_responding,
    "flood": _has_stopped_flooding,
    "disk-filling": _has_space_statistics,
    "nearly-full": _has_space_statistics,
    "backup-late": _has_recent_backup,
    "certificate": _has_read_certificates,
}
"""What else must be true, for the rules that can fall silent while their problem lasts."""
