"""Simulated operators that add, promote and remove members, and transfer leadership."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from kvorum._common import errors
from kvorum._common.types import MemberID
from kvorum._wire.pb import etcdserverpb as pb
from sim import history_proto_conversion
from sim.grpc_calls import CallResult
from sim.kv_clients import RpcClient

if TYPE_CHECKING:
    from sim.cluster import SimCluster
    from sim.member import SimMember

MIN_MEMBERS: Final = 3
"""The cluster never shrinks below this size. In a two-member cluster, a member that removes itself
may exit before the other learns that the removal was committed. The survivor can then never become
leader. This affects every Raft implementation that adds or removes one member at a time."""
MAX_MEMBERS: Final = 6
REQUEST_TIMEOUT_SECONDS: Final = 5.0
_NO_EFFECT_ERRORS: Final = (errors.Unhealthy.message, errors.MemberNotEnoughStarted.message)
"""Errors that guarantee the change was not applied and never will be."""


class LeaderTransferClient:
    """Transfers leadership at random intervals."""

    def __init__(self, rpc: RpcClient, interval: float) -> None:
        self.stopped = False
        self._rpc = rpc
        self._interval = interval

    def start(self) -> None:
        self._rpc.scheduler.call_later(
            self._rpc.random.expovariate(1 / self._interval), self._transfer_leadership
        )

    def _transfer_leadership(self) -> None:
        if self.stopped:
            return
        self.start()
        cluster: SimCluster = self._rpc.cluster
        leader = cluster.find_leader()
        others = [m for m in cluster.serving_members() if m is not leader and m.id is not None]
        if leader is None or leader.process is None or not others:
            return
        target = self._rpc.random.choice(others)
        cluster.trace(f"transferring leadership from {leader} to {target}")
        message = pb.MoveLeaderRequest(targetID=target.id or 0).SerializeToString()
        method = leader.methods[history_proto_conversion.MOVE_LEADER]
        cluster.client_network.call_unary(
            leader.process, method, message, self._on_response, timeout=REQUEST_TIMEOUT_SECONDS
        )

    def _on_response(self, outcome: CallResult) -> None:
        if outcome.code:
            self._rpc.cluster.trace(f"leadership transfer failed: {outcome.error}")


class MembershipChangeClient:
    """Adds, promotes and removes members, one change at a time."""

    def __init__(self, rpc: RpcClient, interval: float) -> None:
        self.stopped = False
        self._rpc = rpc
        self._cluster = rpc.cluster
        self._random = rpc.random
        self._interval = interval
        self._learner: SimMember | None = None
        self._leaving: set[SimMember] = set()
        """Members that are presumed removed but may still be running."""

    def start(self) -> None:
        self._rpc.scheduler.call_later(
            self._random.expovariate(1 / self._interval), self._make_random_change
        )

    def _make_random_change(self) -> None:
        if self.stopped:
            return
        if self._learner is not None and self._random.random() < 0.8:
            self._promote_learner(self._learner)
        elif len(self._cluster.members) < MAX_MEMBERS and self._random.random() < 0.5:
            self._add_member(is_learner=self._random.random() < 0.7)
        else:
            self._remove_member()

    def _add_member(self, *, is_learner: bool) -> None:
        if self._learner is not None:
            is_learner = False
        member = self._cluster.create_member()
        self._cluster.trace(f"{member} is being added{' as a learner' if is_learner else ''}")
        request = pb.MemberAddRequest(peerURLs=[member.url], isLearner=is_learner)

        def on_done(outcome: CallResult) -> None:
            self.start()
            if outcome.from_server and outcome.error in _NO_EFFECT_ERRORS:
                self._cluster.trace(f"{member} was not added: {outcome.error}")
            elif outcome.code:
                self._cluster.trace(f"{member} may not have been added: {outcome.error}")
                self._cluster.unconfirmed.append(member)
            else:
                self._start_added_member(
                    member, pb.MemberAddResponse.FromString(outcome.message), is_learner
                )

        if not self._rpc.call_unary(
            history_proto_conversion.MEMBER_ADD,
            request.SerializeToString(),
            on_done,
            REQUEST_TIMEOUT_SECONDS,
        ):
            self.start()

    def _start_added_member(
        self, member: SimMember, response: pb.MemberAddResponse, is_learner: bool
    ) -> None:
        """Start a new member with the member list from the MemberAdd response."""
        cluster = self._cluster
        member.id = MemberID(response.member.ID)
        cluster.members.append(member)
        by_url = {m.url: m for m in [*cluster.members, *cluster.unconfirmed, *cluster.removed]}
        member.initial_cluster = [by_url[url] for peer in response.members for url in peer.peerURLs]
        member.joins_existing = True
        member.start()
        if is_learner:
            self._learner = member

    def _promote_learner(self, member: SimMember) -> None:
        request = pb.MemberPromoteRequest(ID=member.id or 0).SerializeToString()

        def on_done(outcome: CallResult) -> None:
            self.start()
            if outcome.code:
                self._cluster.trace(f"{member} was not promoted: {outcome.error}")
            else:
                self._cluster.trace(f"{member} is promoted")
            if (
                not outcome.code
                or not outcome.from_server
                or "only promote a learner member" in (outcome.error[-35:])
            ):
                self._learner = None

        if not self._rpc.call_unary(
            history_proto_conversion.MEMBER_PROMOTE, request, on_done, REQUEST_TIMEOUT_SECONDS
        ):
            self.start()

    def _remove_member(self) -> None:
        remaining = [m for m in self._cluster.members if m not in self._leaving]
        if len(remaining) <= MIN_MEMBERS:
            self.start()
            return
        member = self._random.choice(self._cluster.members)
        if member.id is None:
            self.start()
            return
        self._leaving.add(member)
        self._cluster.trace(f"{member} is being removed")
        request = pb.MemberRemoveRequest(ID=member.id).SerializeToString()

        def on_done(outcome: CallResult) -> None:
            self.start()
            if outcome.code:
                self._cluster.trace(f"{member} may not have been removed: {outcome.error}")
                if outcome.from_server and outcome.error in _NO_EFFECT_ERRORS:
                    self._leaving.discard(member)
                return
            self._cluster.trace(f"{member} was removed")
            if self._learner is member:
                self._learner = None
            delay = self._random.uniform(0, 4)  # give the member a chance to exit on its own
            self._rpc.scheduler.call_later(delay, self._cluster.decommission, member)

        if not self._rpc.call_unary(
            history_proto_conversion.MEMBER_REMOVE, request, on_done, REQUEST_TIMEOUT_SECONDS
        ):
            self._leaving.discard(member)
            self.start()
