"""Decides which nodes are members. No I/O.

Only the leader's node acts on these decisions, one change at a time, so a node that is cut off from
the majority cannot remove any member. The cluster itself rejects changes that would cost it its
quorum.

A member that is away keeps its place until a standby can take it: after ``replace_after``, or at
once if the standby has its address. A new member votes only after it has copied the data. If it
receives nothing for 20 seconds, another standby takes its place, but copying slowly is allowed.
"""

from __future__ import annotations

from collections.abc import Sequence
from math import inf
from typing import Final, Literal, NamedTuple

from kvorum._hosting.autocluster.bootstrap_protocol import (
    KnownMember,
    NodeLifecycleStage,
    NodeStatusMessage,
    PeerStatuses,
    get_directory_id,
    list_responses,
)
from kvorum._hosting.autocluster.identity import find_node, make_known_member
from kvorum._hosting.autocluster.node_addresses import peer_url_for
from kvorum._hosting.provisioning.member_replacement import plan_step
from kvorum.client.results import Member

LEARNER_TIMEOUT_SECONDS: Final = 10.0
"""How long a learner's node may be unresponsive. A learner blocks all other replacements."""
STALL_TIMEOUT_SECONDS: Final = 20.0
"""How long a learner may make no progress. It gets more time for what it has received, because it
checks and loads a snapshot without any sign of progress."""
_LOADED_BYTES_PER_SECOND: Final = 2 << 20
SHRINK_TIMEOUT_SECONDS: Final = 3.0
"""How long a voter may be unresponsive while the cluster has too many."""
REASON_DOWN_TOO_LONG: Final = "it has been away too long"


class MemberHealth(NamedTuple):
    """A member, as the leader's node sees it."""

    id: int
    address: str
    learner: bool = False
    downtime: float = 0.0
    """How long the member has been down, in seconds; 0 if it is healthy."""
    has_lost_data: bool = False
    """Whether its node, or an empty one that has taken its place, reports that it has no member."""
    is_leaving: bool = False
    is_stalled: bool = False
    """Whether it is a learner that makes no progress."""


class LearnerProgress(NamedTuple):
    """The most that a learner has reported. One that keeps starting over makes no progress."""

    received_bytes: int
    applied_index: int
    changed_at: float

    def update(self, reported: Sequence[int], now: float) -> LearnerProgress:
        """See `NodeStatusMessage.progress`."""
        highest = max(self.received_bytes, reported[0]), max(self.applied_index, reported[1])
        return self if highest == self[:2] else LearnerProgress(*highest, now)

    def is_stalled(self, now: float) -> bool:
        patience = STALL_TIMEOUT_SECONDS + self.received_bytes / _LOADED_BYTES_PER_SECOND
        return now - self.changed_at >= patience


class NodeJoinOptions(NamedTuple):
    """What a running node, with or without a member, has passed to `kvorum.embed.join`."""

    address: str
    desired_size: int
    listed_addresses: Sequence[str] = ()
    """The addresses in its list; empty if they are unknown."""
    is_leaving: bool = False


class MembershipChange(NamedTuple):
    action: Literal["add", "promote", "remove", "transfer leadership to"]
    address: str
    id: int
    reason: str


def to_known_member(member: Member) -> KnownMember:
    return make_known_member(member.name, member.peer_urls[0], is_learner=member.learner)


def find_new_learner(members: Sequence[Member], address: str) -> Member | None:
    """Return the member that the leader has added for the standby at this address. Any other member
    may have acknowledged entries that the standby does not have."""
    url = peer_url_for(address)
    return next((m for m in members if m.learner and not m.name and url in m.peer_urls), None)


def find_own_member(members: Sequence[Member], name: str, address: str) -> Member | None:
    """Return a node's member. Until its first start is complete, it has no name."""
    named = [m for m in members if get_directory_id(m.name) == get_directory_id(name)]
    matches = named or [m for m in members if not m.name and peer_url_for(address) in m.peer_urls]
    return matches[0] if matches else None


