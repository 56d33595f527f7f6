"""Snapshot and database files that etcd wrote and we read."""

from __future__ import annotations

import json
import subprocess
from pathlib import Path
from typing import NamedTuple

import pytest

from kvorum.common.bolt.reader import BoltFile
from kvorum.common.pb import etcdserverpb as pb
from kvorum.common.pb import mvccpb
from kvorum.member.snap.bolt_writer import write_buckets
from kvorum.member.snap.snapshotter import SnapshotFiles
from kvorum.member.wal.reading import latest_snapshot, read_log
from kvorum.member.wal.snapshot import SnapshotRecord
from tests.harness.binaries import Binaries
from tests.harness.member import QUICK, Member, MemberFactory
from tests.harness.rpc import DELETE_RANGE, LEASE_GRANT, PUT, Client
from tests.harness.v2store import read_store
from tests.harness.wait import wait_for
from tests.unit.member.snap.bolt_layout import read_bolt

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
LEASE = 0x5A4AA206751F080E


class GoFiles(NamedTuple):
    member: Member
    backup: Path
    revision: int


def tool(*command: Path | str) -> str:
    """What etcdctl or etcdutl prints."""
    return subprocess.run(command, check=True, capture_output=True, text=True, timeout=60).stdout


@pytest.fixture(scope="module")
def go_files(module_members: MemberFactory, reference: Binaries) -> GoFiles:
    """The files of a real server with enough keys for branch pages and one for overflow."""
    flags = [*QUICK, "--snapshot-count=300", "--unsafe-no-fsync"]
    member = module_members(reference.etcd, flags=flags).start()
    backup = member.folder / "backup"
    with Client(member.endpoint).wait_connected() as client:
        wait_for(
            lambda: b"not_decided" not in member.http("/version")[1],
            "etcd's version to be in what it saves",
        )
        client.call(LEASE_GRANT, ID=LEASE, TTL=1000)
        for i in range(700):
            lease = LEASE if i % 100 == 0 else 0
            client.call(PUT, key=b"key%d" % (i % 500), value=b"value%d" % i, lease=lease)
        client.call(PUT, key=b"big", value=b"b" * 50_000)
        reply = client.call(DELETE_RANGE, key=b"key1", range_end=b"key2")
        tool(reference.etcdctl, f"--endpoints={member.endpoint}", "snapshot", "save", backup)
    member.stop()
    return GoFiles(member, backup, reply.header.revision)


@pytest.mark.parametrize("which", ["db", "backup"])
def test_a_real_database_is_read_whole(go_files: GoFiles, which: str) -> None:
    path = go_files.member.snap_dir() / "db" if which == "db" else go_files.backup
    expected = read_bolt(path)
    with BoltFile(path) as file:
        assert file.buckets() == BUCKETS
        for bucket in BUCKETS:
            assert list(file.items(bucket)) == sorted(expected[bucket].items())
    got: dict[bytes, dict[bytes, bytes]] = {bucket: {} for bucket in BUCKETS}
    with BoltFile(path) as file:
        for bucket, items in file.batches():
            got[bucket].update(items)
    assert got == expected
    assert len(got[b"key"]) == 700 + 1 + 111
    assert len(got[b"lease"]) == 1
    values = [mvccpb.KeyValue.FromString(value) for value in got[b"key"].values()]
    assert values[-112].value == b"b" * 50_000
    assert max(kv.mod_revision for kv in values) == go_files.revision - 1


def test_a_copy_of_a_real_database_has_the_same_hash(
    go_files: GoFiles, reference: Binaries, tmp_path: Path
) -> None:
    """Read from one file and written to another, key by key; the tool sees the same data."""
    copy = tmp_path / "copy"
    with BoltFile(go_files.backup) as source:
        write_buckets(copy, {bucket: source.leaves(bucket) for bucket in source.buckets()})
    theirs, ours = (
        json.loads(tool(reference.etcdutl, "snapshot", "status", path, "-w", "json"))
        for path in (go_files.backup, copy)
    )
    assert ours.pop("totalSize") == copy.stat().st_size
    theirs.pop("totalSize")
    assert ours == theirs
    assert ours["revision"] == go_files.revision


def test_real_snapshots_are_loaded(go_files: GoFiles) -> None:
    files = SnapshotFiles(go_files.member.snap_dir())
    snapshot = files.load_newest()
    assert SnapshotRecord.of(snapshot.metadata) == latest_snapshot(go_files.member.wal_dir())
    assert len(files.files()) == 2
    membership = read_store(snapshot.data)
    metadata = pb.Metadata.FromString(read_log(go_files.member.wal_dir()).metadata)
    (member,) = membership.members
    assert member.id == metadata.NodeID
    assert member.name == "m"
    assert member.client_urls[0].startswith("http://127.0.0.1:")
    assert member.peer_urls[0].startswith("http://127.0.0.1:")
    assert (membership.removed, membership.version) == ([], "3.5.0")
