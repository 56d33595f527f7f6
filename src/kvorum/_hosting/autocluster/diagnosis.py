"""Decides whether a node has to wait, and says why and what to do about it. No I/O."""

from __future__ import annotations

from collections.abc import Sequence

from kvorum._hosting.autocluster.bootstrap_protocol import (
    OTHER_SECRET,
    KnownMember,
    NodeStatusMessage,
    PeerStatuses,
    find_successor,
    is_successor,
    list_responses,
)
from kvorum._hosting.autocluster.identity import find_duplicates, find_node
from kvorum._hosting.autocluster.membership_policy import (
    assess_member,
    collect_options,
    compute_target_size,
)
from kvorum._hosting.provisioning.member_dir import MemberDir
from kvorum._hosting.provisioning.wait_reasons import Presence, explain_missing_majority
from kvorum.client.results import Member


def get_presence(status: NodeStatusMessage | str, cluster: str) -> Presence:
    """Return what a node has of ``cluster``."""
    if isinstance(status, str):
        return Presence.OTHER_SECRET if status.startswith(OTHER_SECRET) else Presence.DOWN
    state = status.state
    # Nodes without a member may know of more or fewer recoveries than this one.
    is_related = is_successor(cluster, state.cluster) or is_successor(state.cluster, cluster)
    if state.cluster not in ("", cluster) and (state.has_member or not is_related):
        return Presence.OTHER_CLUSTER
    if state.has_member and not status.is_empty:
        return Presence.REFUSING if status.cannot_start else Presence.RUNNING
    if status.has_data:
        return Presence.OUTDATED
    return Presence.EMPTY if status.is_empty else Presence.LEFTOVERS


def get_member_presence(member: KnownMember, statuses: PeerStatuses, cluster: str) -> Presence:
    """Return what has become of a member. Another member at its address does not count for it."""
    if node := find_node(member, statuses):
        return get_presence(node, cluster)
    presence = get_presence(statuses.get(member.address, ""), cluster)
    return Presence.DOWN if presence in (Presence.RUNNING, Presence.REFUSING) else presence


def describe_duplicates(addresses: Sequence[str]) -> str:
    return (
        f"{' and '.join(addresses)} have duplicates of one data directory. Stop the instance that"
        " has the copy, and give it an empty directory"
    )


def find_conflict(own: NodeStatusMessage, others: PeerStatuses, member_dir: MemberDir) -> str:
    """Return why this node must not start a member or, if it serves, what to warn about."""
    responses, cluster = list_responses(others), own.state.cluster
    if addresses := find_duplicates([own, *responses]).get(own.directory):
        return describe_duplicates(addresses)
    serving = {other.address: other for other in responses if other.serves}
    if (successor := find_successor(cluster, serving)) and own.has_data:
        return (
            f"the cluster at {successor.address} was recovered without this instance, whose data"
            " may have writes that the cluster lacks. To give them up and join, move"
            f" {member_dir.data_dir} to another place"
        )
    peers = [address for address, other in serving.items() if other.state.cluster == cluster]
    if peers and own.state.successor:
        return (
            f"this member has stopped because its cluster was restored or recovered, but {peers[0]}"
            " still serves the old one. Start the instances of the new cluster. To keep the old one"
            f" instead, move {member_dir.path} away, and restart"
        )
    if peers and not own.serves:
        return ""
    for address, other in serving.items():
        token = other.state.cluster
        if address in own.view and token != cluster and not is_successor(cluster, token):
            return (
                f"{address} belongs to a different cluster, which is serving. If that cluster has"
                f" replaced this one, move {member_dir.path} away, and restart. If not, stop it"
            )
    return ""


def find_adoption_blocker(own: NodeStatusMessage, others: PeerStatuses) -> str:
    """Return why the data of ``embed.local`` cannot become the listed nodes' cluster; empty if it
    can. Its member needs no other to serve, and each machine may have such a directory."""
    rule = "this directory is from embed.local, so all other instances must start empty"
    if own.address not in own.view or len(own.view) < own.members:
        return f"{rule}, and the list must have {own.members} addresses, including {own.address}"
    for address in sorted(set(own.view) - {own.address}):
        if isinstance(other := others[address], str):
            return f"{rule}, but {address} {other}"
        if not other.is_empty or other.state.cluster not in ("", own.state.cluster):
            return (
                f"{rule}, but {address} is not. Data is never merged: stop all instances, keep one"
                " data directory, and move the others away"
            )
    return ""


