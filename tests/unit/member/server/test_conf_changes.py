"""Tests for validating configuration changes and applying them to Raft and the member list."""

from __future__ import annotations

import json

import pytest

from kvorum._common import errors
from kvorum._common.types import Index, MemberID, Term
from kvorum._member.membership import ClusterMember, RaftCluster, conf_change_codec
from kvorum._member.membership.conf_change_codec import NO_CHANGE, MemberChangeResult
from kvorum._member.raft.codec import encode_conf_change
from kvorum._member.raft.types import ConfChange, ConfChangeType, ConfState, Entry
from kvorum._member.server.apply.confchange import (
    ConfChangeResult,
    apply_conf_change,
    replay_conf_change,
)

VOTER_MEMBER = ClusterMember(MemberID(1), ("http://127.0.0.1:1",), "one")
LEARNER_MEMBER = ClusterMember(MemberID(2), ("http://b:1",), is_learner=True)


class RecordingBuckets:
    def __init__(self) -> None:
        self.writes: list[tuple[str, bytes, bytes]] = []
        self.deletes: list[tuple[str, bytes]] = []

    def put(self, bucket: str, key: bytes, value: bytes) -> None:
        self.writes.append((bucket, key, value))

    def delete(self, bucket: str, key: bytes) -> None:
        self.deletes.append((bucket, key))

    def get(self, bucket: str, key: bytes) -> bytes | None: ...
    def range(self, bucket: str, lo: bytes, hi: bytes | None) -> list[tuple[bytes, bytes]]:
        return []


class ConfChangeHarness:
    """A cluster with a fake Raft node that records the configuration changes it receives."""

    def __init__(self) -> None:
        self.buckets = RecordingBuckets()
        self.cluster = RaftCluster(7, MemberID(1), self.buckets)
        self.raft_changes: list[ConfChange] = []
        self.raft_rejects = False

    def change_conf(self, change: ConfChange) -> ConfState:
        if self.raft_rejects:
            raise RuntimeError("raft refuses")
        self.raft_changes.append(change)
        return ConfState(tuple(change.node_id for change in self.raft_changes if change.node_id))

    def apply_change(self, change: ConfChange) -> ConfChangeResult:
        change = change._replace(id=77)
        entry = Entry(Term(2), Index(5), *encode_conf_change(change))
        return apply_conf_change(entry, self.cluster, self.change_conf)

    def apply(
        self,
        member: ClusterMember,
        kind: ConfChangeType = ConfChangeType.ADD_NODE,
        *,
        node: int | None = None,
        context: bytes | None = None,
    ) -> ConfChangeResult:
        node_id = member.id if node is None else MemberID(node)
        data = member.to_json() if context is None else context
        return self.apply_change(ConfChange(kind, node_id, data))


def test_member_list_is_unchanged_if_raft_rejects_change() -> None:
    """A validated change is applied to Raft first, and only then to the member list."""
    harness = ConfChangeHarness()
    harness.raft_rejects = True
    with pytest.raises(RuntimeError, match="raft refuses"):
        harness.apply(VOTER_MEMBER)
    assert harness.cluster.members == {}


def test_promoted_learner_keeps_published_attributes() -> None:
    harness = ConfChangeHarness()
    harness.apply(VOTER_MEMBER)
    harness.apply(LEARNER_MEMBER, ConfChangeType.ADD_LEARNER_NODE)
    harness.cluster.set_attributes(LEARNER_MEMBER.id, "two", ["http://c:1"])
    harness.buckets.writes.clear()
    change = conf_change_codec.make_promote_change(LEARNER_MEMBER.id)
    assert change.context == b'{"id":2,"peerURLs":null,"isPromote":true}'
    result = harness.apply_change(change)
    assert result.change == MemberChangeResult("promote", LEARNER_MEMBER.id)
    promoted = ClusterMember(LEARNER_MEMBER.id, LEARNER_MEMBER.peer_urls, "two", ("http://c:1",))
    assert harness.cluster.members[LEARNER_MEMBER.id] == promoted
    assert harness.buckets.writes == [("members", b"2", promoted.to_json())]
    assert harness.raft_changes[-1].type is ConfChangeType.ADD_NODE


