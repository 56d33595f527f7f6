"""The rules of ``--strict-reconfig-check``: would the cluster still have a quorum after a change?

These are etcd's rules. Learners do not count. A member counts as started once it has published its
name, and as connected if the local member has been connected to it for `HEALTH_INTERVAL_SECONDS`
seconds.

For example, one of three voters is down. Adding a fourth voter would raise the quorum to three
while only two are running, so the cluster could not commit anything until the new member has
started. Therefore the addition is refused.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Final

from kvorum._common.types import MemberID
from kvorum._member.membership.member import ClusterMember

HEALTH_INTERVAL_SECONDS: Final = 5.0
"""How long a member must have been connected to count as healthy, in seconds, as in etcd."""

ConnectedPredicate = Callable[[MemberID], bool]
"""Whether a member has been connected for `HEALTH_INTERVAL_SECONDS` seconds. True for the local
member."""


def quorum_size(voters: int) -> int:
    """Return the size of a quorum for this number of voters."""
    return voters // 2 + 1


def _filter_voters(members: Iterable[ClusterMember]) -> list[ClusterMember]:
    return [member for member in members if not member.is_learner]


def _count_started(members: Iterable[ClusterMember]) -> int:
    return sum(1 for member in members if member.name)


def has_started_quorum_after_add(members: Iterable[ClusterMember]) -> bool:
    """Whether the started voters would still be a quorum after adding a voter that has not started.

    A cluster of one can always be extended, although its new quorum of two requires the new member.
    Otherwise, it could never grow.
    """
    voters = _filter_voters(members)
    started = _count_started(voters)
    return (len(voters) == 1 and started == 1) or started >= quorum_size(len(voters) + 1)


def has_started_quorum_after_remove(members: Iterable[ClusterMember], leaving: MemberID) -> bool:
    """Whether the started voters would be a quorum without the member ``leaving``."""
    remaining = [member for member in _filter_voters(members) if member.id != leaving]
    return _count_started(remaining) >= quorum_size(len(remaining))


def has_started_quorum_after_promote(members: Iterable[ClusterMember]) -> bool:
    """Whether the started voters and the learner, which is running, would be a quorum."""
    voters = _filter_voters(members)
    return _count_started(voters) + 1 >= quorum_size(len(voters) + 1)


def has_connected_quorum_after_add(
    members: Iterable[ClusterMember], is_connected: ConnectedPredicate
) -> bool:
    """Whether the connected voters would still be a quorum after adding one that is not connected.

    A cluster of one can always be extended.
    """
    voters = _filter_voters(members)
    active = sum(1 for member in voters if is_connected(member.id))
    return len(voters) == 1 or active >= quorum_size(len(voters) + 1)


def has_connected_quorum_after_remove(
    members: Iterable[ClusterMember], is_connected: ConnectedPredicate
) -> bool:
    """Whether the connected voters would still be a quorum if one of them left."""
    voters = _filter_voters(members)
    active = sum(1 for member in voters if is_connected(member.id))
    # Like etcd, this assumes that the leaving member is one of the connected voters.
    return active - 1 >= 1 + (len(voters) - 1) // 2
