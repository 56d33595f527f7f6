"""Runs while a node has no member: finds or creates a cluster, and then waits to be added to it."""

from __future__ import annotations

import secrets
import time

from kvorum.autocluster.bootstrap_protocol import (
    NodeLifecycleStage,
    NodeStatusMessage,
    PeerStatuses,
    advance_bootstrap,
)
from kvorum.autocluster.local_node import (
    FAST_POLL_SECONDS,
    POLL_SECONDS,
    ClusterLostError,
    LocalNode,
)
from kvorum.autocluster.membership_policy import MemberHealth, compute_target_size
from kvorum.autocluster.node_addresses import address_from_peer_url, peer_url_for
from kvorum.cli.up.default_settings import format_initial_cluster
from kvorum.client.results import Member


def describe_quorum_wait(node: LocalNode) -> str:
    """Return what a node is waiting for while no member of its cluster serves."""
    if node.options.members == 1:
        return "the cluster's only member must be running, with its data"
    return "more than half of the cluster's members must be running"


def describe_resize(size: int, target: int) -> str:
    """Return what a node is waiting for while the members are changing."""
    if size == target:
        return "the cluster is replacing a member"
    return f"the cluster is changing from {size} to {target} members"


def find_or_create_cluster(node: LocalNode) -> None:
    """Return once the node belongs to a cluster. Raises `SetupError`."""
    former_cluster = node.options.cluster
    while not node.state.cluster:
        others = node.poll_peers()
        state, reason = advance_bootstrap(node.build_status(), others, secrets.token_hex(16))
        if state.stage is NodeLifecycleStage.PREPARED:
            node.check_split_brain_risk()
        node.save_state(state)
        if reason:
            node.apps.report_waiting(describe_quorum_wait(node) if former_cluster else reason)
            time.sleep(FAST_POLL_SECONDS)
    if former_cluster not in ("", node.state.cluster):
        raise ClusterLostError(
            "this program's cluster was replaced by a new one: restart the program"
        )
    node.apps.report("cluster", node.state.cluster)


def wait_for_majority(node: LocalNode, problem: str) -> None:
    """Return once the cluster serves without this node, which has this ``problem`` with its log.
    Until then, its files may be all that is left, and an operator may put the log back."""
    while not node.fetch_members(node.filter_serving_peers(node.poll_peers())):
        node.apps.report_waiting(f"{describe_quorum_wait(node)}. {problem}")
        time.sleep(2 * FAST_POLL_SECONDS)


def wait_until_added_as_learner(node: LocalNode) -> str:
    """Let the application use the other nodes' members. Once the leader has added a learner for
    this node, return ``--initial-cluster`` for it."""
    node.quarantine_old_data()
    own_url = peer_url_for(node.address)
    while True:
        others = node.poll_peers()
        members = node.fetch_members(node.filter_serving_peers(others))
        for member in members:
            # A voter, or a learner that has run, may have acknowledged entries that this node does
            # not have. The leader removes it.
            if member.learner and not member.name and own_url in member.peer_urls:
                return format_initial_cluster(members, member.id, node.state.name)
        if members:
            node.publish_endpoints(members)
        if not node.is_ready:
            if reason := _explain_degraded_cluster(node, members, others):
                node.apps.report_waiting(reason)
            else:
                node.report_ready(len(members))
        time.sleep(POLL_SECONDS if node.is_ready else 2 * FAST_POLL_SECONDS)


def _explain_degraded_cluster(node: LocalNode, members: list[Member], others: PeerStatuses) -> str:
    """Return why the cluster is not at full strength; empty if it is. A rolling deployment stops
    the next node as soon as this one is ready, so this one must wait until that is safe."""
    if not members:
        return describe_quorum_wait(node)
    serving = node.filter_serving_peers(others)
    voters = [
        address_from_peer_url(member.peer_urls[0]) for member in members if not member.learner
    ]
    for address in voters:
        other = others.get(address)
        if address == node.address:
            return "this instance has lost its data, and joins as a new member"
        if address not in serving or (isinstance(other, NodeStatusMessage) and other.leaves):
            return (
                f"the member at {address} is away. It is replaced unless it returns within"
                f" {node.options.replace_after:g} seconds (replace_after)"
            )
    size = compute_target_size(
        [MemberHealth(0, address) for address in voters],
        node.collect_node_preferences(members, others),
    )
    return "" if size == len(voters) == len(members) else describe_resize(len(voters), size)
