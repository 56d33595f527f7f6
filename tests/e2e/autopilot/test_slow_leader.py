"""Leadership moves away from a slow disk, and otherwise stays where it is. The disks are FUSE file
systems that delay each sync."""

from __future__ import annotations

import time
from collections.abc import Iterator

import pytest

from bench.slow_disk import SlowDisk
from harness.grpc_client import PUT, STATUS, GrpcClient
from harness.member_process import KVORUM_BINARY, MemberFactory, MemberProcess
from harness.process_cluster import call_member, sort_leader_first, start_cluster
from tests.e2e.autopilot.clusters import count_actions

pytestmark = pytest.mark.long

NORMAL_SYNC_MS = 2
SLOW_SYNC_MS = 50 * NORMAL_SYNC_MS

Disks = dict[MemberProcess, SlowDisk]


@pytest.fixture
def disks(members: MemberFactory) -> Iterator[Disks]:
    """Three running members with their disks. The leader is first."""
    mounted: Disks = {}
    try:
        for name in ("n1", "n2", "n3"):
            member = members(KVORUM_BINARY, name=name)
            mounted[member] = disk = SlowDisk(member.directory / "disk")
            disk.set_sync_delay(NORMAL_SYNC_MS)
            member.data_dir = disk.path / "data"
        cluster = start_cluster(list(mounted), "--autopilot")
        yield {member: mounted[member] for member in sort_leader_first(cluster)}
    finally:
        members.close()
        for disk in mounted.values():
            disk.unmount()


def measure_p99(member: MemberProcess, seconds: float, pause: float = 0.01) -> float:
    """Write through a member for some time, and return the p99 latency in milliseconds."""
    latencies, deadline = [], time.monotonic() + seconds
    with GrpcClient(member.endpoint).wait_connected() as client:
        while (started_at := time.monotonic()) < deadline:
            client.call(PUT, key=b"key", value=b"value")
            latencies.append(1000 * (time.monotonic() - started_at))
            time.sleep(pause)
    return sorted(latencies)[len(latencies) * 99 // 100]


STAYS_SLOW = pytest.mark.xfail(
    strict=True, raises=AssertionError, reason="a member applies only what it has synced"
)


@pytest.mark.parametrize(
    "endpoint", [pytest.param(0, marks=STAYS_SLOW), 1], ids=["via slow member", "via other member"]
)
def test_p99_is_back_to_normal_within_30_seconds(disks: Disks, endpoint: int) -> None:
    cluster = list(disks)
    normal = measure_p99(cluster[endpoint], 10)
    disks[cluster[0]].set_sync_delay(SLOW_SYNC_MS)
    slow, recovered = measure_p99(cluster[endpoint], 20), measure_p99(cluster[endpoint], 10)
    print(f"p99: {normal:.1f} ms, {slow:.1f} ms up to 20 s, {recovered:.1f} ms from 20 to 30 s")
    assert count_actions(cluster, "move_leader") == 1
    assert recovered < 2 * normal < slow


@pytest.mark.timeout(900)
@pytest.mark.parametrize("slow_count", [3, 1], ids=["all", "follower"])
def test_leadership_stays_for_ten_minutes(disks: Disks, slow_count: int) -> None:
    cluster = list(disks)
    term = call_member(cluster[0], STATUS).raftTerm
    measure_p99(cluster[0], 15, pause=0.2)  # the change from fast to slow must not fool it either
    for member in cluster[-slow_count:]:
        disks[member].set_sync_delay(SLOW_SYNC_MS)
    measure_p99(cluster[0], 600, pause=0.2)
    assert count_actions(cluster) == 0
    assert call_member(cluster[0], STATUS).raftTerm == term
