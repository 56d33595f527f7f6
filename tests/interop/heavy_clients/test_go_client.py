"""Heavy but well-behaved clients that use etcd's Go client. The scenarios are in ``heavyload``.

The sizes for CI just exceed limits that Kvorum once had. Short TTLs and time limits need a machine
that is not overloaded, so only the variants for ``--long`` have them.
"""

from __future__ import annotations

import shutil
import subprocess
from pathlib import Path

import pytest

from harness.certificates import CertificateAuthority
from harness.free_ports import free_port
from harness.heavyload import build_heavyload
from harness.member_process import MemberFactory, MemberProcess
from harness.prerequisites import require_prerequisite
from harness.process_cluster import move_leader
from harness.server_binaries import EtcdBinaries, is_kvorum_binary
from tests.interop.heavy_clients.deployment import (
    CLIENT_TIMEOUT_SECONDS,
    assert_stable,
    start_distant_cluster,
)

pytestmark = pytest.mark.slow

LOADS = [
    "streams --size=2000",
    "watches --size=2000",
    "watch-cancels --size=8000",
    "keep-alive-once --size=6000",
    "reads --size=11000",
    "puts-one-connection --size=100",
    "puts-own-connections --size=100",
    "paused-readers --size=2 --hold=4s",
    "slow-readers --size=10",
    "leases-on-one-stream --size=2000",
    "clients --size=300",
    "nested-txn --size=24",
    "snapshots --size=8",
    "hashes-one-connection --size=1100",
    "delete --size=101000",
    "revoke --size=101000",
]
LONG_LOADS = [
    "streams --size=20000",
    "watches --size=100000",
    "watch-cancels --size=200000",
    "keep-alive-once --size=200000",
    "reads --size=110000",
    "puts-one-connection --size=1000",
    "puts-own-connections --size=1000",
    "paused-readers --size=10 --hold=66s",
    "slow-readers --size=100",
    "leases-on-one-stream --size=20000 --ttl=15 --hold=20s",
    "clients --size=6000",
    "nested-txn --size=42",
    "snapshots --size=80",
    "hashes-one-connection --size=10000",
    "hashes-own-connections --size=5000",
    "delete --size=1000000 --ttl=10",
    "revoke --size=1000000 --ttl=10",
    "expire --size=1000000 --ttl=10",
]
SECURE_LOADS = ["puts-one-connection --size=100", "leases-on-one-stream --size=2000"]
LONG_SECURE_LOADS = [
    "watch-cancels --size=80000",
    "keep-alive-once --size=60000",
    "puts-own-connections --size=300",
    "slow-readers --size=100",
    "leases-on-one-stream --size=20000 --ttl=15 --hold=20s",
    "revoke --size=1000000 --ttl=10",
]
LONG_CLUSTER_LOADS = [
    (1, "leases-on-own-streams --size=1200 --ttl=10 --hold=15s"),
    (50, "leases-on-own-streams --size=1200 --ttl=10 --hold=15s"),
    (400, "leases-on-own-streams --size=1200 --ttl=10 --hold=15s"),
    (400, "leases-on-own-streams --size=6000 --ttl=45 --hold=50s"),
    (1, "puts-own-connections --size=300"),
    (50, "puts-one-connection --size=100"),
    (1, "delete --size=1000000 --ttl=10"),
    (1, "nested-txn --size=42"),
]
"""The round trip between members in milliseconds, and the load on a follower."""

DISTANT_FLAGS = ["--heartbeat-interval=400", "--election-timeout=4000"]
"""With the default election timeout, an overloaded CI machine would cause elections by itself."""

MAX_READ_WAIT_FLAG = "--max-wait=3s"
"""Kvorum promises that serializable reads do not wait for a large delete. etcd does not."""


@pytest.fixture(autouse=True)
def _require_go() -> None:
    require_prerequisite(shutil.which("go") is not None, "Go toolchain not found")


def run_load(load: str, member: MemberProcess, *, is_timed: bool = False, url: str = "") -> None:
    scenario, *flags = load.split()
    if is_timed and is_kvorum_binary(member.binary):
        flags.append(MAX_READ_WAIT_FLAG)
    command = [str(build_heavyload()), scenario, url or member.endpoint, *flags]
    result = subprocess.run(command, capture_output=True, text=True, timeout=CLIENT_TIMEOUT_SECONDS)
    assert result.returncode == 0, result.stderr[:2000]


@pytest.mark.parametrize(
    "load", [*LOADS, *(pytest.param(load, marks=pytest.mark.long) for load in LONG_LOADS)]
)
def test_member_serves_load(members: MemberFactory, server: Path, load: str) -> None:
    member = members(server).start()
    with assert_stable(member):
        run_load(load, member, is_timed=load in LONG_LOADS)


@pytest.mark.parametrize(
    "load",
    [*SECURE_LOADS, *(pytest.param(load, marks=pytest.mark.long) for load in LONG_SECURE_LOADS)],
)
def test_member_serves_load_of_user_over_tls(
    members: MemberFactory, server: Path, tmp_path: Path, load: str
) -> None:
    ca, url = CertificateAuthority(tmp_path), f"https://127.0.0.1:{free_port()}"
    pair = ca.issue("member")
    member = (
        members(server, flags=["--bcrypt-cost=4"]).add_tls_listener(url, pair, ca.ca_file).start()
    )
    flags = f"--user=app --cacert={ca.ca_file} --cert={pair.cert} --key={pair.key}"
    with assert_stable(member):
        run_load(f"{load} {flags}", member, is_timed=load in LONG_SECURE_LOADS, url=url)


def test_distant_follower_renews_leases(members: MemberFactory, server: Path) -> None:
    planned = [members(server, name=name, flags=DISTANT_FLAGS) for name in "abc"]
    with start_distant_cluster(planned, 400) as cluster, assert_stable(*cluster):
        run_load("leases-on-own-streams --size=600", cluster[-1])


@pytest.mark.parametrize("peer_scheme", ["http", "https"])
def test_follower_renews_leases_at_distant_etcd_leader(
    members: MemberFactory, kvorum: Path, etcd37: EtcdBinaries, tmp_path: Path, peer_scheme: str
) -> None:
    """etcd accepts no batches, so each renewal in flight needs its own connection."""
    follower = members(kvorum, name="a", flags=DISTANT_FLAGS)
    leader = members(etcd37.etcd, name="b", flags=DISTANT_FLAGS)
    if peer_scheme == "https":
        ca = CertificateAuthority(tmp_path)
        for member in (follower, leader):
            member.enable_peer_tls(ca.issue(member.name), ca.ca_file)
    with start_distant_cluster([follower, leader], 400) as cluster:
        move_leader(cluster, leader)
        with assert_stable(follower):
            run_load("leases-on-own-streams --size=600", follower)


@pytest.mark.long
@pytest.mark.parametrize(("round_trip_ms", "load"), LONG_CLUSTER_LOADS)
def test_follower_serves_load(
    members: MemberFactory, server: Path, round_trip_ms: int, load: str
) -> None:
    planned = [members(server, name=name) for name in "abc"]
    with start_distant_cluster(planned, round_trip_ms) as cluster, assert_stable(*cluster):
        run_load(load, cluster[-1], is_timed=True)
