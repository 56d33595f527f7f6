"""What each method of a member promises, as clients see it."""

from __future__ import annotations

import queue
import socket
import subprocess
import time

import pytest

from kvorum.common.pb import etcdserverpb as pb
from kvorum.testing import Cluster, Factory, Member, MemberError
from tests.harness.binaries import Binaries
from tests.harness.rpc import ALARM, MEMBER_LIST, PUT, RANGE, WATCH_PATH, Client, Stream

MOMENT = 0.3
"""Seconds in which a member that can answer does."""


def put(member: Member, value: str) -> None:
    with Client(member.endpoint) as client:
        client.wait_connected().call(PUT, key=b"k", value=value.encode())


def get(member: Member, *, stale: bool = False) -> str:
    """What the member has; ``stale``: without asking the others."""
    with Client(member.endpoint) as client:
        found = client.wait_connected().call(RANGE, key=b"k", serializable=stale)
        return "".join(pair.value.decode() for pair in found.kvs)


def put_status(client: Client, seconds: float = MOMENT) -> str:
    """How a put ends."""
    request = pb.PutRequest(key=b"k", value=b"lost").SerializeToString()
    return client.raw(PUT.path, request, timeout=seconds).code


def refuses(member: Member) -> bool:
    with socket.socket() as client:
        return client.connect_ex((member.host, member.port)) != 0


def others(cluster: Cluster, member: Member) -> list[Member]:
    return [other for other in cluster.members if other is not member]


def test_etcdctl_at_the_endpoint(kvorum: Member, reference: Binaries) -> None:
    def ctl(*words: str) -> str:
        command = [reference.etcdctl, f"--endpoints={kvorum.endpoint}", *words]
        return subprocess.run(command, check=True, capture_output=True, text=True).stdout

    assert ctl("put", "greeting", "hello") == "OK\n"
    assert ctl("get", "greeting") == "greeting\nhello\n"


def test_kill_and_restart(kvorum: Member) -> None:
    put(kvorum, "1")
    kvorum.kill()
    assert refuses(kvorum)
    kvorum.kill()  # which changes nothing
    kvorum.restart()
    assert get(kvorum) == "1"
    kvorum.restart()  # one that runs
    assert get(kvorum) == "1"


def test_pause_and_resume(kvorum: Member) -> None:
    with Client(kvorum.endpoint) as client:
        client.wait_connected()
        kvorum.pause()
        assert put_status(client) == "DEADLINE_EXCEEDED"
        kvorum.resume()
        assert put_status(client, 10) == "OK"


def test_slow_disk(kvorum: Member) -> None:
    with Client(kvorum.endpoint) as client:
        client.wait_connected()
        kvorum.slow_disk(2 * MOMENT)
        began = time.monotonic()
        assert put_status(client, 10) == "OK"
        assert time.monotonic() - began >= 2 * MOMENT
        assert client.call(RANGE, key=b"k", timeout=10).count == 1
        kvorum.slow_disk(0)
        assert put_status(client, 10) == "OK"
    with pytest.raises(ValueError, match="-1"):
        kvorum.slow_disk(-1)


def test_fill_disk(kvorum: Member) -> None:
    with Client(kvorum.endpoint) as client:
        client.wait_connected()
        assert put_status(client, 10) == "OK"
        kvorum.fill_disk()
        assert client.call(RANGE, key=b"k").count == 1
        assert put_status(client, 10) == "UNAVAILABLE"
    with pytest.raises(MemberError, match="No space left on device"):
        kvorum.compact()
    assert refuses(kvorum)
    kvorum.restart()
    put(kvorum, "more")


def test_compact(kvorum: Member) -> None:
    put(kvorum, "1")
    put(kvorum, "2")
    kvorum.compact()
    kvorum.compact()  # there is nothing more to forget
    told: queue.Queue[pb.WatchResponse] = queue.Queue()
    with Client(kvorum.endpoint) as client:
        stream: Stream = client.stream(WATCH_PATH)
        stream.start(lambda m: told.put(pb.WatchResponse.FromString(m)), lambda _: None)
        watch = pb.WatchCreateRequest(key=b"k", start_revision=2)
        stream.send(pb.WatchRequest(create_request=watch).SerializeToString())
        assert told.get(timeout=10).created
        refusal = told.get(timeout=10)
        stream.close()
    assert (refusal.canceled, refusal.compact_revision) == (True, 3)
    assert get(kvorum) == "2"


