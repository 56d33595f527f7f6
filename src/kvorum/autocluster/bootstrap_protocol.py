"""Decides whether empty nodes create a cluster. No I/O.

This is a two-phase commit, and the node with the first address is its coordinator:

1. If all listed nodes are empty and see the same list and the same backups, the coordinator
   prepares a proposal.
2. Each of the others prepares the same proposal, if it is empty and still sees that list.
3. Once all are prepared, the coordinator commits. The others commit when they see that any has.

A node writes each state to disk before it shows it to others. Only the coordinator can abort a
`BootstrapProposal`, and only before it commits. The others stay prepared until they see the abort.
A node that has committed, or has seen a node of any cluster, never prepares again. Therefore **no
data directory is part of two committed proposals**. A second cluster would require a list with only
empty nodes, none of which took part in the first one.
"""

from __future__ import annotations

from collections.abc import Mapping
from enum import StrEnum
from typing import Final, NamedTuple

from kvorum.provisioning.errors import SetupError

BACKUP_UNKNOWN: Final = "?"
"""The `NodeStatusMessage.backup` of a node that has not listed its archive yet."""
RECOVERY_ID_BYTES: Final = 8


class NodeLifecycleStage(StrEnum):
    EMPTY = "empty"
    """The node does not know of any cluster."""
    PREPARED = "promised"
    BOOTSTRAPPING = "founder"
    """The node is an initial member, and the cluster's users may not exist yet."""
    MEMBER = "member"
    STANDBY = "spare"
    """The node belongs to a cluster, but has no member."""


class BootstrapProposal(NamedTuple):
    """The nodes that create a cluster."""

    token: str
    """Random. It becomes ``--initial-cluster-token``, which determines the cluster's ID."""
    nodes: tuple[tuple[str, str], ...]
    """The address and the name of each node, sorted by address."""
    members: int
    """How many of the first nodes become members."""
    backup: str = ""
    """Describes the backups that the members start with; empty for an empty cluster."""

    @property
    def initial_members(self) -> tuple[tuple[str, str], ...]:
        return self.nodes[: self.members]


class PersistentNodeState(NamedTuple):
    """What a node keeps on disk."""

    name: str
    """The name of its member. The address, and a random part: see `get_directory_id`."""
    stage: NodeLifecycleStage = NodeLifecycleStage.EMPTY
    cluster: str = ""
    """The token of the committed proposal. It only changes to that of a successor."""
    proposal: BootstrapProposal | None = None
    """Only set in the stages PREPARED and BOOTSTRAPPING."""
    successor: str = ""
    """The token of a recovered cluster that a standby does not join, because it has old data."""


class NodeStatusMessage(NamedTuple):
    """The status message that a node sends to the others."""

    address: str
    state: PersistentNodeState
    view: tuple[str, ...] = ()
    """The sorted list of addresses that it sees."""
    members: int = 0
    """How many members it wants the cluster to have."""
    may_found: bool = True
    serves: bool = False
    """Whether its member votes, and is in contact with a majority."""
    leaves: bool = False
    """Whether its application is about to exit."""
    backup: str = ""
    """The `BootstrapProposal.backup` that it would agree to."""
    cannot_start: bool = False
    """Whether its member cannot start, for example because it refuses its files."""
    has_data: bool = False
    """Whether a standby still has the log of a former member."""
    has_space: bool = True
    """Whether a standby's disk can hold a member."""
    member_addresses: tuple[str, ...] = ()
    """The addresses of the members, when it last saw them."""


PeerStatuses = Mapping[str, NodeStatusMessage | str]
"""By address: the node's status, or why there is none, as in "is not responding"."""


def get_directory_id(name: str) -> str:
    """Return the random part of a node's name, which stays the same if its address changes."""
    return name.rpartition("-")[2]


def count_recoveries(cluster: str, predecessor: str) -> int:
    """Return how many recoveries have led from the second token to the first."""
    return (len(cluster) - len(predecessor)) // (2 * RECOVERY_ID_BYTES)


def make_successor_token(cluster: str, recovery_id: str) -> str:
    """Return the token for the cluster that a recovery creates. It contains the old token, so that
    each node can tell which of the two clusters is the outdated one."""
    return cluster + recovery_id


def is_successor(cluster: str, predecessor: str) -> bool:
    """Whether one or more recoveries have led from the second token to the first."""
    return predecessor not in ("", cluster) and cluster.startswith(predecessor)


