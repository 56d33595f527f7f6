"""Runs in a thread alongside a node's member. It notifies the application when the member is ready,
detects if the member was replaced, and replaces other members while its own is the leader."""

from __future__ import annotations

import math
import os
import time
from contextlib import suppress
from functools import partial
from typing import Final, NoReturn

from kvorum.autocluster.bootstrap_protocol import (
    NodeLifecycleStage,
    NodeStatusMessage,
    PeerStatuses,
    get_directory_id,
)
from kvorum.autocluster.local_node import (
    FAST_POLL_SECONDS,
    POLL_SECONDS,
    FixedEndpointClient,
    LocalNode,
)
from kvorum.autocluster.membership_policy import (
    REASON_DOWN_TOO_LONG,
    URGENT_TIMEOUT_SECONDS,
    MemberHealth,
    MembershipChange,
    compute_target_size,
    plan_membership_change,
)
from kvorum.autocluster.node_addresses import address_from_peer_url, peer_url_for
from kvorum.autocluster.standby import describe_resize, explain_unavailable_cluster
from kvorum.client.errors import Error
from kvorum.client.results import Member
from kvorum.common.log import get_logger
from kvorum.provisioning.member_replacement import is_transient_error, send_step

_MAX_OBSERVATION_GAP_SECONDS: Final = 5.0
"""After this long without reconciling as the leader, earlier observations no longer count: this
process was paused, or another member was the leader."""

REMOVED_MESSAGE: Final = "this instance's member was removed from the cluster"

lg = get_logger()