def assess_member(member: Member, statuses: PeerStatuses, cluster: str) -> MemberHealth:
    """Return a member's health according to its node's status. ``downtime`` is 1 if it is down."""
    known = to_known_member(member)
    node = find_node(known, statuses)
    health = MemberHealth(member.id, (node or known).address, member.learner, downtime=1.0)
    other = node or statuses.get(known.address, "")
    if isinstance(other, str) or other.state.cluster != cluster:
        return health
    is_unstarted_learner = member.learner and not member.name
    if other.state.stage is NodeLifecycleStage.STANDBY and not is_unstarted_learner:
        return health._replace(has_lost_data=True)
    if node is None:
        return health
    is_healthy = node.serves or member.learner
    return health._replace(downtime=0.0 if is_healthy else 1.0, is_leaving=node.leaves)


def find_restart_blockers(own: NodeStatusMessage, others: PeerStatuses) -> set[str]:
    """Return what keeps this node from restarting its member: the processes of voters that do not
    serve, and an empty string for those that are down or about to be. ``others`` must have been
    fetched after it has announced the restart, so of two nodes that do this at once, at least one
    sees the other."""
    voters = [member for member in own.known_members if not member.is_learner]
    blockers = {own.process} if len(voters) == 2 else set()  # the third does not serve yet
    for member in voters:
        if member.directory != own.directory:
            node = find_node(member, others)
            if node is None or node.restarts or node.leaves:
                blockers.add("")
            elif not (node.serves and node.is_ready):
                blockers.add(node.process)
    return blockers


def collect_options(
    members: Sequence[Member], statuses: PeerStatuses, cluster: str
) -> list[NodeJoinOptions]:
    """Return the options of the members and of the usable standbys that have responded."""
    member_nodes = [find_node(to_known_member(member), statuses) for member in members]
    return [
        NodeJoinOptions(status.address, status.members, status.view, status.leaves)
        for status in list_responses(statuses)
        if status.state.cluster == cluster
        if status in member_nodes
        or (status.state.stage is NodeLifecycleStage.STANDBY and status.has_space)
    ]


def _plan_replacement(
    reason: str,
    old: MemberHealth | None = None,
    new: MemberHealth | str | None = None,
    *,
    is_old_running: bool = False,
) -> MembershipChange:
    """Return the next step for replacing ``old`` with ``new``."""
    step = plan_step(old, new, is_old_running=is_old_running)
    assert step is not None
    if isinstance(step.subject, str):
        return MembershipChange(step.action, step.subject, 0, reason)
    return MembershipChange(step.action, step.subject.address, step.subject.id, reason)


def compute_target_size(members: Sequence[MemberHealth], nodes: Sequence[NodeJoinOptions]) -> int:
    """Return how many members the cluster should have now. During a deployment, nodes request
    different sizes. The largest only applies once enough nodes are running for it, because an even
    number of members survives no more failures than one fewer."""
    staying = [node for node in nodes if not node.is_leaving]
    desired = max(node.desired_size for node in staying or nodes)
    size = len(members)
    if size >= desired:
        return desired
    if size % 2 == 0:  # return to the size before a failure, or finish a handover
        size += 1 if all(node.desired_size > size for node in nodes) else -1
    if any(member.downtime and not member.learner for member in members):
        return size  # the cluster would refuse to grow, so that member must be replaced first
    available = {peer.address for peer in staying} | {
        peer.address for peer in members if not peer.is_leaving
    }
    return max(size, min(desired, (len(available) - 1) | 1))