def advance_bootstrap(
    own: NodeStatusMessage, others: PeerStatuses, token: str
) -> tuple[PersistentNodeState, str]:
    """Return the next state of a node without a cluster, and what it is waiting for.

    ``others`` must have been fetched after ``own.state`` was written, from all addresses in the
    node's view and proposal. ``token`` is a new random string. Raises `SetupError` if the others
    belong to several clusters.
    """
    state = own.state
    responding = {
        address: peer for address, peer in others.items() if isinstance(peer, NodeStatusMessage)
    }
    clusters = {
        peer.state.cluster: address for address, peer in responding.items() if peer.state.cluster
    }
    if state.proposal is not None and state.proposal.token in clusters:
        return _make_committed_state(state, state.proposal), ""
    clusters = {
        cluster: address
        for cluster, address in clusters.items()
        if not any(is_successor(other, cluster) for other in clusters)
    }
    if len(clusters) > 1:
        raise SetupError(
            f"{' and '.join(sorted(clusters.values()))} belong to different clusters: stop the"
            " instances of the cluster that you do not need, and delete their data directories"
        )
    if clusters:
        return PersistentNodeState(state.name, NodeLifecycleStage.STANDBY, next(iter(clusters))), ""
    if state.proposal is not None:
        return _advance_prepared(own, state.proposal, responding)
    if blocker := _find_bootstrap_blocker(own, others):
        return state, blocker
    first = own.view[0]
    if first == own.address:
        names = {address: peer.state.name for address, peer in responding.items()} | {
            first: state.name
        }
        nodes = tuple((address, names[address]) for address in own.view)
        proposed = BootstrapProposal(token, nodes, own.members, own.backup)
        return _make_prepared_state(state, proposed), ""
    proposal = responding[first].state.proposal
    if proposal is not None and (own.address, state.name) in proposal.nodes:
        terms = tuple(dict(proposal.nodes)), proposal.members, proposal.backup
        if terms == (own.view, own.members, own.backup):
            return _make_prepared_state(state, proposal), ""
    return state, f"{first} has not proposed a cluster yet"


def _find_bootstrap_blocker(own: NodeStatusMessage, others: PeerStatuses) -> str:
    """Return why the nodes in this node's view cannot create a cluster; empty if they can."""
    if not own.may_found:
        return "no instance of an existing cluster is responding, and create=False"
    if len(own.view) < own.members:
        return f"the DNS name has {len(own.view)} of the {own.members} addresses for a new cluster"
    if own.address not in own.view:
        return f"no cluster is responding, and this instance ({own.address}) is not in the list"
    directories, statuses = {get_directory_id(own.state.name)}, [own]
    for address in own.view:
        other = own if address == own.address else others[address]
        if isinstance(other, str):
            return f"a new cluster requires all instances in the list, but {address} {other}"
        if other.view != own.view:
            return (
                f"{address} sees a different list of instances: {', '.join(other.view) or 'none'}."
                " Give all instances the same list"
            )
        if other.members != own.members or not other.may_found:
            return f"{address} has different values for members= or create="
        directory = get_directory_id(other.state.name)
        if other is not own and directory in directories:
            return f"the data directory of {address} is a duplicate of another instance's"
        directories.add(directory)
        statuses.append(other)
    for other in statuses:
        if other.backup == BACKUP_UNKNOWN:
            return f"{other.address} has not listed the backups yet"
        if other.backup != own.backup:
            return (
                f"{other.address} sees different backups. Give all instances the same restore_from"
                " and secrets, and stop all members of the old cluster"
            )
    return ""


def _advance_prepared(
    own: NodeStatusMessage, proposal: BootstrapProposal, responding: Mapping[str, NodeStatusMessage]
) -> tuple[PersistentNodeState, str]:
    """Return the next state of a prepared node, while no node is known to have committed."""
    state, empty = own.state, PersistentNodeState(own.state.name)
    # Another directory at the same address does not know what the original one has prepared.
    by_name = {peer.state.name: peer for peer in responding.values()}
    first, coordinator = proposal.nodes[0]
    if coordinator != state.name:
        if coordinator in by_name and by_name[coordinator].state.proposal != proposal:
            return empty, ""
        return state, (
            f"{first} began to create the cluster, and must finish. Only if its data directory is"
            " lost and the cluster has never run, delete the data directories of all instances"
        )
    if own.backup != proposal.backup:  # there may be newer backups by now
        return empty, ""
    view = tuple(dict(proposal.nodes))
    participants = [by_name.get(name) for _, name in proposal.nodes[1:]]
    if all(peer is not None and peer.state.proposal == proposal for peer in participants):
        return _make_committed_state(state, proposal), ""
    if own.view != view or any(peer is None or peer.view != view for peer in participants):
        return empty, ""
    return state, "not all instances have agreed to create the cluster yet"


def _make_prepared_state(
    state: PersistentNodeState, proposal: BootstrapProposal
) -> PersistentNodeState:
    return PersistentNodeState(state.name, NodeLifecycleStage.PREPARED, "", proposal)


def _make_committed_state(
    state: PersistentNodeState, proposal: BootstrapProposal
) -> PersistentNodeState:
    if state.name in dict(proposal.initial_members).values():
        return PersistentNodeState(
            state.name, NodeLifecycleStage.BOOTSTRAPPING, proposal.token, proposal
        )
    return PersistentNodeState(state.name, NodeLifecycleStage.STANDBY, proposal.token)
