"""Applies membership changes: checks them, passes them to Raft, and updates the member list."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final, NamedTuple

from kvorum._common.errors import EtcdError
from kvorum._common.log import get_logger
from kvorum._common.types import MemberID
from kvorum._member.membership import RaftCluster, conf_change_codec
from kvorum._member.membership.cluster_version import Version, parse_version
from kvorum._member.membership.conf_change_codec import NO_CHANGE, MemberChangeResult
from kvorum._member.raft.codec import decode_conf_change
from kvorum._member.raft.types import NONE, ConfChange, ConfChangeType, ConfState, Entry

lg = get_logger()


class ConfChangeResult(NamedTuple):
    """The outcome of a membership change entry. ``request_id`` is the id of the proposer's request.
    If the change was not allowed, ``error`` is the error for the proposer, and ``change`` is
    `NO_CHANGE`."""

    request_id: int
    conf_state: ConfState
    change: MemberChangeResult
    error: EtcdError | None = None


class _ConfChangePlan(NamedTuple):
    """The effect of a valid change: its description, and the function that updates the member
    list."""

    change: MemberChangeResult
    execute: Callable[[], None]


def apply_conf_change(
    entry: Entry, cluster: RaftCluster, apply_to_raft: Callable[[ConfChange], ConfState]
) -> ConfChangeResult:
    """Apply a membership change entry.

    As in etcd, a change that is not allowed still goes to Raft, as a change of node 0. This changes
    nothing, and returns the current configuration.

    Raises:
        ValueError, AssertionError: the entry contradicts itself, so the log cannot be trusted.
    """
    change = decode_conf_change(entry.data)
    try:
        plan = _plan_conf_change(change, cluster)
    except EtcdError as error:
        # All members have the same member list at this entry, so they reject the same changes. The
        # only exception is ``--max-learners``: each member uses its own value, as in etcd.
        lg.warn("refused a membership change", index=entry.index, error=str(error))
        state = apply_to_raft(ConfChange(change.type, NONE, b"", change.id))
        return ConfChangeResult(change.id, state, NO_CHANGE, error)
    state = apply_to_raft(change)
    plan.execute()
    if plan.change.kind in ("add", "promote"):
        assert plan.change.member in (*state.voters, *state.learners), (plan.change, state)
    is_listed = plan.change.member in cluster.members
    assert is_listed is (plan.change.kind != "remove"), (plan.change, is_listed)
    _log_member_change(plan.change, cluster)
    return ConfChangeResult(change.id, state, plan.change)


def replay_conf_change(
    entry: Entry, cluster: RaftCluster, apply_to_raft: Callable[[ConfChange], ConfState]
) -> ConfState:
    """Pass a change to Raft after the member list has already been updated.

    The list reflects a later entry. If it does not match the change, the change was rejected, or
    later reverted.
    """
    change = decode_conf_change(entry.data)
    is_removal = change.type is ConfChangeType.REMOVE_NODE
    if (change.node_id in cluster.members) is is_removal:
        change = ConfChange(change.type, NONE, b"", change.id)
    return apply_to_raft(change)


def _plan_conf_change(change: ConfChange, cluster: RaftCluster) -> _ConfChangePlan:
    """Check a change against the member list. Raise an `EtcdError` if it is not allowed."""
    # A removal contains only an id. All other changes contain the member's record.
    if change.type is ConfChangeType.REMOVE_NODE:
        member_id = MemberID(change.node_id)
        cluster.check_remove(member_id)
        return _ConfChangePlan(
            MemberChangeResult("remove", member_id), lambda: cluster.remove(member_id)
        )
    member = conf_change_codec.parse_change_member(change)
    # etcd logs a promotion as the addition of a voter with the same id, with a flag in the record.
    if conf_change_codec.is_promotion(change):
        cluster.check_promote(member.id)
        return _ConfChangePlan(
            MemberChangeResult("promote", member.id), lambda: cluster.promote(member.id)
        )
    if change.type is ConfChangeType.UPDATE_NODE:
        cluster.check_update(member.id, member.peer_urls)
        return _ConfChangePlan(
            MemberChangeResult("update", member.id, member.peer_urls),
            # The record in the change has only the peer URLs. The name and the client URLs stay the
            # same.
            lambda: cluster.set_peer_urls(member.id, member.peer_urls),
        )
    cluster.check_add(member)
    return _ConfChangePlan(
        MemberChangeResult("add", member.id, member.peer_urls), lambda: cluster.add(member)
    )


def sync_learners_with_raft(cluster: RaftCluster, state: ConfState) -> None:
    """Correct the member list if it differs from Raft's configuration on who is a learner. The list
    may come from an etcd 3.5 that did not store a promotion."""
    corrected = cluster.reconcile_learner_flags(state.voters, state.learners)
    if corrected:
        lg.warn(
            "corrected the learners on the member list",
            cluster_id=f"{cluster.id:x}",
            members=[f"{member:x}" for member in corrected],
            learners=[f"{member:x}" for member in cluster.learners()],
        )


def drop_stale_members(cluster: RaftCluster, logged: set[MemberID], stored: ConfState) -> None:
    """Delete the members that Raft does not know from the member list. etcd before 3.5.26 can leave
    them in its database, and they would count toward the quorum here. If the cluster was already
    upgraded to 3.6 with them, they stay until ``member remove``, as in etcd.

    ``logged`` are the members according to the log or a snapshot, and ``stored`` is the
    configuration in the database. Either can be outdated, and dropping a real voter would shrink
    the quorum, so a member must be missing from both.
    """
    # From 3.6 on, etcd counts them too, and each member's next snapshot includes them. So only some
    # members would drop them.
    version = parse_version(cluster.version)
    if version is not None and version >= Version(3, 6):
        return
    if cluster.local not in logged:  # this member is still joining, or was removed
        return
    for member in sorted(cluster.members.keys() - {*logged, *stored.voters, *stored.learners}):
        cluster.delete_record(member)
        lg.warn(
            "deleted a member from the member list, because it is not in raft's configuration",
            cluster_id=f"{cluster.id:x}",
            member_id=f"{member:x}",
        )


_LOG_MESSAGES: Final[dict[str, str]] = {
    "add": "added member",
    "promote": "promote member",
    "update": "updated member",
    "remove": "removed member",
}


def _log_member_change(change: MemberChangeResult, cluster: RaftCluster) -> None:
    lg.info(
        _LOG_MESSAGES[change.kind],
        cluster_id=f"{cluster.id:x}",
        local_member_id=f"{cluster.local:x}",
        member_id=f"{change.member:x}",
        peer_urls=list(change.urls),
        is_learner=change.member in cluster.learners(),
    )