def test_the_leader_is_killed(kvorum_cluster: Cluster) -> None:
    old = kvorum_cluster.leader()
    put(old, "1")
    old.kill()
    new = kvorum_cluster.leader()
    assert new is not old
    put(new, "2")
    old.restart()
    assert get(old, stale=True) == "2"


@pytest.mark.slow
def test_the_leader_is_isolated(kvorum_cluster: Cluster) -> None:
    old = kvorum_cluster.leader()
    put(old, "1")
    with Client(old.endpoint) as client:
        client.wait_connected()
        old.isolate()
        assert put_status(client) == "DEADLINE_EXCEEDED"
        new = kvorum_cluster.leader()
        assert new is not old
        put(new, "2")
        assert get(old, stale=True) == "1"
        old.heal()
        assert get(old, stale=True) == "2"
        old.isolate()  # once more, over new connections
        put(new, "3")
        assert get(old, stale=True) == "2"


@pytest.mark.slow
def test_a_follower_is_isolated(kvorum_cluster: Cluster) -> None:
    leader = kvorum_cluster.leader()
    follower, other = others(kvorum_cluster, leader)
    follower.isolate()
    put(other, "1")
    assert get(follower, stale=True) == ""
    follower.heal()
    assert get(follower, stale=True) == "1"
    assert kvorum_cluster.leader() is leader


def test_a_follower_is_paused(kvorum_cluster: Cluster) -> None:
    leader = kvorum_cluster.leader()
    follower, other = others(kvorum_cluster, leader)
    follower.pause()
    put(other, "1")
    follower.resume()
    assert get(follower, stale=True) == "1"


def test_a_follower_has_no_room(kvorum_cluster: Cluster) -> None:
    leader = kvorum_cluster.leader()
    follower, other = others(kvorum_cluster, leader)
    follower.fill_disk()
    put(leader, "1")
    assert get(other) == "1"
    with pytest.raises(MemberError, match=r"m\d has stopped"):
        follower.compact()
    follower.restart()
    assert get(follower, stale=True) == "1"


@pytest.mark.slow
def test_without_a_majority(kvorum_cluster: Cluster) -> None:
    first, second, third = kvorum_cluster.members
    put(first, "1")
    for member in kvorum_cluster.members:
        member.kill()
    with pytest.raises(MemberError, match="a majority of the members is unavailable"):
        kvorum_cluster.leader()
    first.restart()  # which cannot wait for the others
    with pytest.raises(MemberError, match="m1 is waiting for a majority"):
        first.compact()
    second.restart()
    assert get(first, stale=True) == get(second, stale=True) == "1"
    third.restart()
    assert get(third, stale=True) == "1"


def test_what_cannot_be_done(kvorum: Member, kvorum_factory: Factory) -> None:
    kvorum.pause()
    with pytest.raises(MemberError, match="m1 is paused"):
        kvorum.compact()
    kvorum.kill()
    for action in (kvorum.pause, kvorum.isolate, kvorum.fill_disk):
        with pytest.raises(MemberError, match="m1 is not running"):
            action()
    with (
        pytest.raises(MemberError, match=r"ConfigError: .*election"),
        kvorum_factory.member(election_timeout=1),
    ):
        pass
    with (
        pytest.raises(TypeError, match="the factory sets name"),
        kvorum_factory.member(name="x"),
    ):
        pass


def test_settings(kvorum_factory: Factory) -> None:
    """A store that is full, as its operators know it."""
    with (
        kvorum_factory.member(quota_backend_bytes=1 << 20) as member,
        Client(member.endpoint) as client,
    ):
        client.wait_connected()
        fill = pb.PutRequest(key=b"k", value=bytes(600_000)).SerializeToString()
        while (reply := client.raw(PUT.path, fill)).ok:
            pass
        assert "database space exceeded" in reply.details
        assert len(client.call(ALARM).alarms) == 1


def test_a_cluster_of_another_size(kvorum_factory: Factory) -> None:
    with kvorum_factory.cluster(2) as cluster, Client(cluster.endpoints[1]) as client:
        names = {member.name for member in client.wait_connected().call(MEMBER_LIST).members}
        assert names == {"m1", "m2"}