REJECTED_CHANGES = [
    (conf_change_codec.make_add_change(VOTER_MEMBER), errors.MemberExist),
    (
        conf_change_codec.make_add_change(ClusterMember(MemberID(9), ("http://z:1",))),
        errors.MemberNotFound,
    ),
    (
        conf_change_codec.make_add_change(
            ClusterMember(MemberID(3), ("http://z:1", *VOTER_MEMBER.peer_urls))
        ),
        errors.PeerURLExist,
    ),
    (
        conf_change_codec.make_add_change(
            ClusterMember(MemberID(3), ("http://z:1",), is_learner=True)
        ),
        errors.TooManyLearners,
    ),
    (conf_change_codec.make_promote_change(MemberID(3)), errors.MemberNotFound),
    (conf_change_codec.make_promote_change(MemberID(9)), errors.MemberNotFound),
    (conf_change_codec.make_promote_change(VOTER_MEMBER.id), errors.MemberNotLearner),
    (conf_change_codec.make_remove_change(MemberID(3)), errors.MemberNotFound),
    (conf_change_codec.make_remove_change(MemberID(9)), errors.MemberNotFound),
    (
        conf_change_codec.make_update_change(ClusterMember(MemberID(3), ("http://z:1",))),
        errors.MemberNotFound,
    ),
    (
        conf_change_codec.make_update_change(ClusterMember(MemberID(9), ("http://z:1",))),
        errors.MemberNotFound,
    ),
    (
        conf_change_codec.make_update_change(ClusterMember(MemberID(2), VOTER_MEMBER.peer_urls)),
        errors.PeerURLExist,
    ),
]


@pytest.mark.parametrize(("change", "error"), REJECTED_CHANGES)
def test_rejected_change_is_applied_as_noop(
    change: ConfChange, error: type[errors.EtcdError]
) -> None:
    """A rejected change is still passed to Raft, so that all members stay consistent. Its node ID
    is set to 0, which makes it a no-op."""
    harness = ConfChangeHarness()
    harness.apply(VOTER_MEMBER)
    harness.apply(LEARNER_MEMBER, ConfChangeType.ADD_LEARNER_NODE)
    harness.cluster.add(ClusterMember(MemberID(9), ("http://i:1",)))
    harness.cluster.remove(MemberID(9))
    before = dict(harness.cluster.members)
    harness.buckets.writes.clear()
    harness.buckets.deletes.clear()
    result = harness.apply_change(change)
    assert isinstance(result.error, error)
    assert result.change is NO_CHANGE
    assert harness.raft_changes[-1] == ConfChange(change.type, MemberID(0), b"", 77)
    assert harness.cluster.members == before
    assert (harness.buckets.writes, harness.buckets.deletes) == ([], [])


def test_context_written_by_etcd_is_accepted() -> None:
    """etcd includes ``isPromote`` for every member added to a running cluster."""
    harness = ConfChangeHarness()
    fields = json.loads(VOTER_MEMBER.to_json()) | {"isPromote": False}
    harness.apply(VOTER_MEMBER, context=json.dumps(fields).encode())
    assert harness.cluster.members == {1: VOTER_MEMBER}


def test_node_id_must_match_context() -> None:
    with pytest.raises(AssertionError):
        ConfChangeHarness().apply(VOTER_MEMBER, node=2)


@pytest.mark.parametrize(
    ("context", "message"),
    [
        (b"", "Expecting value"),
        (b"[]", "not a member record"),
        (b"{}", "not a member record"),
        (b"\xff", "can't decode"),
    ],
)
def test_invalid_member_context_is_rejected(context: bytes, message: str) -> None:
    with pytest.raises(ValueError, match=message):
        ConfChangeHarness().apply(VOTER_MEMBER, context=context)


def test_changes_already_in_member_list_are_replayed_to_raft() -> None:
    """The leader's database may contain members that its Raft snapshot does not list yet."""
    harness = ConfChangeHarness()
    harness.cluster.add(VOTER_MEMBER)

    def replay_change(kind: ConfChangeType, node: int) -> int:
        change = ConfChange(kind, MemberID(node), b"", 77)
        entry = Entry(Term(2), Index(5), *encode_conf_change(change))
        replay_conf_change(entry, harness.cluster, harness.change_conf)
        return harness.raft_changes[-1].node_id

    add, remove = ConfChangeType.ADD_NODE, ConfChangeType.REMOVE_NODE
    assert (replay_change(add, VOTER_MEMBER.id), replay_change(remove, 9)) == (VOTER_MEMBER.id, 9)
    # The member list does not reflect these changes, so they must have been rejected or later
    # reverted. Raft receives them with node ID 0, which makes them no-ops.
    assert (replay_change(remove, VOTER_MEMBER.id), replay_change(add, 9)) == (0, 0)
