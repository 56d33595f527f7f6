"""Membership changes in the raft log: a ConfChange whose context contains the member as JSON.

The JSON has the same fields as in etcd, because etcd and Kvorum members can share a log.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final, Literal, NamedTuple

from kvorum._common.gocompat.json import encode_go_json, parse_json
from kvorum._common.types import MemberID
from kvorum._member.membership.member import ClusterMember
from kvorum._member.raft.codec import decode_conf_change
from kvorum._member.raft.types import NONE, ConfChange, ConfChangeType, ConfState, Entry, EntryType


class MemberChangeResult(NamedTuple):
    """The outcome of a change: the member that it concerned, and its peer URLs if they are new."""

    kind: Literal["add", "promote", "update", "remove", "none"]
    member: MemberID
    urls: tuple[str, ...] = ()


NO_CHANGE: Final = MemberChangeResult("none", NONE)
"""The outcome of a rejected change."""

_ADD_TYPES = (ConfChangeType.ADD_NODE, ConfChangeType.ADD_LEARNER_NODE)


def make_add_change(member: ClusterMember) -> ConfChange:
    """Return the change that adds a member, which can be a learner."""
    kind = ConfChangeType.ADD_LEARNER_NODE if member.is_learner else ConfChangeType.ADD_NODE
    return ConfChange(kind, member.id, member.to_json())


def make_promote_change(member: MemberID) -> ConfChange:
    """Return the change that promotes a learner to a voter.

    As in etcd, this is an addition with ``isPromote``.
    """
    context = encode_go_json({"id": member, "peerURLs": None, "isPromote": True})
    return ConfChange(ConfChangeType.ADD_NODE, member, context.encode())


def make_update_change(member: ClusterMember) -> ConfChange:
    """Return the change that replaces the peer URLs of a member."""
    return ConfChange(ConfChangeType.UPDATE_NODE, member.id, member.to_json())


def make_remove_change(member: MemberID) -> ConfChange:
    """Return the change that removes a member."""
    return ConfChange(ConfChangeType.REMOVE_NODE, member, b"")


def is_promotion(change: ConfChange) -> bool:
    """Whether a change promotes a learner. Raises ValueError if its context is not valid JSON."""
    if change.type not in _ADD_TYPES:
        return False
    fields = parse_json(change.context)
    return isinstance(fields, dict) and bool(fields.get("isPromote"))


def parse_change_member(change: ConfChange) -> ClusterMember:
    """Return the member in the context of a change.

    Raises ValueError if the context does not describe a member, and AssertionError if the change
    itself names a different member, which means that the log cannot be trusted.
    """
    member = ClusterMember.from_json(change.context)
    assert member.id == change.node_id, f"a change of {change.node_id:x} with {member.id:x} in it"
    return member


def replay_member_ids(start: ConfState, entries: Iterable[Entry]) -> set[MemberID]:
    """Return the voters and learners after these log entries, if no change was rejected."""
    members = {*start.voters, *start.learners}
    for entry in entries:
        if entry.type is EntryType.CONF_CHANGE:
            change = decode_conf_change(entry.data)
            if change.type in _ADD_TYPES:
                members.add(change.node_id)
            elif change.type is ConfChangeType.REMOVE_NODE:
                members.discard(change.node_id)
    return members


def find_removed_members(entries: Iterable[Entry]) -> frozenset[MemberID]:
    """Return the members that these log entries remove."""
    changes = (
        decode_conf_change(entry.data) for entry in entries if entry.type is EntryType.CONF_CHANGE
    )
    return frozenset(
        change.node_id for change in changes if change.type is ConfChangeType.REMOVE_NODE
    )
