"""Decides whether empty nodes create a cluster. No I/O.

This is a two-phase commit, and the node with the first address is its coordinator:

1. If all listed nodes are empty and see the same list and backups of the same cluster, the
   coordinator prepares a proposal.
2. Each of the others prepares the same proposal, if it is empty and still sees that list.
3. Once all are prepared, the coordinator commits. The others commit when they see that any has.

A node writes each state to disk before it shows it to others. Only the coordinator can abort a
`BootstrapProposal`, and only before it commits. The others stay prepared until they see the abort.
A node that has committed, or has seen a node of any cluster, never agrees to an empty one again.
A second cluster would require a list with only empty nodes, none of which took part in the first.

Nodes that remember a cluster use the same steps to restore its backups, once all listed nodes and
all known members say that they have no data. The result is a successor, like that of a recovery.
Any database or log counts as data, even a damaged one. They only restore the cluster that they
remember, or its successor. If an old volume returns later, its node waits, and keeps the data. An
old cluster does not start while a listed node serves its successor, but if it is already serving,
it may continue with a warning.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Mapping, Sequence
from enum import StrEnum
from typing import Final, NamedTuple

from kvorum._hosting.provisioning.errors import SetupError

BACKUP_UNKNOWN: Final = "?"
"""The `NodeStatusMessage.backup` of a node that has not listed its archive yet."""
RECOVERY_ID_BYTES: Final = 8
OTHER_SECRET: Final = "has a different secret, or a wrong clock"
"""How the reason for a missing status begins if one side has rejected the other's certificate."""


class NodeLifecycleStage(StrEnum):
    EMPTY = "empty"
    """The node does not know of any cluster."""
    PREPARED = "prepared"
    BOOTSTRAPPING = "bootstrapping"
    """The node is an initial member, and the cluster's users may not exist yet."""
    MEMBER = "member"
    STANDBY = "standby"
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
    """The `RestorePlan` that the members start with, as JSON; empty for an empty cluster."""
    password_hash: str = ""
    """What restored members store for the machines' user. Their own secrets may differ."""

    @property
    def initial_members(self) -> tuple[tuple[str, str], ...]:
        return self.nodes[: self.members]

    def find_member(self, directory: str) -> tuple[str, str] | None:
        """Return the address and the name that an initial member had when this was proposed."""
        matches = (one for one in self.initial_members if get_directory_id(one[1]) == directory)
        return next(matches, None)


class PersistentNodeState(NamedTuple):
    """What a node keeps on disk."""

    name: str
    """The name of its member. Its last address, and the ID of its directory."""
    stage: NodeLifecycleStage = NodeLifecycleStage.EMPTY
    cluster: str = ""
    """The token of the committed proposal. It only changes to that of a successor."""
    proposal: BootstrapProposal | None = None
    """Only set in the stages PREPARED and BOOTSTRAPPING."""
    successor: str = ""
    """The token of a recovered cluster that a standby does not join, because it has old data."""

    @property
    def address(self) -> str:
        return self.name.rpartition("-")[0]

    @property
    def has_member(self) -> bool:
        return self.stage in (NodeLifecycleStage.MEMBER, NodeLifecycleStage.BOOTSTRAPPING)


class KnownMember(NamedTuple):
    """A member, and where it was last seen. Until its first start, its directory is unknown."""

    address: str
    directory: str = ""
    is_learner: bool = False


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
    """Whether its application is about to exit, or it must not become a member."""
    backup: str = ""
    """The `BootstrapProposal.backup` that it would agree to."""
    cannot_start: bool = False
    """Whether its member cannot start, for example because it refuses its files."""
    has_data: bool = False
    """Whether a standby still has the log of a former member."""
    has_space: bool = True
    """Whether a standby's disk can hold a member."""
    known_members: tuple[KnownMember, ...] = ()
    cluster_id: int = 0
    """See `identity.KnownCluster`."""
    is_empty: bool = False
    """Whether it has no database or log of any kind, and is not about to get one."""
    log_end: Sequence[int] = ()
    """With ``has_data``: the log's cluster ID, and the term and the index of its last entry."""
    process: str = ""
    """Random for each start."""
    reached: Mapping[str, str] = {}
    """The addresses of the serving members that responded in its last exchange, by ``process``."""
    is_ready: bool = False
    progress: Sequence[int] = (0, 0)
    """Until its member serves: the bytes of snapshots and database that it has, and the index of
    the last entry that it has applied."""
    restarts: bool = False
    """Whether it is about to restart its member, so that no other node may."""

    @property
    def directory(self) -> str:
        return get_directory_id(self.state.name)


PeerStatuses = Mapping[str, NodeStatusMessage | str]
"""By address: the node's status, or why there is none, as in "is not responding"."""


def list_responses(statuses: PeerStatuses) -> list[NodeStatusMessage]:
    return [status for status in statuses.values() if not isinstance(status, str)]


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


