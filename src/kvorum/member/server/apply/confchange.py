"""Applies membership changes: checks them, passes them to Raft, and updates the member list."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final, NamedTuple

from kvorum.common.errors import EtcdError
from kvorum.common.log import get_logger
from kvorum.common.types import MemberID
from kvorum.member.membership import RaftCluster, changes
from kvorum.member.membership.changes import NO_CHANGE, MemberChange
from kvorum.member.raft.codec import decode_conf_change
from kvorum.member.raft.types import NONE, ConfChange, ConfChangeType, ConfState, Entry

lg = get_logger()


class Configured(NamedTuple):
    """The outcome of a membership change entry. ``request`` is the id of the proposer's request. If
    the change was not allowed, ``refusal`` is the error for the proposer, and ``change`` is
    `NO_CHANGE`."""

    request: int
    conf_state: ConfState
    change: MemberChange
    refusal: EtcdError | None = None


class _Plan(NamedTuple):
    """The effect of a valid change: its description, and the function that updates the member
    list."""

    change: MemberChange
    carry_out: Callable[[], None]


def apply_conf_change(
    entry: Entry, cluster: RaftCluster, change_conf: Callable[[ConfChange], ConfState]
) -> Configured:
    """Apply a membership change entry.

    As in etcd, a change that is not allowed still goes to Raft, as a change of node 0. This changes
    nothing, and returns the current configuration.

    Raises:
        ValueError, AssertionError: the entry contradicts itself, so the log cannot be trusted.
    """
    change = decode_conf_change(entry.data)
    try:
        plan = _plan(change, cluster)
    except EtcdError as refusal:
        # All members have the same member list at this entry, so they refuse the same changes. The
        # only exception is ``--max-learners``: each member uses its own value, as in etcd.
        lg.warn("refused a membership change", index=entry.index, error=str(refusal))
        state = change_conf(ConfChange(change.type, NONE, b"", change.id))
        return Configured(change.id, state, NO_CHANGE, refusal)
    state = change_conf(change)
    plan.carry_out()
    cluster.set_pending(changes.successor_of(change))
    if plan.change.kind in ("add", "promote"):
        assert plan.change.member in (*state.voters, *state.learners), (plan.change, state)
    is_listed = plan.change.member in cluster.members
    assert is_listed is (plan.change.kind != "remove"), (plan.change, is_listed)
    _log(plan.change, cluster)
    return Configured(change.id, state, plan.change)


def repeat_conf_change(
    entry: Entry, cluster: RaftCluster, change_conf: Callable[[ConfChange], ConfState]
) -> ConfState:
    """Apply a change to Raft that the member list already contains.

    The list is that of a later entry. If it does not match the change, the change was refused, or
    later undone.
    """
    change = decode_conf_change(entry.data)
    removes = change.type is ConfChangeType.REMOVE_NODE
    if (change.node_id in cluster.members) is removes:
        change = ConfChange(change.type, NONE, b"", change.id)
    return change_conf(change)


def _plan(change: ConfChange, cluster: RaftCluster) -> _Plan:
    """Check a change against the member list. Raise an `EtcdError` if it is not allowed."""
    # A removal contains only an id. All other changes contain the member's record.
    if change.type is ConfChangeType.REMOVE_NODE:
        leaving = MemberID(change.node_id)
        cluster.check_remove(leaving)
        return _Plan(MemberChange("remove", leaving), lambda: cluster.remove(leaving))
    member = changes.member_of(change)
    # etcd logs a promotion as the addition of a voter with the same id, with a flag in the record.
    if changes.is_promotion(change):
        cluster.check_promote(member.id)
        return _Plan(MemberChange("promote", member.id), lambda: cluster.promote(member.id))
    if change.type is ConfChangeType.UPDATE_NODE:
        cluster.check_update(member.id, member.peer_urls)
        return _Plan(
            MemberChange("update", member.id, member.peer_urls),
            # The record in the change has only the peer URLs. The name and the client URLs stay the
            # same.
            lambda: cluster.set_peer_urls(member.id, member.peer_urls),
        )
    cluster.check_add(member)
    return _Plan(MemberChange("add", member.id, member.peer_urls), lambda: cluster.add(member))


def follow_raft(cluster: RaftCluster, state: ConfState) -> None:
    """Correct the member list if it differs from Raft's configuration on who is a learner. The list
    may come from an etcd 3.5 that did not store a promotion."""
    wrong = cluster.follow(state.voters, state.learners)
    if wrong:
        lg.warn(
            "corrected the learners on the member list",
            cluster_id=f"{cluster.id:x}",
            members=[f"{member:x}" for member in wrong],
            learners=[f"{member:x}" for member in cluster.learners()],
        )


_TEXTS: Final[dict[str, str]] = {
    "add": "added member",
    "promote": "promote member",
    "update": "updated member",
    "remove": "removed member",
}


def _log(change: MemberChange, cluster: RaftCluster) -> None:
    lg.info(
        _TEXTS[change.kind],
        cluster_id=f"{cluster.id:x}",
        local_member_id=f"{cluster.local:x}",
        member_id=f"{change.member:x}",
        peer_urls=list(change.urls),
        is_learner=change.member in cluster.learners(),
    )
