"""Tests for the fault injection methods of `Member`. Each test checks what a client sees."""

from __future__ import annotations

import queue
import re
import socket
import subprocess
import time
from urllib.request import urlopen

import pytest

from harness.grpc_client import (
    ALARM,
    MEMBER_LIST,
    PUT,
    RANGE,
    WATCH_PATH,
    BidiStream,
    GrpcClient,
)
from harness.polling import HANG_SECONDS
from harness.server_binaries import EtcdBinaries
from kvorum._wire.pb import etcdserverpb as pb
from kvorum.testing import Cluster, Factory, Member, MemberError

pytestmark = pytest.mark.realtime

SHORT_TIMEOUT_SECONDS = 0.3
"""Long enough for a healthy member to respond."""


def put_value(member: Member, value: str) -> None:
    with GrpcClient(member.endpoint) as client:
        client.wait_connected().call(PUT, key=b"k", value=value.encode())


def get_value(member: Member, *, stale: bool = False) -> str:
    """Read the test key from ``member``. With ``stale``, use a serializable read."""
    with GrpcClient(member.endpoint) as client:
        response = client.wait_connected().call(RANGE, key=b"k", serializable=stale)
        return "".join(kv.value.decode() for kv in response.kvs)


def try_put(client: GrpcClient, timeout: float = SHORT_TIMEOUT_SECONDS) -> str:
    """Send a put and return its gRPC status code."""
    request = pb.PutRequest(key=b"k", value=b"lost").SerializeToString()
    return client.call_raw(PUT.path, request, timeout=timeout).code


def is_refusing_connections(member: Member) -> bool:
    with socket.socket() as client:
        return client.connect_ex((member.host, member.port)) != 0


def get_other_members(cluster: Cluster, member: Member) -> list[Member]:
    return [other for other in cluster.members if other is not member]


def test_etcdctl_works_with_endpoint(kvorum: Member, etcd35: EtcdBinaries) -> None:
    def run_etcdctl(*args: str) -> str:
        command = [etcd35.etcdctl, f"--endpoints={kvorum.endpoint}", *args]
        return subprocess.run(command, check=True, capture_output=True, text=True).stdout

    assert run_etcdctl("put", "greeting", "hello") == "OK\n"
    assert run_etcdctl("get", "greeting") == "greeting\nhello\n"


def test_data_survives_kill_and_restart(kvorum: Member) -> None:
    put_value(kvorum, "1")
    kvorum.kill()
    assert is_refusing_connections(kvorum)
    kvorum.kill()  # killing a stopped member does nothing
    kvorum.restart()
    assert get_value(kvorum) == "1"
    kvorum.restart()  # a running member can be restarted too
    assert get_value(kvorum) == "1"


def test_paused_member_responds_only_after_resume(kvorum: Member) -> None:
    with GrpcClient(kvorum.endpoint) as client:
        client.wait_connected()
        kvorum.pause()
        assert try_put(client) == "DEADLINE_EXCEEDED"
        kvorum.resume()
        assert try_put(client, 10) == "OK"


def test_slow_disk_delays_writes(kvorum: Member) -> None:
    with GrpcClient(kvorum.endpoint) as client:
        client.wait_connected()
        kvorum.slow_disk(2 * SHORT_TIMEOUT_SECONDS)
        started_at = time.monotonic()
        assert try_put(client, 10) == "OK"
        assert time.monotonic() - started_at >= 2 * SHORT_TIMEOUT_SECONDS
        assert client.call(RANGE, key=b"k", timeout=HANG_SECONDS).count == 1
        kvorum.slow_disk(0)
        assert try_put(client, 10) == "OK"
    with pytest.raises(ValueError, match="-1"):
        kvorum.slow_disk(-1)


def test_full_disk_stops_member_on_next_write(kvorum: Member) -> None:
    with GrpcClient(kvorum.endpoint) as client:
        client.wait_connected()
        assert try_put(client, 10) == "OK"
        kvorum.fill_disk()
        assert client.call(RANGE, key=b"k").count == 1
        assert try_put(client, 10) == "UNAVAILABLE"
    with pytest.raises(MemberError, match="No space left on device"):
        kvorum.compact()
    assert is_refusing_connections(kvorum)
    kvorum.restart()
    put_value(kvorum, "more")


def test_compact_discards_history(kvorum: Member) -> None:
    put_value(kvorum, "1")
    put_value(kvorum, "2")
    kvorum.compact()
    kvorum.compact()  # nothing is left to compact
    responses: queue.Queue[pb.WatchResponse] = queue.Queue()
    with GrpcClient(kvorum.endpoint) as client:
        stream: BidiStream = client.open_stream(WATCH_PATH)
        stream.start(lambda m: responses.put(pb.WatchResponse.FromString(m)), lambda _: None)
        watch = pb.WatchCreateRequest(key=b"k", start_revision=2)
        stream.send(pb.WatchRequest(create_request=watch).SerializeToString())
        assert responses.get(timeout=HANG_SECONDS).created
        cancellation = responses.get(timeout=HANG_SECONDS)
        stream.close()
    assert (cancellation.canceled, cancellation.compact_revision) == (True, 3)
    assert get_value(kvorum) == "2"


