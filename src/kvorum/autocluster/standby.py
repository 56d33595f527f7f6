"""Runs while a node has no member: finds or creates a cluster, and then waits to be added to it."""

from __future__ import annotations

import secrets
import time
from typing import Final

from kvorum.autocluster.bootstrap_protocol import (
    BACKUP_UNKNOWN,
    NodeLifecycleStage,
    NodeStatusMessage,
    PeerStatuses,
    advance_bootstrap,
)
from kvorum.autocluster.founding import choose_backup
from kvorum.autocluster.inspection import get_presence
from kvorum.autocluster.local_node import (
    FAST_POLL_SECONDS,
    POLL_SECONDS,
    ClusterLostError,
    LocalNode,
)
from kvorum.autocluster.membership_policy import MemberHealth, compute_target_size
from kvorum.autocluster.node_addresses import address_from_peer_url, peer_url_for
from kvorum.client.errors import Error
from kvorum.client.results import Member
from kvorum.provisioning.cluster_settings import prepare_for_new_member
from kvorum.provisioning.default_settings import format_initial_cluster
from kvorum.provisioning.errors import SetupError
from kvorum.provisioning.wait_reasons import explain_missing_majority

_LISTING_INTERVAL_SECONDS: Final = 2.0
_SPACE_CHECK_INTERVAL_SECONDS: Final = 10.0


def explain_unavailable_cluster(node: LocalNode, others: PeerStatuses) -> str:
    """Return why no member serves this node, and the next step."""
    reason = _explain_others(node, others)
    return f"{reason}. {node.start_problem}" if node.start_problem else reason


def _explain_others(node: LocalNode, others: PeerStatuses) -> str:
    serving = {key: one for key, one in others.items() if not isinstance(one, str) and one.serves}
    if successor := node.find_successor(serving):
        return (
            f"the cluster at {successor.address} was recovered without this instance, whose data"
            " may have writes that the cluster lacks. To give them up and join, move"
            f" {node.member_dir.data_dir} to another place"
        )
    if node.login_error:
        return (
            f"the cluster rejects this instance's credentials ({node.login_error}). Check that all"
            f" instances accept its secret, and that the user {node.access.user} has the role root"
        )
    own = node.build_status()
    statuses = {**others, own.address: own}
    # The nodes that were members last have the most recent list.
    informed = sorted(
        (
            status
            for status in statuses.values()
            if not isinstance(status, str) and status.state.cluster == own.state.cluster
        ),
        key=lambda status: (status.state.stage is NodeLifecycleStage.STANDBY, status is not own),
    )
    addresses = next(filter(None, (status.member_addresses for status in informed)), own.view)
    presences = {
        address: get_presence(statuses.get(address, ""), own.state.cluster) for address in addresses
    }
    for address, status in statuses.items():
        if not isinstance(status, str) and status.has_data:
            presences[address] = get_presence(status, own.state.cluster)
    if not presences:
        return f"cannot resolve {', '.join(node.options.copies)}"
    return explain_missing_majority(presences, own.address, node.member_dir)


def describe_resize(size: int, target: int) -> str:
    """Return what a node is waiting for while the members are changing."""
    if size == target:
        return "the cluster is replacing a member"
    return f"the cluster is changing from {size} to {target} members"


