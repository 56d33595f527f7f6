"""Handles requests to change the members of the cluster, or its leader.

A change is checked twice. Before it is proposed, this module checks whether the cluster would keep
its quorum. When its log entry is applied, every member checks whether the change is valid, for
example whether the member exists (`apply.confchange`).
"""

from __future__ import annotations

import asyncio
import itertools
import json
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any, Final

from kvorum._common import errors
from kvorum._common.errors import EtcdError
from kvorum._common.gocompat.json import parse_json
from kvorum._common.log import get_logger
from kvorum._common.metrics.definitions import ServerMetrics
from kvorum._common.types import MemberID
from kvorum._member.membership import (
    ClusterMember,
    RaftCluster,
    compute_member_id,
    conf_change_codec,
    reconfig_checks,
)
from kvorum._member.raft.progress import ProgressState
from kvorum._member.raft.types import ConfChange
from kvorum._member.server.cluster.leader_forward import LeaderForwarder, RetryableForwardError
from kvorum._member.server.consensus.apply_wait import ApplyWaiter
from kvorum._member.server.consensus.awaitable_requests import AwaitableCaller, RequestFailedError
from kvorum._member.server.consensus.raftnode import RaftNode
from kvorum._wire.net.urls import NO_PEER_URL, parse_url

PROMOTE_PATH: Final = "/members/promote/"
MIN_LEARNER_PROGRESS: Final = 0.9
"""The fraction of the leader's log that a learner must have before it can be promoted, as in
etcd."""
RESPONSE_TIMEOUT_TICKS: Final = 5
"""Number of heartbeats to wait for a member's response. A healthy member responds sooner."""

TRANSFER_TIMEOUT_TEXT: Final = "etcdserver: request timed out, leader transfer took too long"
NOT_FOUND_TEXT: Final = "membership: ID not found"
NOT_LEARNER_TEXT: Final = "membership: can only promote a learner member"
"""Error messages between members, as in etcd. Clients receive different messages for the same
errors."""

_MAX_RESPONSE_BYTES: Final = 1 << 20

lg = get_logger()


class NoPeerAddressError(
    errors.FailedPrecondition,
    message="this embedded member has no peer address: start it with listen_peer_urls, and set "
    "the same URL with `kvorumctl member update`",
):
    """Raised when adding a member to a cluster whose embedded member has no peer address."""


