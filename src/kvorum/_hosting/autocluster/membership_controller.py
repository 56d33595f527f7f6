"""Runs in a thread alongside a node's member. It notifies the application when the member is ready,
detects if the member was replaced, and replaces other members while its own is the leader."""

from __future__ import annotations

from contextlib import closing, suppress
from functools import partial
from typing import Final, NoReturn

from kvorum._hosting.attachment import reports
from kvorum._hosting.autocluster.bootstrap_protocol import PeerStatuses
from kvorum._hosting.autocluster.cluster_connection import ClusterConnection
from kvorum._hosting.autocluster.diagnosis import describe_resize, find_missing_connection
from kvorum._hosting.autocluster.identity import find_node
from kvorum._hosting.autocluster.local_node import (
    FAST_POLL_SECONDS,
    POLL_SECONDS,
    LocalNode,
)
from kvorum._hosting.autocluster.membership_policy import (
    REASON_DOWN_TOO_LONG,
    LearnerProgress,
    MemberHealth,
    MembershipChange,
    assess_member,
    collect_options,
    compute_target_size,
    find_own_member,
    is_change_pending,
    plan_membership_change,
    to_known_member,
)
from kvorum._hosting.autocluster.node_addresses import (
    MAX_NODES,
    address_from_peer_url,
    peer_url_for,
)
from kvorum._hosting.autocluster.node_io import NodeClient
from kvorum._hosting.provisioning.member_replacement import is_transient_error
from kvorum.client.errors import Error
from kvorum.client.results import Member

_MAX_OBSERVATION_GAP_SECONDS: Final = 5.0
"""After this long without reconciling as the leader, earlier observations no longer count: this
process was paused, or another member was the leader."""

REMOVED_MESSAGE: Final = "this instance's member was removed from the cluster"