def find_or_create_cluster(node: LocalNode) -> None:
    """Return once the node belongs to a cluster. Raises `SetupError`."""
    listed_at, problem = 0.0, ""
    while not node.state.cluster:
        others = node.poll_peers()
        if not _may_restore(node, others):
            node.backup, listed_at = BACKUP_UNKNOWN if node.options.restore_from else "", 0.0
            problem = ""
        elif not listed_at or time.monotonic() > listed_at + _LISTING_INTERVAL_SECONDS:
            try:
                node.backup, problem = choose_backup(node), ""
            except SetupError as error:  # an application that waits for it raises this
                node.backup, problem = BACKUP_UNKNOWN, str(error)
                node.apps.report("refused", problem)
            listed_at = time.monotonic()
        state, reason = advance_bootstrap(node.build_status(), others, secrets.token_hex(16))
        if state.stage is NodeLifecycleStage.PREPARED:
            node.check_split_brain_risk()
        node.save_state(state)
        if reason:
            has_had_cluster = bool(node.options.cluster)
            node.apps.report_waiting(
                explain_unavailable_cluster(node, others) if has_had_cluster else problem or reason
            )
            time.sleep(FAST_POLL_SECONDS)
    if not node.options.accepts_cluster(node.state.cluster):
        raise ClusterLostError(
            "this program's cluster was replaced by a new one: restart the program"
        )
    node.apps.report("cluster", node.state.cluster)


def _may_restore(node: LocalNode, others: PeerStatuses) -> bool:
    """Whether the backups matter. An archive that is down must not keep a node from joining."""
    return (
        bool(node.options.restore_from)
        and node.build_status().may_found
        and len(node.view) >= node.options.members
        and all(not isinstance(other, str) and not other.state.cluster for other in others.values())
    )


def wait_for_majority(node: LocalNode, problem: str) -> None:
    """Return once the cluster serves without this node, which has this ``problem`` with its log.
    Until then, its files may be all that is left, and an operator may put the log back."""
    node.start_problem = problem
    while not node.fetch_members(node.filter_serving_peers(others := node.poll_peers())):
        node.apps.report_waiting(explain_unavailable_cluster(node, others))
        time.sleep(2 * FAST_POLL_SECONDS)
    node.start_problem = ""


def wait_until_added_as_learner(node: LocalNode) -> str:
    """Let the application use the other nodes' members. Once the leader has added a learner for
    this node, return ``--initial-cluster`` for it."""
    own_url, missing_space, check_at = peer_url_for(node.address), "", 0.0
    while True:
        others = node.poll_peers()
        serving = node.filter_serving_peers(others)
        members = [] if node.find_successor(others) else node.fetch_members(serving)
        if not members:
            node.apps.report_waiting(explain_unavailable_cluster(node, others))
            time.sleep(2 * FAST_POLL_SECONDS)
            continue
        node.quarantine_old_data()  # only now is it certain that the cluster does not need it
        for member in members:
            # A voter, or a learner that has run, may have acknowledged entries that this node does
            # not have. The leader removes it.
            if member.learner and not member.name and own_url in member.peer_urls:
                return format_initial_cluster(members, member.id, node.state.name)
        node.publish_endpoints(members)
        if time.monotonic() > check_at:
            try:
                missing_space = _check_space(node, serving)
                check_at = time.monotonic() + _SPACE_CHECK_INTERVAL_SECONDS
            except Error:
                time.sleep(FAST_POLL_SECONDS)
            continue  # the members must know the result before one of them may be stopped
        if not node.is_ready and (reason := _explain_degraded_cluster(node, members, others)):
            node.apps.report_waiting(missing_space or reason)
        else:
            node.report_ready(len(members))
        time.sleep(POLL_SECONDS if node.is_ready else 2 * FAST_POLL_SECONDS)


def _check_space(node: LocalNode, serving: list[str]) -> str:
    """Find out whether this node can become a member, and return why not. Raises client errors."""
    missing = prepare_for_new_member(node.member_dir, node.get_client(serving))
    node.has_space = not missing
    if missing:
        missing = f"this instance cannot become a member: {missing} in {node.member_dir.path}"
        if node.is_ready:
            node.apps.report("warning", "this instance has too little disk space for a member")
    return missing


def _explain_degraded_cluster(node: LocalNode, members: list[Member], others: PeerStatuses) -> str:
    """Return why the cluster is not at full strength; empty if it is. A rolling deployment stops
    the next node as soon as this one is ready, so this one must wait until that is safe."""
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