def explain_no_majority(own: NodeStatusMessage, others: PeerStatuses, member_dir: MemberDir) -> str:
    """Return why no member serves this node, and the next step; empty if it knows no addresses."""
    cluster, statuses = own.state.cluster, {**others, own.address: own}
    if duplicates := find_duplicates(list_responses(statuses)):
        return describe_duplicates(min(duplicates.values()))
    informed = [
        status
        for status in (own, *list_responses(others))
        if status.state.cluster == cluster and status.known_members
    ]
    running = [one for one in informed if get_presence(one, cluster) is Presence.RUNNING]
    lists = [status.known_members for status in running or informed[:1]]
    # A member that has missed a change may count on a majority that no longer is one.
    voters = min(
        (
            _list_voters(members, statuses, cluster)
            for members in lists or [tuple(map(KnownMember, own.view))]
        ),
        key=lambda found: 2 * [*found.values()].count(Presence.RUNNING) - len(found),
    )
    rest = {
        address: presence
        for address, status in statuses.items()
        if address not in voters and (address in own.view or not isinstance(status, str))
        if (presence := get_presence(status, cluster)) is not Presence.EMPTY
    }
    return explain_missing_majority(voters, own.address, member_dir, rest) if voters else ""


def _list_voters(
    members: Sequence[KnownMember], statuses: PeerStatuses, cluster: str
) -> dict[str, Presence]:
    voters = {}
    for member in members:
        node, name = find_node(member, statuses), member.address
        presence = get_member_presence(member, statuses, cluster)
        if node is not None:
            name = node.address
        elif presence is Presence.DOWN and not isinstance(statuses.get(name, ""), str):
            name = f"the instance that was at {name}"
        if not member.is_learner:
            voters[name] = presence
    return voters


def find_missing_connection(own: NodeStatusMessage, others: PeerStatuses, voters: int) -> str:
    """Return which of the serving members cannot connect to this one, or the reverse. One direction
    is enough to serve. But the next member that restarts needs the other one, and DNS may lag."""
    peers = [p for p in list_responses(others) if p.serves and p.state.cluster == own.state.cluster]
    advice = "If this lasts, check DNS and the firewall"
    if len(peers) < voters // 2:
        return f"this instance cannot reach a majority of the members yet. {advice}"
    processes = {own.process, *(peer.process for peer in peers)}
    for peer in peers:
        if own.process not in peer.reached:
            return f"{peer.address} cannot reach this instance at {own.address} yet. {advice}"
        for process, address in peer.reached.items():
            if process not in processes:
                return f"this instance cannot reach {address} yet. {advice}"
    return ""


def describe_resize(size: int, target: int) -> str:
    """Return what a node is waiting for while the members are changing."""
    if size == target:
        return "the cluster is replacing a member"
    return f"the cluster is changing from {size} to {target} members"


def describe_unlisted(address: str) -> str:
    return f"this instance ({address}) is not in its list of instances, so it is only a client"


def explain_degraded_cluster(
    own: NodeStatusMessage,
    others: PeerStatuses,
    members: Sequence[Member],
    *,
    replace_after: float,
    waits_for_growth: bool,
) -> str:
    """Return why the cluster is not at full strength; empty if it is. A rolling deployment stops
    the next node as soon as this standby is ready, so it must wait until that is safe."""
    cluster, statuses = own.state.cluster, {**others, own.address: own}
    voters = [assess_member(member, statuses, cluster) for member in members if not member.learner]
    for voter in voters:
        if voter.address == own.address:
            return "this instance has lost its data, and joins as a new member"
        if voter.downtime or voter.is_leaving:
            if own.leaves and own.address not in own.view:
                return f"{voter.address} is away, and {describe_unlisted(own.address)}"
            return (
                f"the member at {voter.address} is away. It is replaced unless it returns within"
                f" {replace_after:g} seconds (replace_after)"
            )
    size = compute_target_size(voters, collect_options(members, statuses, cluster))
    if not size == len(voters) == len(members):
        return describe_resize(len(voters), size)
    # The only member has yet to be restarted with the new number, and would leave nobody to serve.
    is_outdated = any(one.serves and one.members < own.members for one in list_responses(others))
    if waits_for_growth and size == 1 and is_outdated and not own.leaves:
        return "the only member needs two new instances to grow, but no other one is available yet"
    return ""
