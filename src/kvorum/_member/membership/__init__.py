"""The members of the cluster and its version: IDs, the member list, and the rules for changing it.

Start reading with ``member.py``, then ``cluster.py`` and ``reconfig_checks.py``.
"""

from kvorum._member.membership.cluster import RaftCluster, UnsupportedClusterVersionError
from kvorum._member.membership.cluster_version import Version, parse_version
from kvorum._member.membership.ids import compute_cluster_id, compute_member_id
from kvorum._member.membership.member import ClusterMember

__all__ = [
    "ClusterMember",
    "RaftCluster",
    "UnsupportedClusterVersionError",
    "Version",
    "compute_cluster_id",
    "compute_member_id",
    "parse_version",
]
