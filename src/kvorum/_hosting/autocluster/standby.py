"""Runs while a node has no member: finds or creates a cluster, and then waits to be added to it.
`bootstrap_protocol` and `diagnosis` make the decisions.

If the cluster has one member and is meant to grow, a new node with ``wait=False`` is not ready
until the cluster has grown, or a minute has passed. That keeps a deployment from restarting the
only member too early.
"""

from __future__ import annotations

import math
from typing import Final

from kvorum._hosting.attachment import reports
from kvorum._hosting.autocluster.bootstrap_protocol import (
    BACKUP_UNKNOWN,
    NodeLifecycleStage,
    PeerStatuses,
    advance_bootstrap,
    find_blocker,
)
from kvorum._hosting.autocluster.cluster_connection import ClusterConnection
from kvorum._hosting.autocluster.diagnosis import (
    describe_unlisted,
    explain_degraded_cluster,
    find_adoption_blocker,
)
from kvorum._hosting.autocluster.founding import (
    choose_backup,
    complete_proposal,
    refuse_public_secret,
)
from kvorum._hosting.autocluster.local_node import FAST_POLL_SECONDS, POLL_SECONDS, LocalNode
from kvorum._hosting.autocluster.membership_policy import find_new_learner
from kvorum._hosting.provisioning.default_settings import format_initial_cluster
from kvorum._hosting.provisioning.errors import SetupError
from kvorum.client.errors import Error
from kvorum.client.results import Member

_LISTING_INTERVAL_SECONDS: Final = 2.0
_SPACE_CHECK_INTERVAL_SECONDS: Final = 10.0
_GROWTH_TIMEOUT_SECONDS: Final = 60.0
"""How long a new node waits for a single member to grow. Kubernetes' DNS remembers for 30 seconds
that a name was missing. But a deployment may start the next node only once this one is ready."""


