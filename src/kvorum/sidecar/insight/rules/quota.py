"""How much of their quota the members use."""

from __future__ import annotations

from typing import Final

from kvorum.pb import insightpb as pb
from kvorum.sidecar.insight.rules.cluster_state import ClusterState

QUOTA_WARNING_FRACTION: Final = 0.8
"""Share of the quota that is used."""
QUOTA_CRITICAL_FRACTION: Final = 0.95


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