@dataclass(eq=False, repr=False, kw_only=True)
class MembershipManager:
    """Handles the requests of the gRPC service Cluster, and MoveLeader.

    Every method may raise an `EtcdError`. After a change, the methods return the resulting members,
    sorted by id. ``strict`` is ``--strict-reconfig-check``, and ``tick`` is the interval between
    two heartbeats in seconds. ``wall_clock`` returns the seconds since 1970, which become part of
    the ids of new members.
    """

    cluster: RaftCluster
    raft: RaftNode
    apply_waiter: ApplyWaiter
    forwarder: LeaderForwarder
    metrics: ServerMetrics
    strict: bool
    tick: float
    wall_clock: Callable[[], float]
    loop: asyncio.AbstractEventLoop

    # Adding, updating, removing

    async def add(
        self, peer_urls: Sequence[str], *, learner: bool
    ) -> tuple[ClusterMember, list[ClusterMember]]:
        """Add a member. Return it, and all members.

        Raises:
            errors.MemberBadURLs: one of the URLs is malformed, or there are none.
            errors.MemberNotEnoughStarted, errors.Unhealthy: the cluster might lose its quorum.
            errors.MemberExist, errors.PeerURLExist, errors.TooManyLearners: see `RaftCluster`.
            NoPeerAddressError: the new member could never connect to this one.
        """
        urls = normalize_peer_urls(peer_urls)
        local = self.cluster.members.get(self.cluster.local)
        if local is not None and local.peer_urls == (str(NO_PEER_URL),):
            raise self._log_rejection("add", local.id, NoPeerAddressError())
        # The ID depends on the URLs and the time in seconds. The ID of a removed member is never
        # reused. A member that is removed and added again within a second gets the ID of the next
        # second. (etcd returns "member not found".)
        for seconds in itertools.count(int(self.wall_clock())):
            new_id = compute_member_id(urls, "", unix_seconds=seconds)
            member = ClusterMember(new_id, urls, is_learner=learner)
            # Without the check, the operator can repair a cluster that is down to its last members.
            if self.strict:
                self._check_add(member)
            try:
                return member, await self._propose_conf_change(
                    conf_change_codec.make_add_change(member)
                )
            except errors.MemberNotFound:
                if new_id not in self.cluster.removed:
                    raise
        raise AssertionError("there is always another second")

    def _check_add(self, member: ClusterMember) -> None:
        members = self.cluster.members.values()
        # A learner does not vote, so it does not increase the quorum.
        if not member.is_learner and not reconfig_checks.has_started_quorum_after_add(members):
            raise self._log_rejection("add", member.id, errors.MemberNotEnoughStarted())
        if not reconfig_checks.has_connected_quorum_after_add(members, self._has_stable_connection):
            raise self._log_rejection("add", member.id, errors.Unhealthy())

    async def update(self, member: MemberID, peer_urls: Sequence[str]) -> list[ClusterMember]:
        """Change the peer URLs of a member.

        Raises:
            errors.MemberBadURLs: one of the URLs is malformed, or there are none. (etcd accepts
                them, and then every member crashes when it applies the change.)
            errors.MemberNotFound, errors.PeerURLExist: see `RaftCluster`.
        """
        normalize_peer_urls(peer_urls)
        # The URLs are logged exactly as they were given. etcd normalizes them only when it adds a
        # member.
        return await self._propose_conf_change(
            conf_change_codec.make_update_change(ClusterMember(member, tuple(peer_urls)))
        )

    async def remove(self, member: MemberID) -> list[ClusterMember]:
        """Remove a member.

        Raises:
            errors.MemberNotEnoughStarted, errors.Unhealthy: the cluster might lose its quorum.
            errors.MemberNotFound: the member does not exist.
        """
        if self.strict:
            self._check_remove(member)
        return await self._propose_conf_change(conf_change_codec.make_remove_change(member))

    def _check_remove(self, target: MemberID) -> None:
        member = self.cluster.members.get(target)
        # A learner is not part of the quorum.
        if member is not None and member.is_learner:
            return
        members = self.cluster.members.values()
        if not reconfig_checks.has_started_quorum_after_remove(members, target):
            raise self._log_rejection("remove", target, errors.MemberNotEnoughStarted())
        if target != self.cluster.local and self.raft.transport.active_since(target) is None:
            return  # the member is down, so removing it does not reduce the number of running ones
        if not reconfig_checks.has_connected_quorum_after_remove(
            members, self._has_stable_connection
        ):
            raise self._log_rejection("remove", target, errors.Unhealthy())

    def _log_rejection(self, action: str, member: MemberID, error: EtcdError) -> EtcdError:
        """Log that a change is refused. Return the error, which the caller raises."""
        lg.warn(
            f"rejecting member {action} request",
            local_member_id=f"{self.cluster.local:x}",
            requested_member_id=f"{member:x}",
            error=str(error),
        )
        return error

    def _has_stable_connection(self, member: MemberID) -> bool:
        """Whether a member has been connected for at least
        `reconfig_checks.HEALTH_INTERVAL_SECONDS` seconds."""
        if member == self.cluster.local:
            return True
        since = self.raft.transport.active_since(member)
        return (
            since is not None and since < self.loop.time() - reconfig_checks.HEALTH_INTERVAL_SECONDS
        )

    async def _propose_conf_change(self, change: ConfChange) -> list[ClusterMember]:
        """Propose a change without checking the quorum. Return the members once it has been applied
        here."""
        caller = AwaitableCaller()
        self.raft.propose_conf_change(change, caller)
        await caller
        lg.info(
            "applied a configuration change through raft",
            local_member_id=f"{self.cluster.local:x}",
            raft_conf_change=str(change.type),
            raft_conf_change_node_id=f"{change.node_id:x}",
        )
        return self.cluster.sorted_members()

    # Promotion

    async def promote(self, member: MemberID, *, token: str = "") -> list[ClusterMember]:
        """Make a learner a voter. Only the leader knows how much of the log the learner has, so any
        other member forwards the request to the leader, with the caller's ``token``.

        Raises:
            errors.LearnerNotReady: the learner has less than `MIN_LEARNER_PROGRESS` of the leader's
                log, or is currently not replicating. (etcd also promotes a learner that is down or
                has lost its data.)
            errors.MemberNotFound, errors.MemberNotLearner: there is no such learner.
            errors.MemberNotEnoughStarted: too few of the other voters have started.
            errors.NoLeader, errors.Timeout: the leader could not be reached.
        """
        return await self.forwarder.serve_or_forward(
            lambda: self._promote_as_leader(member),
            lambda url: self._forward_promote(url, member, token),
        )

    async def _promote_as_leader(self, member: MemberID) -> list[ClusterMember]:
        try:
            await self._check_promote(member)
            members = await self._propose_conf_change(conf_change_codec.make_promote_change(member))
        except errors.NotLeader:
            # This is not counted as a failure. The request is sent to the leader next, which does
            # its own counting.
            raise
        except (EtcdError, RequestFailedError) as error:
            self.metrics.promote_failures.with_labels(format_error_for_peer(error)).value += 1
            raise
        self.metrics.promote_successes.value += 1
        return members

    async def _check_promote(self, member: MemberID) -> None:
        # The learner may have been added by an entry that is committed but not applied yet.
        await self.apply_waiter.wait_until_caught_up()
        progress = self.raft.progress()
        # Only a leader tracks the progress of other members.
        if not progress:
            raise errors.NotLeader
        learner = progress.get(member)
        if learner is None:
            raise errors.MemberNotFound
        leader = progress.get(self.cluster.local)
        if leader is None:
            # This member has applied its own removal, but is still the leader for a moment.
            raise errors.NotLeader
        # A voter is refused later, when the entry is applied.
        is_learner = member in self.cluster.learners()
        # Example: the leader's log ends at entry 1000. The learner must have entry 900.
        if learner.match < MIN_LEARNER_PROGRESS * leader.match or (
            is_learner and not await self._is_replicating(member)
        ):
            raise self._log_rejection("promote", member, errors.LearnerNotReady())
        members = self.cluster.members.values()
        if self.strict and not reconfig_checks.has_started_quorum_after_promote(members):
            raise self._log_rejection("promote", member, errors.MemberNotEnoughStarted())

    async def _is_replicating(self, member: MemberID) -> bool:
        """Whether a member accepts what the leader sends.

        After each election timeout and each lost connection, the leader no longer knows which
        members are active, and probes them again. A healthy member responds within a few ticks.
        A member that has lost its log rejects all appends, so Raft keeps probing it for a common
        entry and never changes its state.
        """
        for _ in range(RESPONSE_TIMEOUT_TICKS):
            progress = self.raft.progress()
            if not progress:
                raise errors.NotLeader
            peer = progress.get(member)
            if peer is None:
                raise errors.MemberNotFound
            # All three are needed. After a disconnection, Raft may consider a learner active until
            # the next election timeout. And the transport may be connected to a learner that has
            # lost its data.
            connected = self.raft.transport.active_since(member) is not None
            if connected and peer.recent_active and peer.state is ProgressState.REPLICATE:
                return True
            await asyncio.sleep(self.tick)
        return False

    async def _forward_promote(self, url: str, member: MemberID, token: str) -> list[ClusterMember]:
        response = await self.forwarder.http.request(
            "POST",
            url,
            f"{PROMOTE_PATH}{member}",
            headers={"Authorization": token} if token else {},
            timeout=None,
            max_body=_MAX_RESPONSE_BYTES,
        )
        if response.status == 200:
            return members_from_json(response.body)
        text = response.body.decode(errors="replace")
        if response.status == 404:
            raise errors.MemberNotFound
        # Status 412 is used for two errors, which differ only in their messages.
        if response.status == 412 and errors.LearnerNotReady.message in text:
            raise errors.LearnerNotReady
        if response.status == 412 and NOT_LEARNER_TEXT in text:
            raise errors.MemberNotLearner
        raise RetryableForwardError(text)

    # Leadership transfer

    async def move_leader(self, target: MemberID) -> None:
        """Transfer leadership to ``target``. Return once that member leads.

        Raises:
            errors.NotLeader: this member is not the leader.
            errors.BadLeaderTransferee: the target is not a voter of this cluster.
            RequestFailedError: the target did not become the leader before the request timed out.
        """
        if not self.raft.is_leader:
            raise errors.NotLeader
        member = self.cluster.members.get(target)
        # Raft would silently ignore such a target, and the client would have to wait for the
        # timeout.
        if member is None or member.is_learner:
            raise errors.BadLeaderTransferee
        lg.info("leadership transfer starting", transferee_member_id=f"{target:x}")
        self.raft.transfer_leader(target)
        transferred = await self.forwarder.leadership.wait_until(
            lambda: self.raft.leader == target, self.forwarder.new_deadline()
        )
        if not transferred:
            raise RequestFailedError(TRANSFER_TIMEOUT_TEXT)
        lg.info("leadership transfer finished", transferee_member_id=f"{target:x}")


