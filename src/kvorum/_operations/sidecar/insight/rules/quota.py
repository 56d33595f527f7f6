"""How much of their quota the members use."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from kvorum._member.config.cluster_settings import QUOTA
from kvorum._operations.sidecar.insight.rules import commands
from kvorum._operations.sidecar.insight.rules.cluster_state import ClusterState
from kvorum._operations.sidecar.insight.rules.formatting import format_size, join_names
from kvorum._wire.pb import insightpb as pb

QUOTA_WARNING_FRACTION: Final = 0.8
"""Share of the quota that is used."""
QUOTA_CRITICAL_FRACTION: Final = 0.95
MIN_HISTORY_FRACTION: Final = 0.02
"""A compaction is not worthwhile if it frees less than this share of the database."""


def get_quota_usage(member: pb.MemberReport) -> float:
    """Return the share of the quota that is used, or 0 if there is no quota."""
    return member.db_size / member.quota if member.quota else 0.0


def get_data_bytes(member: pb.MemberReport) -> int:
    """Return the expected size of the database after a defragmentation."""
    return member.db_size_in_use - member.autopilot.repack_gain


def has_quota_headroom(cluster: ClusterState) -> bool:
    """Whether enough space is free to clear a NOSPACE alarm. With less, it would soon be raised
    again."""
    return all(
        get_quota_usage(member) < QUOTA_WARNING_FRACTION for member in cluster.responsive_members
    )


def _has_own_quota(member: pb.MemberReport) -> bool:
    return QUOTA in member.overrides or member.release == "etcd"


def suggest_larger_quota(cluster: ClusterState) -> tuple[str, str]:
    """Return the command that doubles the quota, if there is one, and the same as advice that fits
    after "or"."""
    members = cluster.responsive_members
    fullest = max(members, key=get_quota_usage, default=pb.MemberReport())
    if fullest.quota_reduced:
        return "", f"enlarge {fullest.name}'s disk, where the index of the keys limits the quota"
    if _has_own_quota(fullest) or any(member.release == "etcd" for member in members):
        names = join_names(member.name for member in members if member.quota <= fullest.quota)
        return "", f"raise --{QUOTA} on {names}, restarting one member at a time"
    members = [member for member in members if not _has_own_quota(member)]
    size = 2 * max((max(member.quota, member.db_size) for member in members), default=0)
    for member in members:
        if member.disk_size and member.db_size + member.disk_free < size:
            return "", f"enlarge {member.name}'s disk, so that the quota can be doubled"
    return commands.set_quota(size), "double the quota"


def check_quotas_differ(cluster: ClusterState) -> Iterator[pb.Finding]:
    """Report different quotas."""
    members = [member for member in cluster.responsive_members if not member.quota_reduced]
    quotas = {member.name: member.quota for member in members if member.quota}
    if len(set(quotas.values())) > 1:
        step = "Upgrade or restart the members that differ from the setting."
        if names := [member.name for member in cluster.members if _has_own_quota(member)]:
            step = f"Make --{QUOTA} on {join_names(names)} match the others, or remove it."
        sizes = join_names(f"{format_size(quota)} on {name}" for name, quota in quotas.items())
        yield pb.Finding(
            severity=pb.WARNING,
            fault="The members have different quotas.",
            figures=f"They are {sizes}. All writes stop at the smallest one. {step}",
            link="#/members",
        )