def find_successor(cluster: str, others: PeerStatuses) -> NodeStatusMessage | None:
    """Return a node that knows of a recovery of this cluster, preferably one that serves."""
    found = [one for one in list_responses(others) if is_successor(one.state.cluster, cluster)]
    return max(found, key=lambda one: one.serves, default=None)


def find_latest_token(cluster: str, states: Iterable[PersistentNodeState]) -> str:
    """Return the cluster's token after all recoveries that these nodes know of. Their results may
    have been lost again."""
    tokens = (token for state in states for token in (state.cluster, state.successor))
    successors = (token for token in tokens if is_successor(token, cluster))
    return max(successors, key=len, default=cluster)


def follow_successor(
    state: PersistentNodeState, token: str, *, has_wal: bool
) -> PersistentNodeState:
    """Return the state of a node whose cluster was recovered. Its data may have writes that the new
    cluster lacks, so it only joins once an operator has taken the data away."""
    if state.has_member or has_wal:
        return _make_standby(state, state.cluster)._replace(
            successor=max(state.successor, token, key=len)
        )
    return _make_standby(state, token)


def found_from_local_store(state: PersistentNodeState, store_id: str) -> PersistentNodeState:
    """Return the state of a node that has the data of ``embed.local``. It is the only initial
    member of a cluster, and like any other, it serves only once the cluster's users exist."""
    proposal = BootstrapProposal(store_id, ((state.address, state.name),), members=1)
    return PersistentNodeState(state.name, NodeLifecycleStage.BOOTSTRAPPING, store_id, proposal)


def advance_bootstrap(
    own: NodeStatusMessage, others: PeerStatuses, token: str
) -> tuple[PersistentNodeState, str]:
    """Return the next state of a node without a member, and what it is waiting for.

    ``others`` must have been fetched after ``own.state`` was written, from all addresses in the
    node's view, proposal and known members. ``token`` is a new random string. Raises `SetupError`
    if an empty node cannot tell which cluster to join.
    """
    state, responses = own.state, list_responses(others)
    if state.proposal and any(peer.state.cluster == state.proposal.token for peer in responses):
        return _commit(own, state.proposal), ""
    if not state.cluster and (cluster := _choose_cluster(responses)):
        return _make_standby(state, cluster), ""
    if state.proposal is not None:
        return _advance_prepared(own, state.proposal, others)
    if blocker := find_blocker(own, others):
        return state, blocker
    responding = {peer.address: peer for peer in (*responses, own)}
    listed = [responding[address] for address in own.view]
    if difference := _compare_backups(own, listed):
        return state, difference
    nodes = tuple((peer.address, peer.state.name) for peer in listed)
    if listed[0] is own:
        if state.cluster:
            latest = find_latest_token(state.cluster, (peer.state for peer in responding.values()))
            token = make_successor_token(latest, token[: 2 * RECOVERY_ID_BYTES])
        return _prepare(state, BootstrapProposal(token, nodes, own.members, own.backup)), ""
    proposal = listed[0].state.proposal
    terms = proposal and (proposal.nodes, proposal.members, get_source(proposal.backup))
    if proposal and terms == (nodes, own.members, get_source(own.backup)):
        return _prepare(state, proposal), ""
    return state, f"{own.view[0]} has not proposed a cluster yet"


def _choose_cluster(responses: list[NodeStatusMessage]) -> str:
    """Return the cluster for an empty node to join; empty if there is none."""
    candidates = [peer for peer in responses if peer.serves] or responses
    clusters = {peer.state.cluster: peer.address for peer in candidates if peer.state.cluster}
    newest = [one for one in clusters if not any(is_successor(other, one) for other in clusters)]
    if len(newest) > 1:
        raise SetupError(
            f"{' and '.join(sorted(clusters[one] for one in newest))} belong to different clusters:"
            " stop the instances of the cluster that you do not need, and move their data"
            " directories away"
        )
    return newest[0] if newest else ""


def find_blocker(own: NodeStatusMessage, others: PeerStatuses) -> str:
    """Return why the nodes in this node's view cannot create a cluster, whatever the archive has;
    empty if they can."""
    if not own.may_found:
        return "no instance of an existing cluster is responding, and create=False"
    if len(own.view) < own.members:
        return f"the DNS name has {len(own.view)} of the {own.members} addresses for a new cluster"
    if own.address not in own.view:
        return f"no cluster is responding, and this instance ({own.address}) is not in the list"
    statuses = {**others, own.address: own}
    directories = set()
    for address in own.view:
        other = statuses.get(address, "is not responding")
        if isinstance(other, str):
            return f"a new cluster requires all instances in the list, but {address} {other}"
        if other.view != own.view:
            return (
                f"{address} sees a different list of instances: {', '.join(other.view) or 'none'}."
                " Give all instances the same list"
            )
        if other.members != own.members or not other.may_found:
            return f"{address} has different values for members= or create="
        if other.state.cluster != own.state.cluster:
            return f"{address} does not know of the same cluster"
        if other.directory in directories:
            return (
                f"the data directory of {address} is a duplicate of another instance's. Give it an"
                " empty directory"
            )
        directories.add(other.directory)
    for peer in list_responses(others):
        proposal = peer.state.proposal if peer.address in own.view else None
        if proposal and get_directory_id(proposal.nodes[0][1]) not in directories:
            return _describe_open_proposal(proposal)
    return _find_remaining_data(own, statuses)


