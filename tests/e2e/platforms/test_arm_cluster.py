"""A cluster of native and emulated ARM members. `make arm` builds the server and runs this."""

from __future__ import annotations

import subprocess
from pathlib import Path
from random import Random

import pytest

from harness.grpc_client import DEFRAGMENT, PUT, RANGE, TXN, RpcMethod
from harness.member_process import MemberFactory, MemberProcess
from harness.polling import HANG_SECONDS, wait_for
from harness.prerequisites import skip_unless
from harness.process_cluster import (
    assert_same_state,
    call_member,
    format_initial_cluster,
    move_leader,
)
from kvorum._member.backend.lmdb_pages import read_newest_meta_page
from kvorum._member.mvcc.index.file_manager import FLUSH_THRESHOLD_CHANGES
from kvorum._wire.pb import insightpb

SPACE = RpcMethod("/insightpb.Insight/Space", insightpb.SpaceRequest, insightpb.SpaceResponse)
EMULATION_SLOWDOWN = 10
FLAGS = (
    "--snapshot-count=10",
    "--snapshot-catchup-entries=10",
    "--max-txn-ops=1000",
    f"--heartbeat-interval={100 * EMULATION_SLOWDOWN}",
    f"--election-timeout={1000 * EMULATION_SLOWDOWN}",
)
VALUE_SIZES = (0, 200, 2100, 4096, 8200, 16_384, 33_000, 70_000)
"""Values that share a page, or take one or several, with each page size."""


@pytest.fixture(scope="module")
def arm_kvorum(pytestconfig: pytest.Config) -> Path:
    venv = pytestconfig.getoption("arm_venv")
    skip_unless(venv is not None, "needs the server for ARM: make arm")
    directory = Path(venv, "bin").absolute()
    script = "import os, kvorum.compiled_modules as m; print(os.uname().machine, m.is_compiled())"
    assert subprocess.check_output([directory / "python", "-c", script], env={}) == (
        b"aarch64 True\n"
    )
    return directory / "kvorum"


def start_members(cluster: list[MemberProcess]) -> None:
    for member in cluster:
        member.spawn()
    for member in cluster:
        member.wait_ready(timeout=HANG_SECONDS * EMULATION_SLOWDOWN)


def read_page_size(member: MemberProcess) -> int:
    with member.database_path().open("rb") as file:
        meta = read_newest_meta_page(file.fileno())
    assert meta is not None
    return meta.page_size


def fill_key_index(member: MemberProcess) -> None:
    """Write so many keys that each member creates its index file."""
    for start in range(0, FLUSH_THRESHOLD_CHANGES + 1, 1000):
        puts = [{"request_put": {"key": b"/\xff/%d" % n}} for n in range(start, start + 1000)]
        call_member(member, TXN, success=puts)


def write_values(member: MemberProcess, random: Random) -> None:
    for size in VALUE_SIZES * 15:
        value = random.choice([random.randbytes(size), random.randbytes(size // 2) * 2])
        call_member(member, PUT, key=b"/values/" + random.randbytes(8), value=value)


def assert_same_data(cluster: list[MemberProcess]) -> None:
    """Compare the hashes, and what the members find through their key indexes."""
    assert_same_state(cluster)
    results = [call_member(member, RANGE, key=b"/", range_end=b"0", limit=50) for member in cluster]
    assert all((one.count, one.kvs) == (results[0].count, results[0].kvs) for one in results)


@pytest.mark.timeout(1800)
@pytest.mark.parametrize("page_bytes", [4096, 65536])
def test_members_exchange_snapshots_and_data_directories(
    members: MemberFactory, kvorum: Path, arm_kvorum: Path, page_bytes: int, seed: int
) -> None:
    random = Random(seed)
    env = {"KVORUM_NO_EXTENSIONS": "", "FAKE_PAGE_BYTES": str(page_bytes)}  # ignored by x86
    binaries = {"x86": kvorum, "arm1": arm_kvorum, "arm2": arm_kvorum}
    cluster = [members(binary, name=name, env=env) for name, binary in binaries.items()]
    for member in cluster:
        member.flags += [*FLAGS, f"--initial-cluster={format_initial_cluster(cluster)}"]
    start_members(cluster)
    x86, arm1, arm2 = cluster
    fill_key_index(arm1)

    # Each member sends only once, because it does not compact its log for a while afterwards.
    for sender, receiver in ((x86, arm1), (arm1, arm2), (arm2, x86)):
        move_leader(cluster, sender)
        receiver.kill()
        write_values(sender, random)
        start_members([receiver])
        assert_same_data(cluster)
        assert "received and saved database snapshot" in receiver.log_text()
        is_raw_copy = "sending the key index" in sender.log_text()
        assert is_raw_copy == (read_page_size(sender) == read_page_size(receiver))
    assert (read_page_size(x86), read_page_size(arm1)) == (4096, min(page_bytes, 32768))
    wait_for(lambda: call_member(arm1, SPACE).live, "the sidecar's scan of the database")

    for member in (x86, arm1):
        assert member.stop() in (0, -15)
    x86.binary, arm1.binary = arm1.binary, x86.binary
    start_members([x86, arm1])
    write_values(x86, random)
    for member in cluster:
        call_member(member, DEFRAGMENT)
    assert_same_data(cluster)
    # A member that cannot use a file repairs it from its peers, which would hide the problem.
    for member in cluster:
        assert "damaged" not in member.log_text()
