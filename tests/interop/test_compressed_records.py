"""Tests that compressed records keep etcd's values and hashes wherever a database goes."""

from __future__ import annotations

import subprocess
from pathlib import Path

from harness.compressible_values import make_compressible_value
from harness.forkserver import run_cli_tool
from harness.grpc_client import COMPACT, DEFRAGMENT, HASH_KV, PUT, RANGE, GrpcClient
from harness.member_process import FAST_ELECTION_FLAGS, MemberFactory, MemberProcess
from harness.process_cluster import call_member, call_with_retry, join_cluster
from harness.server_binaries import EtcdBinaries
from tests.e2e.corruption.corruption_helpers import flip_bit_in_database

FLAGS = [*FAST_ELECTION_FLAGS, "--unsafe-no-fsync", "--strict-reconfig-check=false"]
VALUES = [make_compressible_value(number, 2000 + 1500 * number) for number in range(40)]
KEY_COUNT = 20


def write_history(member: MemberProcess) -> int:
    """Write each key twice, compact some of the old versions, and return the hash."""
    with GrpcClient(member.endpoint) as client:
        for number, value in enumerate(VALUES):
            client.call(PUT, key=b"k%02d" % (number % KEY_COUNT), value=value)
        client.call(COMPACT, revision=30, physical=True)
        return int(client.call(HASH_KV).hash)


def assert_history(member: MemberProcess, expected_hash: int) -> None:
    kvs = call_with_retry(member, RANGE, "UNAVAILABLE", key=b"k", range_end=b"l").kvs
    assert [kv.value for kv in kvs] == VALUES[-KEY_COUNT:]
    assert call_member(member, HASH_KV).hash == expected_hash
    is_compressed = VALUES[-1] not in member.database_path().read_bytes()
    assert is_compressed == (member.database_path().name == "kvorum.mdb")


def test_takeover_defrag_and_snapshot_keep_etcds_hash(
    members: MemberFactory, kvorum: Path, etcd37: EtcdBinaries, tmp_path: Path
) -> None:
    member = members(etcd37.etcd, flags=FLAGS).start()
    expected = write_history(member)
    member.stop()
    member.binary = kvorum
    assert_history(member.start(), expected)
    call_member(member, DEFRAGMENT)
    assert_history(member, expected)

    path = str(tmp_path / "snapshot")
    save = [str(etcd37.etcdctl), f"--endpoints={member.endpoint}", "snapshot", "save", path]
    subprocess.run(save, check=True)
    on_kvorum, on_etcd = members(kvorum, flags=FLAGS), members(etcd37.etcd, flags=FLAGS)
    run_cli_tool(["kvorumutl", "snapshot", "restore", path, f"--data-dir={on_kvorum.data_dir}"], {})
    restore = [str(etcd37.etcdutl), "snapshot", "restore", path, f"--data-dir={on_etcd.data_dir}"]
    subprocess.run(restore, check=True)
    for restored in (on_kvorum, on_etcd):
        assert_history(restored.start(), expected)


def test_sent_repaired_and_salvaged_records_keep_etcds_hash(
    members: MemberFactory, kvorum: Path, etcd37_binary: Path
) -> None:
    short_log = ["--snapshot-count=5", "--snapshot-catchup-entries=2"]
    cluster = [members(kvorum, flags=[*FLAGS, *short_log]).start()]
    expected = write_history(cluster[0])
    for name, binary in (("ours", kvorum), ("theirs", etcd37_binary)):
        cluster.append(join_cluster(members(binary, name=name, flags=FLAGS), cluster))
        assert_history(cluster[-1], expected)
        assert "database snapshot" in cluster[-1].log_text()

    first, second, _ = cluster
    assert flip_bit_in_database(first, VALUES[-1][:32])
    assert_history(first, expected)
    assert "replaced damaged records" in first.log_text()

    first.kill()
    second.kill()
    assert flip_bit_in_database(second, VALUES[-2][:32])
    flags = [f"--data-dir={second.data_dir}", f"--from={first.database_path()}"]
    assert "Nothing is lost" in run_cli_tool(["kvorumutl", "salvage", *flags], {}).stdout
    assert_history(second.start(), expected)