def test_killed_leader_is_replaced(kvorum_cluster: Cluster) -> None:
    old_leader = kvorum_cluster.leader()
    put_value(old_leader, "1")
    old_leader.kill()
    new_leader = kvorum_cluster.leader()
    assert new_leader is not old_leader
    put_value(new_leader, "2")
    old_leader.restart()
    assert get_value(old_leader, stale=True) == "2"


@pytest.mark.slow
def test_isolated_leader_is_replaced(kvorum_cluster: Cluster) -> None:
    old_leader = kvorum_cluster.leader()
    put_value(old_leader, "1")
    with GrpcClient(old_leader.endpoint) as client:
        client.wait_connected()
        old_leader.isolate()
        assert try_put(client) == "DEADLINE_EXCEEDED"
        new_leader = kvorum_cluster.leader()
        assert new_leader is not old_leader
        put_value(new_leader, "2")
        assert get_value(old_leader, stale=True) == "1"
        old_leader.heal()
        assert get_value(old_leader, stale=True) == "2"
        old_leader.isolate()  # isolation also applies to the new connections
        put_value(new_leader, "3")
        assert get_value(old_leader, stale=True) == "2"


@pytest.mark.slow
def test_isolated_follower_catches_up_after_heal(kvorum_cluster: Cluster) -> None:
    leader = kvorum_cluster.leader()
    follower, other = get_other_members(kvorum_cluster, leader)
    follower.isolate()
    put_value(other, "1")
    assert get_value(follower, stale=True) == ""
    follower.heal()
    assert get_value(follower, stale=True) == "1"
    assert kvorum_cluster.leader() is leader


@pytest.mark.slow
def test_isolated_member_does_not_spin(kvorum_cluster: Cluster) -> None:
    member = kvorum_cluster.members[0]

    def read_cpu_seconds() -> float:
        with urlopen(f"{member.url}/metrics", timeout=HANG_SECONDS) as response:
            return float(re.findall(rb"(?m)^process_cpu_seconds_total (.+)", response.read())[0])

    member.isolate()
    before = read_cpu_seconds()
    time.sleep(2)
    assert read_cpu_seconds() - before < 0.5


def test_paused_follower_catches_up_after_resume(kvorum_cluster: Cluster) -> None:
    leader = kvorum_cluster.leader()
    follower, other = get_other_members(kvorum_cluster, leader)
    follower.pause()
    put_value(other, "1")
    follower.resume()
    assert get_value(follower, stale=True) == "1"


def test_follower_with_full_disk_catches_up_after_restart(kvorum_cluster: Cluster) -> None:
    leader = kvorum_cluster.leader()
    follower, other = get_other_members(kvorum_cluster, leader)
    follower.fill_disk()
    put_value(leader, "1")
    assert get_value(other) == "1"
    with pytest.raises(MemberError, match=r"m\d has stopped"):
        follower.compact()
    follower.restart()
    assert get_value(follower, stale=True) == "1"


@pytest.mark.slow
def test_cluster_recovers_from_lost_majority(kvorum_cluster: Cluster) -> None:
    first, second, third = kvorum_cluster.members
    put_value(first, "1")
    for member in kvorum_cluster.members:
        member.kill()
    with pytest.raises(MemberError, match="a majority of the members is unavailable"):
        kvorum_cluster.leader()
    first.restart()  # must return without waiting for a quorum
    with pytest.raises(MemberError, match="m1 is waiting for a majority"):
        first.compact()
    second.restart()
    assert get_value(first, stale=True) == get_value(second, stale=True) == "1"
    third.restart()
    assert get_value(third, stale=True) == "1"


def test_invalid_operations_raise_errors(kvorum: Member, kvorum_factory: Factory) -> None:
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


def test_factory_applies_settings(kvorum_factory: Factory) -> None:
    """A small quota produces the usual "database space exceeded" error and alarm."""
    with (
        kvorum_factory.member(quota_backend_bytes=1 << 20) as member,
        GrpcClient(member.endpoint) as client,
    ):
        client.wait_connected()
        large_put = pb.PutRequest(key=b"k", value=bytes(600_000)).SerializeToString()
        while (reply := client.call_raw(PUT.path, large_put)).ok:
            pass
        assert "database space exceeded" in reply.details
        assert len(client.call(ALARM).alarms) == 1


def test_factory_supports_custom_cluster_size(kvorum_factory: Factory) -> None:
    with kvorum_factory.cluster(2) as cluster, GrpcClient(cluster.endpoints[1]) as client:
        names = {member.name for member in client.wait_connected().call(MEMBER_LIST).members}
        assert names == {"m1", "m2"}