class MembershipController:
    def __init__(self, node: LocalNode) -> None:
        self._node = node
        self._is_member_needed = True
        self._options = node.options
        self._down_since: dict[int, float] = {}
        self._last_led_at = 0.0
        """When this node last assessed the members as the leader."""

    def is_member_needed(self) -> bool:
        """Whether the member must stay although its applications have left, because the cluster is
        about to change. This is assumed until it has been checked."""
        return self._node.is_serving and self._is_member_needed

    def run(self) -> NoReturn:
        while True:
            is_busy = True
            try:
                is_busy = self._reconcile()
            except (Error, OSError) as error:
                if not (isinstance(error, Error) and is_transient_error(error)):
                    lg.warn("cannot manage the cluster's members", error=error)
                    is_busy = False
            if self._node.apps.is_leaving:
                time.sleep(FAST_POLL_SECONDS)
            else:
                self._node.apps.wait_until_all_left(FAST_POLL_SECONDS if is_busy else POLL_SECONDS)

    def _reconcile(self) -> bool:
        """Return whether a change is in progress."""
        node = self._node
        members = node.fetch_members([node.address])
        own = self._find_own_member(members)
        node.is_serving = own is not None and not own.learner
        if own is None or own.learner:
            self._check_own_membership()
            return True
        if not node.is_ready:
            self._exit_if_split_brain(members)
        client = node.get_client([node.address])
        self._update_peer_url(client, own)
        node.publish_endpoints(members)
        if self._options != node.options:  # a reloaded application may have another list
            self._options = node.options
            node.poll_peers()
        if node.apps.is_leaving:
            self._is_member_needed = bool(self._describe_pending_change(members, own))
        elif not node.is_ready and (reason := self._describe_pending_change(members, own)):
            node.apps.report_waiting(reason)
        else:
            node.report_ready(len(members))
        node.apps.report_serving()
        if client.cluster.status()[0].leader != own.id:
            return not node.is_ready
        others = node.exchanger.exchange_with_all(node.member_addresses)
        decide = partial(
            plan_membership_change,
            self._assess_members(members, own, others),
            leader=own.id,
            replace_after=node.options.replace_after,
        )
        standbys = node.exchanger.get_live_standbys()
        change = decide(node.collect_node_preferences(members, {**standbys, **others}))
        if change is not None:
            # Only standbys that are reachable from this node can receive the data.
            change = decide(
                node.collect_node_preferences(
                    members, {**node.exchanger.exchange_with_all(standbys), **others}
                )
            )
        if change is None:
            return not node.is_ready
        if change.reason == REASON_DOWN_TOO_LONG and self._is_member_healthy(change):
            self._down_since.pop(change.id, None)
        else:
            self._apply_change(client, change)
        return True

    def _exit_if_split_brain(self, members: list[Member]) -> None:
        """Exit if another node serves this cluster with other members. That happens if a directory
        was rolled back to before a handover. Only an operator knows which one it is."""
        node = self._node
        listed = {address_from_peer_url(member.peer_urls[0]) for member in members}
        for address in set(node.filter_serving_peers(node.poll_peers())) - listed:
            remote_ids: set[int] = set()
            with suppress(Error), FixedEndpointClient(node.access, [address]) as client:
                remote_ids = {member.id for member in client.cluster.members()}
            # Fetch the list again, because the members may just have changed.
            local_ids = {member.id for member in node.fetch_members([node.address])}
            if (
                remote_ids
                and local_ids
                and remote_ids.isdisjoint(local_ids | {member.id for member in members})
            ):
                node.apps.report(
                    "lost",
                    f"the instance at {address} runs this cluster with other members, so its"
                    f" directory or {node.member_dir.path} was rolled back. Stop the outdated"
                    " instance, move its directory away, and start both",
                )
                os._exit(1)

    def _describe_pending_change(self, members: list[Member], own: Member) -> str:
        """Describe what the leader is about to change; empty if it has no reason to. Until then, it
        is not safe to stop a node. Waiting for `replace_after` does not count."""
        node = self._node
        others = {**node.exchanger.get_live_standbys(), **node.poll_peers()}
        others[node.address] = node.build_status()
        healths = [_assess_member_health(member, others, node.state.cluster) for member in members]
        healths = [
            health._replace(downtime=URGENT_TIMEOUT_SECONDS) if health.downtime else health
            for health in healths
        ]
        preferences = node.collect_node_preferences(members, others)
        if (
            plan_membership_change(healths, preferences, leader=own.id, replace_after=math.inf)
            is None
        ):
            return ""
        return describe_resize(
            sum(not health.learner for health in healths), compute_target_size(healths, preferences)
        )

    def _is_member_healthy(self, change: MembershipChange) -> bool:
        """Whether a member is in contact with the majority, although its node sends no status.
        Anyone who can open connections can delay the status exchange."""
        with suppress(Error), FixedEndpointClient(self._node.access, [change.address]) as client:
            client.cluster.members()  # only a majority can confirm the list
            return any(status.member == change.id for status in client.cluster.status())
        return False

    def _find_own_member(self, members: list[Member]) -> Member | None:
        """Return this node's member. Until its first start is complete, it has no name."""
        directory, url = get_directory_id(self._node.state.name), peer_url_for(self._node.address)
        return next(
            (
                member
                for member in members
                if get_directory_id(member.name) == directory
                or (not member.name and url in member.peer_urls)
            ),
            None,
        )

    def _check_own_membership(self) -> None:
        """Find out why the member does not serve. It cannot learn of its removal by itself if all
        the members that it knows have been replaced, too."""
        node = self._node
        others = node.poll_peers()
        serving = node.filter_serving_peers(others)
        if len(node.member_addresses) == 1 and node.member_addresses[0] not in serving:
            # Nobody can remove the only member, so it is still starting. If another node serves
            # this cluster, `_exit_if_split_brain` must decide, or the newer data could be dropped.
            node.apps.report_waiting(explain_unavailable_cluster(node, others))
            return
        members = node.fetch_members(serving) if serving else []
        own = self._find_own_member(members)
        node.apps.report_waiting(
            "this instance's member is catching up"
            if members
            else explain_unavailable_cluster(node, others)
        )
        if own is not None:
            self._update_peer_url(node.get_client(serving), own)
        elif members:
            lg.warn("this member was removed from its cluster while it was away")
            node.enter_stage(NodeLifecycleStage.STANDBY)
            node.restart(REMOVED_MESSAGE)

    def _update_peer_url(self, client: FixedEndpointClient, own: Member) -> None:
        """Update the member's peer URL if this node has a new address."""
        url = peer_url_for(self._node.address)
        if url not in own.peer_urls:
            client.cluster.update_member(own.id, url)

    def _assess_members(
        self, members: list[Member], own: Member, others: PeerStatuses
    ) -> list[MemberHealth]:
        """Return the health of each member. The statuses must be newer than the member list: only
        then has a listed node that reports no member really lost it."""
        node = self._node
        earlier = (
            self._down_since
            if time.monotonic() - self._last_led_at < _MAX_OBSERVATION_GAP_SECONDS
            else {}
        )
        others = {**others, node.address: node.build_status()}
        now = time.monotonic()
        self._down_since, self._last_led_at, healths = {}, now, []
        for member in members:
            health = _assess_member_health(member, others, node.state.cluster)
            if health.downtime and member is not own:
                since = self._down_since[member.id] = earlier.get(
                    member.id, now - FAST_POLL_SECONDS
                )
                health = health._replace(downtime=now - since)
            healths.append(health)
        return healths

    def _apply_change(self, client: FixedEndpointClient, change: MembershipChange) -> None:
        if change.action == "transfer leadership to":
            client.cluster.move_leader(change.id)
        else:
            is_new = change.action == "add"
            send_step(client, change.action, peer_url_for(change.address) if is_new else change.id)
        text = f"{change.action} {change.address}: {change.reason}"
        lg.info("changed the cluster's members", change=text)
        self._node.apps.report("changed", text)


def _assess_member_health(member: Member, others: PeerStatuses, cluster: str) -> MemberHealth:
    """Return a member's health according to its node's status. ``downtime`` is 1 if it is down."""
    address = address_from_peer_url(member.peer_urls[0])
    health, other = (
        MemberHealth(member.id, address, member.learner, downtime=1.0),
        others.get(address),
    )
    if not isinstance(other, NodeStatusMessage) or other.state.cluster != cluster:
        return health
    is_unstarted_learner = member.learner and not member.name
    if other.state.stage is NodeLifecycleStage.STANDBY and not is_unstarted_learner:
        return health._replace(has_lost_data=True)
    is_same = get_directory_id(member.name) in ("", get_directory_id(other.state.name))
    is_healthy = is_same and (other.serves or member.learner)
    return health._replace(downtime=0.0 if is_healthy else 1.0, is_leaving=is_same and other.leaves)