class MembershipController:
    def __init__(self, node: LocalNode) -> None:
        self._node = node
        self._cluster = ClusterConnection(node)
        self._options = node.options
        self._down_since: dict[int, float] = {}
        self._progress: dict[int, LearnerProgress] = {}
        self._failed: list[str] = []
        """The addresses of the learners that this node has removed, the latest one last."""
        self._last_led_at = 0.0
        """When this node last assessed the members as the leader."""

    def run(self) -> NoReturn:
        while True:
            is_busy = True
            try:
                is_busy = self._reconcile()
            except (Error, OSError) as error:
                if not (isinstance(error, Error) and is_transient_error(error)):
                    self._node.io.log("warn", "cannot manage the cluster's members", error=error)
                    is_busy = False
            if self._node.apps.is_leaving:
                self._node.io.sleep(FAST_POLL_SECONDS)
            else:
                self._node.apps.wait_until_all_left(FAST_POLL_SECONDS if is_busy else POLL_SECONDS)

    def _reconcile(self) -> bool:
        """Return whether a change is in progress."""
        node = self._node
        members = self._cluster.fetch_members([node.address]) if node.runtime.has_started else []
        own = find_own_member(members, node.state.name, node.address)
        client = self._cluster.connect([node.address])
        status = client.get_ids() if own else None
        # With outdated DNS, this node's name may lead to another member.
        if own is None or own.learner or status is None or status.member != own.id:
            node.set_serving(False)
            self._check_own_membership()
            return True
        node.set_serving(True)
        if not node.runtime.is_ready:
            self._exit_if_split_brain(members)
        if self._update_peer_url(client, members, own):
            return True
        node.publish_endpoints(members)
        if self._options != node.options:  # a reloaded application may have another list
            self._options = node.options
            node.poll_peers()
        if node.apps.is_leaving:
            node.set_needed(bool(self._describe_pending_change(members, own, node.poll_peers())))
        elif not node.runtime.is_ready and (reason := self._explain_not_ready(members, own)):
            node.apps.report_waiting(reason)
        else:
            self._cluster.store_password()
            node.report_ready(len(members))
        node.apps.report_serving()
        if status.leader != own.id or (change := self._plan_change(members, own)) is None:
            return not node.runtime.is_ready
        if change.reason == REASON_DOWN_TOO_LONG and self._is_member_healthy(change):
            self._down_since.pop(change.id, None)
        # After a move, others can only find a voter by the name that it has published.
        elif change.action != "promote" or any(m.id == change.id and m.name for m in members):
            self._apply_change(client, change)
            if change.action == "remove" and change.id in self._progress:
                others = [address for address in self._failed if address != change.address]
                self._failed = [*others, change.address][-MAX_NODES:]
        return True

    def _plan_change(self, members: list[Member], own: Member) -> MembershipChange | None:
        node, cluster = self._node, self._node.state.cluster
        standbys = node.get_live_standbys()
        known = [to_known_member(member) for member in members]
        directories = {member.directory for member in known}
        addresses = [member.address for member in known]
        addresses += [address for address, one in standbys.items() if one.directory in directories]
        statuses = {
            **node.exchange_with_all(addresses),
            node.address: node.build_status(),
        }
        if any(assess_member(member, statuses, cluster).has_lost_data for member in members):
            statuses = {**node.poll_peers(), **statuses}  # it may only have moved
        decide = partial(
            plan_membership_change,
            self._assess_members(members, own, statuses),
            leader=own.id,
            replace_after=node.options.replace_after,
            failed=self._failed,
        )
        if decide(collect_options(members, {**standbys, **statuses}, cluster)) is None:
            return None
        # Only standbys that are reachable from this node can receive the data.
        reachable = node.exchange_with_all(standbys)
        return decide(collect_options(members, {**reachable, **statuses}, cluster))

    def _exit_if_split_brain(self, members: list[Member]) -> None:
        """Exit if another node serves this cluster with other members. That happens if a directory
        was rolled back to before a handover. Only an operator knows which one it is."""
        node = self._node
        listed = {address_from_peer_url(member.peer_urls[0]) for member in members}
        for address in set(node.filter_serving_peers(node.poll_peers())) - listed:
            remote_ids: set[int] = set()
            with suppress(Error), closing(node.io.connect(node.access, [address])) as client:
                remote_ids = {member.id for member in client.list_members()}
            # Fetch the list again, because the members may just have changed.
            local_ids = {member.id for member in self._cluster.fetch_members([node.address])}
            if (
                remote_ids
                and local_ids
                and remote_ids.isdisjoint(local_ids | {member.id for member in members})
            ):
                node.apps.report(
                    reports.Lost(
                        f"the instance at {address} runs this cluster with other members, so its"
                        f" directory or {node.member_dir.path} was rolled back. Stop the outdated"
                        " instance, move its directory away, and start both"
                    )
                )
                node.io.exit(1)

    def _explain_not_ready(self, members: list[Member], own: Member) -> str:
        """Return why it is not yet safe to stop another node; empty if it is."""
        others, voters = self._node.poll_peers(), sum(not member.learner for member in members)
        missing = find_missing_connection(self._node.build_status(), others, voters)
        return self._describe_pending_change(members, own, others) or missing

    def _describe_pending_change(
        self, members: list[Member], own: Member, polled: PeerStatuses
    ) -> str:
        """Describe what the leader is about to change; empty if it has no reason to. Until then, it
        is not safe to stop a node. Waiting for `replace_after` does not count."""
        node = self._node
        others = {**node.get_live_standbys(), **polled}
        others[node.address] = node.build_status()
        healths = [assess_member(member, others, node.state.cluster) for member in members]
        preferences = collect_options(members, others, node.state.cluster)
        if not is_change_pending(healths, preferences, own.id):
            return ""
        return describe_resize(
            sum(not health.learner for health in healths), compute_target_size(healths, preferences)
        )

    def _is_member_healthy(self, change: MembershipChange) -> bool:
        """Whether a member is in contact with the majority, although its node sends no status.
        Anyone who can open connections can delay the status exchange."""
        node = self._node
        with suppress(Error), closing(node.io.connect(node.access, [change.address])) as client:
            client.list_members()  # only a majority can confirm the list
            return client.get_ids().member == change.id
        return False

    def _check_own_membership(self) -> None:
        """Find out why the member does not serve. It cannot learn of its removal by itself if all
        the members that it knows have been replaced, too."""
        node = self._node
        others = node.poll_peers()
        serving = node.filter_serving_peers(others)
        # Nobody can remove the only member, so it is still starting. If another node serves this
        # cluster, `_exit_if_split_brain` must decide, or the newer data could be dropped.
        is_only_member = self._may_be_only_member(serving)
        members = [] if is_only_member or not serving else self._cluster.fetch_members(serving)
        own = find_own_member(members, node.state.name, node.address)
        url = peer_url_for(node.address)
        holder = next((one for one in members if one is not own and url in one.peer_urls), None)
        runtime = node.runtime
        if own and holder:
            # Only a member that has reached itself at this address may take it.
            node.apps.report_waiting(
                f"the member {holder.name} has this instance's address, {node.address}. Unless it"
                " has just moved, give each instance its own address"
            )
        elif members and runtime.has_started and not runtime.start_problem:
            node.apps.report_waiting("this instance's member is catching up")
        elif runtime.has_started or runtime.start_problem:
            node.apps.report_waiting(self._cluster.explain_unavailable(others))
        if own is not None:
            if not (holder or node.find_conflict(others)):
                self._update_peer_url(self._cluster.connect(serving), members, own)
        elif members:
            node.io.log("warn", "this member was removed from its cluster while it was away")
            node.rejoin(REMOVED_MESSAGE)

    def _may_be_only_member(self, serving: list[str]) -> bool:
        """The saved list may lack the end of a handover, which the member's own data has."""
        known, runtime = self._node.known.members, self._node.runtime
        if runtime.local_cluster is None and len(known) == 2 and not runtime.start_problem:
            return True
        lists = known, runtime.local_cluster.members if runtime.local_cluster else ()
        return any(len(one) == 1 and one[0].address not in serving for one in lists)

    def _update_peer_url(self, client: NodeClient, members: list[Member], own: Member) -> bool:
        """Update the member's peer URL if this node has a new address. Return whether it has."""
        url = peer_url_for(self._node.address)
        if url in own.peer_urls:
            return False
        for other in members:
            if url in other.peer_urls:
                # URLs must be unique, so members that have swapped theirs would wait for each
                # other. The other one publishes its new URL next.
                client.update_member(other.id, peer_url_for(f"{other.id:x}.invalid:2379"))
        client.update_member(own.id, url)
        return True

    def _assess_members(
        self, members: list[Member], own: Member, others: PeerStatuses
    ) -> list[MemberHealth]:
        """Return the health of each member. The statuses must be newer than the member list: only
        then has a listed node that reports no member really lost it."""
        now = self._node.io.now()
        is_recent = now - self._last_led_at < _MAX_OBSERVATION_GAP_SECONDS
        down_since, progress = (self._down_since, self._progress) if is_recent else ({}, {})
        self._down_since, self._progress, self._last_led_at, healths = {}, {}, now, []
        for member in members:
            health = assess_member(member, others, self._node.state.cluster)
            if health.downtime and member is not own:
                since = down_since.get(member.id, now - FAST_POLL_SECONDS)
                self._down_since[member.id], health = since, health._replace(downtime=now - since)
            if member.learner:
                latest = progress.get(member.id) or LearnerProgress(0, 0, now)
                if node := find_node(to_known_member(member), others):
                    latest = latest.update(node.progress, now)
                self._progress[member.id] = latest
                health = health._replace(is_stalled=latest.is_stalled(now))
            healths.append(health)
        return healths

    def _apply_change(self, client: NodeClient, change: MembershipChange) -> None:
        client.apply_change(change)
        text = f"{change.action} {change.address}: {change.reason}"
        self._node.io.log("info", "changed the cluster's members", change=text)
        self._node.apps.report(reports.Changed(text))
