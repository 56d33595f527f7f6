"""Test reading snapshot and database files written by etcd."""

from __future__ import annotations

import json
import subprocess
from pathlib import Path
from typing import NamedTuple

import pytest

from harness.grpc_client import DELETE_RANGE, LEASE_GRANT, PUT, GrpcClient
from harness.member_process import FAST_ELECTION_FLAGS, MemberFactory, MemberProcess
from harness.polling import wait_for
from harness.server_binaries import EtcdBinaries
from harness.v2store_parser import parse_v2_store
from kvorum._member.snap.bolt_writer import write_bolt_file
from kvorum._member.snap.snapshotter import SnapshotFiles
from kvorum._member.wal.reader import find_latest_snapshot, read_log
from kvorum._member.wal.snapshot_record import SnapshotRecord
from kvorum._wire.bolt.reader import BoltFile
from kvorum._wire.pb import etcdserverpb as pb
from kvorum._wire.pb import mvccpb
from tests.unit.member.snap.reference_bolt_parser import parse_bolt_file

BUCKETS = [
    b"alarm",
    b"auth",
    b"authRoles",
    b"authUsers",
    b"cluster",
    b"key",
    b"lease",
    b"members",
    b"members_removed",
    b"meta",
]
LEASE_ID = 0x5A4AA206751F080E


class EtcdSnapshotFiles(NamedTuple):
    member: MemberProcess
    backup: Path
    revision: int


def run_tool(*command: Path | str) -> str:
    """Run etcdctl or etcdutl and return its output."""
    return subprocess.run(command, check=True, capture_output=True, text=True, timeout=60).stdout


@pytest.fixture(scope="module")
def etcd_files(module_members: MemberFactory, etcd35: EtcdBinaries) -> EtcdSnapshotFiles:
    """Files written by etcd. They contain enough keys to need branch pages, and one value that is
    large enough to need overflow pages."""
    flags = [*FAST_ELECTION_FLAGS, "--snapshot-count=300", "--unsafe-no-fsync"]
    member = module_members(etcd35.etcd, flags=flags).start()
    backup = member.directory / "backup"
    with GrpcClient(member.endpoint).wait_connected() as client:
        wait_for(
            lambda: b"not_decided" not in member.http_get("/version")[1],
            "etcd to set its cluster version",
        )
        client.call(LEASE_GRANT, ID=LEASE_ID, TTL=1000)
        for i in range(700):
            lease = LEASE_ID if i % 100 == 0 else 0
            client.call(PUT, key=b"key%d" % (i % 500), value=b"value%d" % i, lease=lease)
        client.call(PUT, key=b"big", value=b"b" * 50_000)
        reply = client.call(DELETE_RANGE, key=b"key1", range_end=b"key2")
        run_tool(etcd35.etcdctl, f"--endpoints={member.endpoint}", "snapshot", "save", backup)
    member.stop()
    return EtcdSnapshotFiles(member, backup, reply.header.revision)


@pytest.mark.parametrize("file_type", ["db", "backup"])
def test_etcd_database_is_read_completely(etcd_files: EtcdSnapshotFiles, file_type: str) -> None:
    path = etcd_files.member.snap_dir() / "db" if file_type == "db" else etcd_files.backup
    expected = parse_bolt_file(path)
    with BoltFile(path) as file:
        assert file.buckets() == BUCKETS
        for bucket in BUCKETS:
            assert list(file.items(bucket)) == sorted(expected[bucket].items())
    actual: dict[bytes, dict[bytes, bytes]] = {bucket: {} for bucket in BUCKETS}
    with BoltFile(path) as file:
        for bucket, items in file.iter_leaf_batches():
            actual[bucket].update(items)
    assert actual == expected
    assert len(actual[b"key"]) == 700 + 1 + 111
    assert len(actual[b"lease"]) == 1
    values = [mvccpb.KeyValue.FromString(value) for value in actual[b"key"].values()]
    assert values[-112].value == b"b" * 50_000
    assert max(kv.mod_revision for kv in values) == etcd_files.revision - 1


def test_rewritten_etcd_database_has_the_same_hash(
    etcd_files: EtcdSnapshotFiles, etcd35: EtcdBinaries, tmp_path: Path
) -> None:
    """After a key-by-key copy, etcdutl reports the same status for both files."""
    copy = tmp_path / "copy"
    with BoltFile(etcd_files.backup) as source:
        write_bolt_file(copy, {bucket: source.iter_leaves(bucket) for bucket in source.buckets()})
    expected, actual = (
        json.loads(run_tool(etcd35.etcdutl, "snapshot", "status", path, "-w", "json"))
        for path in (etcd_files.backup, copy)
    )
    assert actual.pop("totalSize") == copy.stat().st_size
    expected.pop("totalSize")
    assert actual == expected
    assert actual["revision"] == etcd_files.revision


def test_etcd_snapshots_are_loaded(etcd_files: EtcdSnapshotFiles) -> None:
    files = SnapshotFiles(etcd_files.member.snap_dir())
    snapshot = files.load_newest()
    assert SnapshotRecord.from_metadata(snapshot.metadata) == find_latest_snapshot(
        etcd_files.member.wal_dir()
    )
    assert len(files.list_files()) == 2
    membership = parse_v2_store(snapshot.data)
    metadata = pb.Metadata.FromString(read_log(etcd_files.member.wal_dir()).metadata)
    (member,) = membership.members
    assert member.id == metadata.NodeID
    assert member.name == "m"
    assert member.client_urls[0].startswith("http://127.0.0.1:")
    assert member.peer_urls[0].startswith("http://127.0.0.1:")
    assert (membership.removed, membership.version) == ([], "3.5.0")
