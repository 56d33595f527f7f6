"""Decides whether empty nodes create a cluster. No I/O.

This is a two-phase commit, and the node with the first address is its coordinator:

1. If all listed nodes are empty and see the same list, the coordinator prepares a proposal.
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
from typing import NamedTuple

from kvorum.cli.up.errors import SetupError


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

    @property
    def initial_members(self) -> tuple[tuple[str, str], ...]:
        return self.nodes[: self.members]


class PersistentNodeState(NamedTuple):
    """What a node keeps on disk."""

    name: str
    """The name of its member. It has a random part, so it also identifies the data directory."""
    stage: NodeLifecycleStage = NodeLifecycleStage.EMPTY
    cluster: str = ""
    """The token of the committed proposal. Once it is set, it never changes."""
    proposal: BootstrapProposal | None = None
    """Only set in the stages PREPARED and BOOTSTRAPPING."""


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


PeerStatuses = Mapping[str, NodeStatusMessage | str]
"""By address: the node's status, or why there is none, as in "is not responding"."""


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
        return _make_prepared_state(state, BootstrapProposal(token, nodes, own.members)), ""
    proposal = responding[first].state.proposal
    if proposal is not None and (own.address, state.name) in proposal.nodes:
        is_same = tuple(dict(proposal.nodes)) == own.view and proposal.members == own.members
        if is_same:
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
    names = {own.state.name}
    for address in own.view:
        other = own if address == own.address else others[address]
        if isinstance(other, str):
            return f"a new cluster requires all instances in the list, but {address} {other}"
        if other.view != own.view:
            return (
                f"{address} sees a different list of instances: {', '.join(other.view) or 'none'}"
            )
        if other.members != own.members or not other.may_found:
            return f"{address} has different values for members= or create="
        if other is not own and other.state.name in names:
            return f"the data directory of {address} is a duplicate of another instance's"
        names.add(other.state.name)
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