def _find_remaining_data(own: NodeStatusMessage, statuses: PeerStatuses) -> str:
    for other in list_responses(statuses):
        if not other.is_empty:
            return (
                f"{other.address} still has a database or a log. If you do not need it, stop that"
                " instance, and move its data directory away"
            )
    for member in own.known_members:
        if isinstance(reason := statuses.get(member.address, "is not responding"), str):
            return f"the member at {member.address} may still have data, but {reason}"
    if own.state.cluster and not own.cluster_id:
        return "this instance has never learned the cluster's ID"
    return ""


def get_source(backup: str) -> int:
    """Return the cluster that a `BootstrapProposal.backup` restores, or 0. Nodes must only agree on
    that, because each sees other backups of a cluster that is still running."""
    return json.loads(backup)[0] if backup else 0


def _compare_backups(own: NodeStatusMessage, listed: list[NodeStatusMessage]) -> str:
    """Return why the nodes would not start with the right data; empty if they would."""
    if own.state.cluster and not own.backup:
        return "a cluster has existed, and there are no backups to restore"
    for other in (own, *listed):
        if other.backup == BACKUP_UNKNOWN:
            return f"{other.address} has not listed the backups yet"
        if get_source(other.backup) != get_source(own.backup):
            return (
                f"{other.address} sees different backups. Give all instances the same restore_from"
                " and secrets"
            )
    return ""


def _advance_prepared(
    own: NodeStatusMessage, proposal: BootstrapProposal, others: PeerStatuses
) -> tuple[PersistentNodeState, str]:
    """Return the next state of a prepared node, while no node is known to have committed."""
    state, responses = own.state, list_responses(others)
    aborted = (
        _make_standby(state, state.cluster) if state.cluster else PersistentNodeState(state.name)
    )
    # Another directory at the same address does not know what the original one has prepared.
    by_directory = {peer.directory: peer for peer in (*responses, own)}
    coordinator, *participants = (
        by_directory.get(get_directory_id(name)) for _, name in proposal.nodes
    )
    is_replaced = coordinator is None and not isinstance(others.get(proposal.nodes[0][0], ""), str)
    if state.cluster and (is_replaced or any(peer.serves for peer in responses)):
        # The proposal may have been committed. But its members are known members by now, so any
        # other restore has to wait until they respond without data.
        return aborted, ""
    if coordinator is not own:
        if coordinator is None:
            return state, _describe_open_proposal(proposal)
        if coordinator.state.proposal != proposal:
            return aborted, ""
        return state, f"{coordinator.address} is creating the cluster"
    # There may be newer backups or settings by now, or a volume may have returned.
    has_changed = (own.backup, own.members) != (proposal.backup, proposal.members)
    listed = [peer for peer in participants if peer is not None]
    if has_changed or find_blocker(own, others) or _compare_backups(own, listed):
        return aborted, ""
    if all(peer is not None and peer.state.proposal == proposal for peer in participants):
        return _commit(own, proposal), ""
    current = tuple(peer and (peer.address, peer.state.name) for peer in (own, *participants))
    if current != proposal.nodes or own.view != tuple(dict(proposal.nodes)):
        return aborted, ""
    return state, "not all instances have agreed to create the cluster yet"


def _describe_open_proposal(proposal: BootstrapProposal) -> str:
    return (
        f"{proposal.nodes[0][0]} began to create the cluster, and must finish. Only if its data"
        " directory is lost, stop all instances, move their directories away, and start them again"
    )


def _prepare(state: PersistentNodeState, proposal: BootstrapProposal) -> PersistentNodeState:
    return PersistentNodeState(state.name, NodeLifecycleStage.PREPARED, state.cluster, proposal)


def _commit(own: NodeStatusMessage, proposal: BootstrapProposal) -> PersistentNodeState:
    state = own.state
    if state.cluster and not own.is_empty:  # an operator has put old data back
        return follow_successor(state, proposal.token, has_wal=True)
    if proposal.find_member(own.directory):
        stage = NodeLifecycleStage.BOOTSTRAPPING
        return PersistentNodeState(state.name, stage, proposal.token, proposal)
    return _make_standby(state, proposal.token)


def _make_standby(state: PersistentNodeState, cluster: str) -> PersistentNodeState:
    return PersistentNodeState(state.name, NodeLifecycleStage.STANDBY, cluster)
