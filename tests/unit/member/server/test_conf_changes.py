"""Conf changes: what is validated, what goes to raft, what the member list becomes."""

from __future__ import annotations

import json

import pytest

from kvorum.common import errors
from kvorum.common.types import Index, MemberID, Term
from kvorum.member.membership import ClusterMember, RaftCluster, changes
from kvorum.member.membership.changes import NO_CHANGE, MemberChange
from kvorum.member.raft.codec import encode_conf_change
from kvorum.member.raft.types import ConfChange, ConfChangeType, ConfState, Entry
from kvorum.member.server.apply.confchange import (
    Configured,
    apply_conf_change,
    repeat_conf_change,
)

ONE = ClusterMember(MemberID(1), ("http://127.0.0.1:1",), "one")
LEARNER = ClusterMember(MemberID(2), ("http://b:1",), is_learner=True)


class Buckets:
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


class Bench:
    """A cluster, and raft as a list of the changes that it was given."""

    def __init__(self) -> None:
        self.buckets = Buckets()
        self.cluster = RaftCluster(7, MemberID(1), self.buckets)
        self.given: list[ConfChange] = []
        self.refuses = False

    def change_conf(self, change: ConfChange) -> ConfState:
        if self.refuses:
            raise RuntimeError("raft refuses")
        self.given.append(change)
        return ConfState(tuple(change.node_id for change in self.given if change.node_id))

    def apply_change(self, change: ConfChange) -> Configured:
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
    ) -> Configured:
        node_id = member.id if node is None else MemberID(node)
        data = member.to_json() if context is None else context
        return self.apply_change(ConfChange(kind, node_id, data))


def test_raft_comes_first() -> None:
    """If it cannot take a change that was validated, the list stays as it was."""
    bench = Bench()
    bench.refuses = True
    with pytest.raises(RuntimeError, match="raft refuses"):
        bench.apply(ONE)
    assert bench.cluster.members == {}


def test_a_learner_is_promoted_and_keeps_what_it_published() -> None:
    bench = Bench()
    bench.apply(ONE)
    bench.apply(LEARNER, ConfChangeType.ADD_LEARNER_NODE)
    bench.cluster.set_attributes(LEARNER.id, "two", ["http://c:1"])
    bench.buckets.writes.clear()
    change = changes.promoting(LEARNER.id)
    assert change.context == b'{"id":2,"peerURLs":null,"isPromote":true}'
    applied = bench.apply_change(change)
    assert applied.change == MemberChange("promote", LEARNER.id)
    promoted = ClusterMember(LEARNER.id, LEARNER.peer_urls, "two", ("http://c:1",))
    assert bench.cluster.members[LEARNER.id] == promoted
    assert bench.buckets.writes == [("members", b"2", promoted.to_json())]
    assert bench.given[-1].type is ConfChangeType.ADD_NODE


REFUSALS = [
    (changes.adding(ONE), errors.MemberExist),
    (changes.adding(ClusterMember(MemberID(9), ("http://z:1",))), errors.MemberNotFound),
    (
        changes.adding(ClusterMember(MemberID(3), ("http://z:1", *ONE.peer_urls))),
        errors.PeerURLExist,
    ),
    (
        changes.adding(ClusterMember(MemberID(3), ("http://z:1",), is_learner=True)),
        errors.TooManyLearners,
    ),
    (changes.promoting(MemberID(3)), errors.MemberNotFound),
    (changes.promoting(MemberID(9)), errors.MemberNotFound),
    (changes.promoting(ONE.id), errors.MemberNotLearner),
    (changes.removing(MemberID(3)), errors.MemberNotFound),
    (changes.removing(MemberID(9)), errors.MemberNotFound),
    (changes.updating(ClusterMember(MemberID(3), ("http://z:1",))), errors.MemberNotFound),
    (changes.updating(ClusterMember(MemberID(9), ("http://z:1",))), errors.MemberNotFound),
    (changes.updating(ClusterMember(MemberID(2), ONE.peer_urls)), errors.PeerURLExist),
]


@pytest.mark.parametrize(("change", "refusal"), REFUSALS)
def test_a_refused_change_counts_and_changes_nothing(
    change: ConfChange, refusal: type[errors.EtcdError]
) -> None:
    """Raft hears of it all the same, as a change of nobody, so that all members agree."""
    bench = Bench()
    bench.apply(ONE)
    bench.apply(LEARNER, ConfChangeType.ADD_LEARNER_NODE)
    bench.cluster.add(ClusterMember(MemberID(9), ("http://i:1",)))
    bench.cluster.remove(MemberID(9))
    before = dict(bench.cluster.members)
    bench.buckets.writes.clear()
    bench.buckets.deletes.clear()
    applied = bench.apply_change(change)
    assert isinstance(applied.refusal, refusal)
    assert applied.change is NO_CHANGE
    assert bench.given[-1] == ConfChange(change.type, MemberID(0), b"", 77)
    assert bench.cluster.members == before
    assert (bench.buckets.writes, bench.buckets.deletes) == ([], [])


def test_the_context_etcd_writes_is_read() -> None:
    """It carries ``isPromote`` with every member that is added to a running cluster."""
    bench = Bench()
    fields = json.loads(ONE.to_json()) | {"isPromote": False}
    bench.apply(ONE, context=json.dumps(fields).encode())
    assert bench.cluster.members == {1: ONE}


def test_the_ids_must_agree() -> None:
    with pytest.raises(AssertionError):
        Bench().apply(ONE, node=2)


@pytest.mark.parametrize(
    ("context", "why"),
    [
        (b"", "Expecting value"),
        (b"[]", "not a member record"),
        (b"{}", "not a member record"),
        (b"\xff", "can't decode"),
    ],
)
def test_a_context_that_is_no_member(context: bytes, why: str) -> None:
    with pytest.raises(ValueError, match=why):
        Bench().apply(ONE, context=context)


def test_raft_hears_of_changes_that_the_list_has_already() -> None:
    """The leader's database may come with members that its snapshot does not name yet."""
    bench = Bench()
    bench.cluster.add(ONE)

    def hear(kind: ConfChangeType, node: int) -> int:
        change = ConfChange(kind, MemberID(node), b"", 77)
        entry = Entry(Term(2), Index(5), *encode_conf_change(change))
        repeat_conf_change(entry, bench.cluster, bench.change_conf)
        return bench.given[-1].node_id

    add, remove = ConfChangeType.ADD_NODE, ConfChangeType.REMOVE_NODE
    assert (hear(add, ONE.id), hear(remove, 9)) == (ONE.id, 9)
    assert (hear(remove, ONE.id), hear(add, 9)) == (0, 0)  # refused, or undone later on
