"""Members that begin, join, restart and are left alone, beside real etcd 3.5 members.

A Kvorum member beside etcd 3.5 works as 3.5; on its own it sets the cluster version to 3.7, and
then 3.5 will not join.
"""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

import pytest

from tests.harness.binaries import Binaries
from tests.harness.cluster import (
    add_member,
    assert_same_state,
    call,
    join,
    promote,
    retry,
    roles,
    spawn_added,
    start_all,
    start_cluster,
)
from tests.harness.member import Member, MemberFactory
from tests.harness.rpc import PUT, RANGE, Client

# Members that were connected for less than 5 s count as unhealthy, so the check is off.
FLAGS = ["--heartbeat-interval=20", "--election-timeout=200", "--strict-reconfig-check=false"]
THREE_VOTERS = dict.fromkeys("abc", False)
NewMember = Callable[..., Member]


@pytest.fixture
def new(members: MemberFactory) -> NewMember:
    return lambda name, binary, *flags: members(binary, name=name, flags=[*FLAGS, *flags])


@pytest.fixture
def etcd(reference: Binaries) -> Path:
    return reference.etcd


def put(member: Member, count: int, *, prefix: str = "k") -> None:
    for number in range(count):
        # On a busy machine, the leader may change meanwhile.
        key = f"{prefix}{number:04d}".encode()
        retry(member, PUT, "UNAVAILABLE", "dropped", key=key, value=b"v")


def read(member: Member, key: str) -> bytes:
    return bytes(retry(member, RANGE, "UNAVAILABLE", key=key.encode()).kvs[0].value)


@pytest.mark.slow
def test_three_begin_and_begin_again(new: NewMember, kvorum: Path) -> None:
    """After all were killed they find each other again, whatever the flags say by then."""
    three = start_cluster([new(name, kvorum) for name in "abc"])
    put(three[0], 20)
    assert [read(member, "k0019") for member in three] == [b"v"] * 3
    assert roles(three[1]) == THREE_VOTERS
    for member in three:
        member.kill()
        member.flags.append("--initial-cluster=z=http://127.0.0.1:1")
    start_all(three)
    put(three[2], 5, prefix="again")
    assert_same_state(three)


@pytest.mark.parametrize("running", ["a", "ab"])
def test_joining_etcd(new: NewMember, etcd: Path, kvorum: Path, running: str) -> None:
    """One of ours is added to members of etcd, catches up, and takes part."""
    members = start_cluster([new(name, etcd) for name in running])
    put(members[0], 50)
    ours = join(new("k", kvorum), members)
    ours.wait_ready()
    members.append(ours)
    assert_same_state(members)
    put(ours, 20, prefix="ours")
    put(members[0], 20, prefix="theirs")
    assert read(ours, "theirs0019") == b"v"
    assert_same_state(members)
    assert roles(members[0])["k"] is False


def test_joining_etcd_with_a_snapshot(new: NewMember, etcd: Path, kvorum: Path) -> None:
    """What the new member needs of the log is gone (etcd 3.5 keeps 5,000 entries): it is sent the
    database."""
    theirs = new("a", etcd, "--snapshot-count=100").start()
    puts = [PUT.request(key=b"many%d" % number).SerializeToString() for number in range(5300)]
    with Client(theirs.endpoint) as client:
        for start in range(0, len(puts), 200):
            assert all(reply.ok for reply in client.at_once(PUT.path, puts[start : start + 200]))
    ours = join(new("k", kvorum), [theirs])
    ours.wait_ready()
    assert_same_state([theirs, ours])
    assert any(line["msg"] == "applied snapshot" for line in ours.log_entries())
    ours.kill()
    ours.spawn()
    ours.wait_ready()
    put(ours, 5, prefix="after")
    assert_same_state([theirs, ours])


def test_joining_as_a_learner(new: NewMember, etcd: Path, kvorum: Path) -> None:
    theirs = new("a", etcd).start()
    put(theirs, 10)
    ours = join(new("k", kvorum), [theirs], is_learner=True)
    assert roles(theirs)["k"] is True
    promote(ours, theirs)
    assert roles(theirs) == {"a": False, "k": False}
    put(ours, 5, prefix="voter")
    assert_same_state([theirs, ours])