class Standby:
    """Each wait ends early if the node enters another stage. They raise `SetupError`."""

    def __init__(self, node: LocalNode) -> None:
        self._node = node
        self._cluster = ClusterConnection(node)
        self._growth_deadline = node.io.now() + _GROWTH_TIMEOUT_SECONDS
        self._listed_at = -math.inf
        self._archive_problem = ""

    def close(self) -> None:
        self._cluster.close()

    def find_or_create_cluster(self) -> None:
        node, stage = self._node, self._node.state.stage
        while node.state.stage is stage:
            self._advance_bootstrap(node.poll_peers())

    def wait_until_no_conflict(self) -> None:
        """Return once the node may start its member."""
        node = self._node
        if node.local_id:  # a local store has no secret, so this creates a cluster
            refuse_public_secret(node)
        while conflict := self._find_start_blocker(node.poll_peers()):
            node.set_start_problem(conflict)
            node.apps.report_waiting(conflict)
            node.io.sleep(POLL_SECONDS)
        node.end_local_mode()
        node.set_start_problem("")

    def _find_start_blocker(self, others: PeerStatuses) -> str:
        node = self._node
        blocker = node.local_id and find_adoption_blocker(node.build_status(), others)
        return blocker or node.find_conflict(others)

    def wait_for_majority(self, problem: str) -> None:
        """Return once the cluster serves without this node, which has this ``problem`` with its
        log. Until then, its files may be all that is left, and an operator may put the log back."""
        self._node.set_start_problem(problem)
        self._wait_for_members()
        self._node.set_start_problem("")

    def wait_until_added_as_learner(self) -> str:
        """Let the application use the other nodes' members. Once the leader has added a learner for
        this node, return ``--initial-cluster`` for it."""
        node, missing_space, check_at = self._node, "", 0.0
        while result := self._wait_for_members():
            members, others = result
            node.member_dir.quarantine_data()  # only now is it certain that nobody needs it
            if learner := find_new_learner(members, node.address):
                return format_initial_cluster(members, learner.id, node.state.name)
            node.publish_endpoints(members)
            if node.io.now() > check_at:
                try:
                    missing_space = self._check_space(others)
                    check_at = node.io.now() + _SPACE_CHECK_INTERVAL_SECONDS
                except Error as error:
                    if not node.runtime.is_ready:
                        node.apps.report_waiting(f"cannot get the database's size: {error}")
                    node.io.sleep(FAST_POLL_SECONDS)
                continue  # the members must know the result before one of them may be stopped
            if not node.runtime.is_ready and (
                reason := self._explain_degraded_cluster(members, others)
            ):
                node.apps.report_waiting(missing_space or reason)
            else:
                if not node.runtime.is_ready and node.is_unlisted_standby():
                    node.apps.report(reports.Warn(describe_unlisted(node.address)))
                self._cluster.store_password()
                node.report_ready(len(members))
            node.io.sleep(POLL_SECONDS if node.runtime.is_ready else 2 * FAST_POLL_SECONDS)
        return ""

    def _explain_degraded_cluster(self, members: list[Member], others: PeerStatuses) -> str:
        options = self._node.options
        # An application that is blocked in `join` might be killed for it, again and again.
        return explain_degraded_cluster(
            self._node.build_status(),
            others,
            members,
            replace_after=options.replace_after,
            waits_for_growth=not options.waits and self._node.io.now() < self._growth_deadline,
        )

    def _wait_for_members(self) -> tuple[list[Member], PeerStatuses] | None:
        """Return the members once a majority confirms them, or None if a restore begins."""
        node, stage = self._node, self._node.state.stage
        while node.state.stage is stage:
            others = node.poll_peers()
            if node.state.successor or node.find_conflict(others):
                node.set_has_space(False)  # the leader must not add a member for this node
            elif members := self._cluster.fetch_members(node.filter_serving_peers(others)):
                return members, others
            self._advance_bootstrap(others)
        return None

    def _advance_bootstrap(self, others: PeerStatuses) -> None:
        node = self._node
        blocker = find_blocker(node.build_status(), others)
        # An archive that is down must not keep a node from joining.
        self._list_backups(is_needed=not blocker)
        if node.state.stage is NodeLifecycleStage.EMPTY and not (blocker or node.runtime.backup):
            refuse_public_secret(node)
        state, reason = advance_bootstrap(node.build_status(), others, node.io.make_token(16))
        if state.stage is NodeLifecycleStage.PREPARED:
            node.check_split_brain_risk()
        node.save_state(complete_proposal(node, state))
        if not reason:
            return
        reason = self._archive_problem or reason
        if (state.cluster or node.options.cluster) and state.proposal is None:
            reason = self._cluster.explain_unavailable(others, restore_problem=reason)
        node.apps.report_waiting(reason)
        node.io.sleep(2 * FAST_POLL_SECONDS if state.cluster else FAST_POLL_SECONDS)

    def _list_backups(self, *, is_needed: bool) -> None:
        node = self._node
        if not (is_needed and node.options.has_archive):
            node.set_backup(BACKUP_UNKNOWN if node.options.has_archive else "")
            self._listed_at, self._archive_problem = -math.inf, ""
        elif node.state.proposal and node.state.proposal.backup == node.runtime.backup:
            pass  # otherwise, the next backup of a running cluster would abort every proposal
        elif node.io.now() > self._listed_at + _LISTING_INTERVAL_SECONDS:
            if node.runtime.backup == BACKUP_UNKNOWN and not self._archive_problem:
                node.apps.report_waiting("this instance is listing the backups in its archive")
            try:
                node.set_backup(choose_backup(node))
                self._archive_problem = ""
            except SetupError as error:
                node.set_backup(BACKUP_UNKNOWN)
                self._archive_problem = str(error)
                if not node.state.cluster:  # otherwise, a volume may still return
                    node.apps.report(reports.Refused(str(error)))
            self._listed_at = node.io.now()

    def _check_space(self, others: PeerStatuses) -> str:
        """Find out whether this node can become a member, and return why not. Raises client
        errors."""
        node = self._node
        client = self._cluster.connect(node.filter_serving_peers(others))
        missing = client.prepare_for_new_member(node.member_dir)
        node.set_has_space(not missing)
        if missing:
            missing = f"this instance cannot become a member: {missing} in {node.member_dir.path}"
            if node.runtime.is_ready:
                node.apps.report(
                    reports.Warn("this instance has too little disk space for a member")
                )
        return missing