def plan_membership_change(
    members: Sequence[MemberHealth],
    nodes: Sequence[NodeJoinOptions],
    *,
    leader: int,
    replace_after: float,
    failed: Sequence[str] = (),
) -> MembershipChange | None:
    """Return what the leader should do now. ``nodes`` has the preferences of all running nodes,
    including the leader's. ``replace_after`` is in seconds. ``failed`` has the addresses of
    learners that had to be removed, which are tried last, and in this order."""
    for member in members:
        if member.has_lost_data:
            return _plan_replacement("its data is lost", member)
    target = compute_target_size(members, nodes)
    standbys = sorted(
        {node.address for node in nodes if not node.is_leaving}
        - {member.address for member in members},
        key=lambda address: (failed.index(address) if address in failed else -1, address),
    )
    staying = sum(not (member.is_leaving or member.learner) for member in members)
    for member in members:
        if member.is_stalled and (standbys or staying >= target):
            return _plan_replacement("it makes no progress", member)
        if member.learner and (member.is_leaving or member.downtime >= LEARNER_TIMEOUT_SECONDS):
            return _plan_replacement("it stopped while it was joining", member)
        if member.learner:
            return _plan_replacement("it has copied all data", new=member)
    # Nodes that request a smaller cluster no longer list the members that should be removed.
    lists = [
        node.listed_addresses
        for node in nodes
        if node.listed_addresses and node.desired_size < len(members)
    ]
    unlisted = [
        member for member in members if any(member.address not in listed for listed in lists)
    ]
    if any(member.downtime or member.is_leaving for member in unlisted):
        return _plan_member_removal(members, unlisted, unlisted, leader)
    if len(members) > target:
        is_restarting = any(
            member.is_leaving or 0 < member.downtime < replace_after for member in members
        )
        if unlisted and is_restarting and len(members) % 2:
            return None  # that member is meant to stay, so the others go when it is back
        return _plan_member_removal(members, _list_removable(members), unlisted, leader)
    if not standbys:
        return None  # without a replacement, a member that may return is better than none
    longest_down = max(members, key=lambda member: member.downtime)
    # Replace the last removed member first. Otherwise, one standby could cost several members.
    if longest_down.downtime >= replace_after and len(members) >= target:
        return _plan_replacement(REASON_DOWN_TOO_LONG, longest_down, standbys[0])
    if staying < target:
        leaving = next((member for member in members if member.is_leaving), None)
        reason = "the cluster needs another member"
        return _plan_replacement(reason, leaving, standbys[0], is_old_running=True)
    return None


def is_change_pending(
    members: Sequence[MemberHealth], nodes: Sequence[NodeJoinOptions], leader: int
) -> bool:
    """Whether the leader has a step to take, other than after ``replace_after``."""
    if len(members) % 2 == 0 and len(members) > compute_target_size(members, nodes):
        return True  # it may be waiting for the new voter of a handover to serve
    members = [
        member._replace(downtime=SHRINK_TIMEOUT_SECONDS) if member.downtime else member
        for member in members
    ]
    return plan_membership_change(members, nodes, leader=leader, replace_after=inf) is not None


def _list_removable(members: Sequence[MemberHealth]) -> Sequence[MemberHealth]:
    """A handover must end with the member that leaves, because one that is down may return. That
    needs a majority of the others, which an even number with a leader always has in a moment."""
    leaving = [member for member in members if member.is_leaving and not member.downtime]
    running = sum(not member.downtime for member in members)
    if leaving and running - 1 > (len(members) - 1) // 2:
        return leaving
    return [] if leaving and len(members) % 2 == 0 else members


def _plan_member_removal(
    members: Sequence[MemberHealth],
    candidates: Sequence[MemberHealth],
    unlisted: Sequence[MemberHealth],
    leader: int,
) -> MembershipChange | None:
    """Return the next step to remove one of the candidates; None while it is too early to tell
    whether one of them is down."""
    if not candidates:
        return None
    member = max(
        candidates,
        key=lambda other: (
            other.downtime,
            other.is_leaving,
            other in unlisted,
            other.id != leader,
            other.address,
        ),
    )
    if member.downtime:
        is_down = member.downtime >= SHRINK_TIMEOUT_SECONDS
        return _plan_replacement(REASON_DOWN_TOO_LONG, member) if is_down else None
    reason = "its program exits" if member.is_leaving else "members= is lower than before"
    transferees = [
        other
        for other in members
        if other is not member and not other.downtime and not other.is_leaving
    ]
    if member.id == leader and transferees:
        transferee = min(transferees, key=lambda other: other in unlisted)
        return MembershipChange(
            "transfer leadership to", transferee.address, transferee.id, "this member must go"
        )
    return _plan_replacement(reason, member, is_old_running=True)