def test_etcd_joins_ours(new: NewMember, etcd: Path, kvorum: Path) -> None:
    """With an etcd 3.5 from the beginning, the cluster is one that another 3.5 can join."""
    mixed = start_cluster([new("a", kvorum), new("b", etcd), new("c", kvorum)])
    put(mixed[0], 50)
    theirs = join(new("d", etcd), mixed)
    theirs.wait_ready()
    put(theirs, 10, prefix="theirs")
    assert_same_state([*mixed, theirs])


def test_an_older_etcd_cannot_join_ours_alone(new: NewMember, etcd: Path, kvorum: Path) -> None:
    ours = new("a", kvorum).start()
    theirs = new("b", etcd)
    add_member(theirs, [ours], is_learner=True)
    spawn_added(theirs, [ours])
    assert theirs.wait_exit() == 1
    assert theirs.log_entries()[-1]["error"] == "incompatible with current running cluster"


def test_the_place_of_an_etcd_is_taken(new: NewMember, etcd: Path, kvorum: Path) -> None:
    """Killed, in a cluster of three, its data directory is gone on with."""
    three = start_cluster([new(name, etcd) for name in "abc"])
    put(three[0], 30)
    for member in three[:2]:
        member.kill()
        member.binary = kvorum
        member.spawn()
        member.wait_ready()
        put(member, 10, prefix=member.name)
        assert_same_state(three)
    assert roles(three[2]) == THREE_VOTERS


@pytest.mark.parametrize("left_by_etcd", [False, True])
def test_one_is_left_of_three(new: NewMember, etcd: Path, kvorum: Path, left_by_etcd: bool) -> None:
    """No quorum will ever be there again: the last one goes on alone, with all that was
    acknowledged, and others can join it."""
    binary = etcd if left_by_etcd else kvorum
    three = start_cluster([new(name, binary) for name in "abc"])
    put(three[0], 30)
    revision = assert_same_state(three)
    for member in three:
        member.kill()
    last = three[1]
    last.binary = kvorum
    last.flags.append("--force-new-cluster")
    last.start()
    assert roles(last) == {"b": False}
    assert read(last, "k0029") == b"v"
    put(last, 5, prefix="alone")
    last.flags.remove("--force-new-cluster")
    last.kill()
    last.start()
    assert roles(last) == {"b": False}
    fresh = join(new("d", kvorum), [last])
    fresh.wait_ready()
    put(fresh, 5, prefix="two")
    assert assert_same_state([last, fresh]) == revision + 10


@pytest.mark.slow
def test_discovery(new: NewMember, kvorum: Path) -> None:
    """A Kvorum member is the discovery service of others."""
    service = new("service", kvorum).start()
    call(service, PUT, key=b"/_etcd/registry/tok/_config/size", value=b"3")
    flags = ("--discovery-token=tok", f"--discovery-endpoints={service.endpoint}")
    three = [new(name, kvorum, *flags) for name in "abc"]
    for member in three:
        member.initial = None
    start_all(three)
    put(three[0], 5)
    assert_same_state(three)
    late = new("d", kvorum, *flags)
    late.initial = None
    late.spawn()
    assert late.wait_exit() == 1
    messages = [(line["level"], line["msg"]) for line in late.log_entries()]
    assert ("warn", "failed to bootstrap; discovery token was already used") in messages
    assert "discovery: cluster is full" in late.log_entries()[-1]["error"]


def test_a_learner_is_left(new: NewMember, kvorum: Path) -> None:
    """It has all that was acknowledged, and nobody else has anything: it becomes a voter."""
    lost = new("a", kvorum).start()
    put(lost, 10)
    last = join(new("k", kvorum), [lost], is_learner=True)
    assert roles(lost)["k"] is True
    lost.kill()
    last.kill()
    last.flags.append("--force-new-cluster")
    last.start()
    assert roles(last) == {"k": False}
    put(last, 1, prefix="alone")
    assert read(last, "k0009") == b"v"