def normalize_peer_urls(urls: Sequence[str]) -> tuple[str, ...]:
    """Return peer URLs in the form in which etcd adds them: parsed and sorted. Raises
    errors.MemberBadURLs."""
    if not urls:
        raise errors.MemberBadURLs
    try:
        return tuple(sorted(str(parse_url(url)) for url in urls))
    except ValueError as error:
        raise errors.MemberBadURLs from error


def members_to_json(members: Sequence[ClusterMember]) -> bytes:
    """Return the member list in the form in which members send it to each other over HTTP."""
    return b"[%b]\n" % b",".join(member.to_json() for member in members)


def members_from_json(data: bytes) -> list[ClusterMember]:
    """Parse a member list. Raise `RetryableForwardError` if the data is invalid."""
    try:
        records: Any = parse_json(data)
        return [ClusterMember.from_json(json.dumps(record).encode()) for record in records]
    except (ValueError, TypeError) as error:
        raise RetryableForwardError(f"not a valid list of members: {error}") from error


def format_error_for_peer(error: Exception) -> str:
    """Return the message that members send to each other for an error. It is also the error's label
    in the metrics."""
    if isinstance(error, errors.MemberNotFound):
        return NOT_FOUND_TEXT
    if isinstance(error, errors.MemberNotLearner):
        return NOT_LEARNER_TEXT
    return str(error)
