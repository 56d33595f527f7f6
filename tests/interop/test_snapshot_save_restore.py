"""Test that Kvorum and etcd can restore each other's snapshots, using the stock etcdctl and etcdutl
3.5."""

from __future__ import annotations

import http.client
import json
import subprocess
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import google_crc32c
import pytest

from harness.embedded_member import txn_op
from harness.grpc_client import (
    COMPACT,
    DELETE_RANGE,
    HASH_KV,
    LEASE_GRANT,
    LEASE_LEASES,
    LEASE_TTL,
    MEMBER_ADD,
    PUT,
    RANGE,
    TXN,
    GrpcClient,
)
from harness.member_process import MemberFactory, MemberProcess
from harness.polling import HANG_SECONDS
from harness.process_cluster import call_with_retry, wait_for_cluster_version, wait_for_leader
from harness.server_binaries import EtcdBinaries
from kvorum._wire.bolt.reader import BoltFile

ALL_KEYS = {"key": b"\0", "range_end": b"\0"}
LEASE_ID = 0x5A4AA206751F080E
FLAGS = ["--heartbeat-interval=10", "--election-timeout=100", "--unsafe-no-fsync"]
COMMAND_TIMEOUT_SECONDS = 60


def write_history(client: GrpcClient) -> None:
    """Write a fixed history with a lease, deletes, a transaction, large values and a compaction."""
    client.call(LEASE_GRANT, ID=LEASE_ID, TTL=5000)
    for number in range(400):
        lease = LEASE_ID * (number % 2)
        client.call(PUT, key=b"k%03d" % (number % 90), value=b"%d" % number * 50, lease=lease)
    for number in range(20):
        client.call(PUT, key=b"long%d" % number, value=b"%d" % number * 20_000)
    client.call(DELETE_RANGE, key=b"k010", range_end=b"k020")
    client.call(TXN, success=[txn_op("put", key=b"t%d" % i, value=b"txn") for i in range(9)])
    client.call(COMPACT, revision=300, physical=True)
    client.call(DELETE_RANGE, key=b"k021")
    client.call(PUT, key=b"k011", value=b"again")


@dataclass
class SavedSnapshot:
    """A snapshot file, and the state that the member was in when the snapshot was saved."""

    path: Path
    revision: int
    hash: int
    kvs: list[Any]


@pytest.fixture(scope="module")
def tool_runner(etcd35: EtcdBinaries) -> Callable[..., Any]:
    def run(*args: object) -> Any:
        argv = [str(arg) for arg in args]
        name, *rest = argv
        command = [str(getattr(etcd35, name)), *rest]
        result = subprocess.run(
            command, capture_output=True, timeout=COMMAND_TIMEOUT_SECONDS, check=False
        )
        assert result.returncode == 0, f"{argv}: {result.stderr.decode()}"
        return result.stdout

    return run


ToolRunner = Callable[..., Any]


def save_snapshot(tool_runner: ToolRunner, member: MemberProcess, path: Path) -> SavedSnapshot:
    with GrpcClient(member.endpoint).wait_connected() as client:
        tool_runner("etcdctl", f"--endpoints={member.endpoint}", "snapshot", "save", path)
        current = call_with_retry(member, RANGE, "UNAVAILABLE", **ALL_KEYS)
        response = client.call(HASH_KV)
        return SavedSnapshot(path, current.header.revision, response.hash, list(current.kvs))


def assert_restored(client: GrpcClient, saved: SavedSnapshot) -> None:
    """Assert that the member has the snapshot's state and accepts new writes."""
    current = client.call(RANGE, **ALL_KEYS)
    assert (current.header.revision, list(current.kvs)) == (saved.revision, saved.kvs)
    assert client.call(HASH_KV).hash == saved.hash
    assert [lease.ID for lease in client.call(LEASE_LEASES).leases] == [LEASE_ID]
    keys = client.call(LEASE_TTL, ID=LEASE_ID, keys=True).keys
    assert sorted(keys) == [kv.key for kv in saved.kvs if kv.lease == LEASE_ID]
    assert client.call(PUT, key=b"new").header.revision == saved.revision + 1
    client.call(COMPACT, revision=saved.revision, physical=True)


def restore_snapshot(tool_runner: ToolRunner, saved: SavedSnapshot, member: MemberProcess) -> None:
    url = f"http://127.0.0.1:{member.peer_port}"
    tool_runner(
        *("etcdutl", "snapshot", "restore", saved.path, "--data-dir", member.data_dir),
        *("--name", member.name, "--initial-cluster", f"{member.name}={url}"),
        *("--initial-advertise-peer-urls", url),
    )


@pytest.fixture(scope="module")
def snapshot_pair(
    module_members: MemberFactory,
    etcd35: EtcdBinaries,
    kvorum: Path,
    tool_runner: ToolRunner,
    tmp_path_factory: pytest.TempPathFactory,
) -> tuple[SavedSnapshot, SavedSnapshot]:
    """One snapshot from etcd and one from the server under test, taken after the same writes."""
    directory = tmp_path_factory.mktemp("backups")
    snapshots = []
    for binary in (etcd35.etcd, kvorum):
        member = module_members(binary, flags=FLAGS).start()
        with GrpcClient(member.endpoint).wait_connected() as client:
            write_history(client)
        wait_for_cluster_version(member)
        snapshots.append(save_snapshot(tool_runner, member, directory / f"{len(snapshots)}.snap"))
        member.stop()
    return snapshots[0], snapshots[1]


def compute_snapshot_hash(file: BoltFile) -> int:
    """Compute the hash that etcdutl reports, which covers every bucket and key."""
    crc = 0
    for bucket in file.buckets():
        crc = google_crc32c.extend(crc, bucket)
        for key, value in file.items(bucket):
            crc = google_crc32c.extend(crc, key + value)
    return int(crc)


def test_etcdutl_reports_correct_snapshot_status(
    snapshot_pair: tuple[SavedSnapshot, SavedSnapshot], tool_runner: ToolRunner
) -> None:
    for saved in snapshot_pair:
        status = json.loads(tool_runner("etcdutl", "snapshot", "status", saved.path, "-w", "json"))
        with BoltFile(saved.path) as file:
            assert status == {
                "hash": compute_snapshot_hash(file),
                "revision": saved.revision,
                "totalKey": sum(len(items) for _, items in file.iter_leaf_batches()),
                "totalSize": saved.path.stat().st_size - 32,
            }


def test_snapshot_contents_match_etcd(snapshot_pair: tuple[SavedSnapshot, SavedSnapshot]) -> None:
    """Revisions, records and leases are identical. Members, versions and log positions differ, as
    they would between any two clusters."""
    from_etcd, from_kvorum = snapshot_pair
    assert (from_kvorum.revision, from_kvorum.hash) == (from_etcd.revision, from_etcd.hash)
    with BoltFile(from_etcd.path) as etcd_db, BoltFile(from_kvorum.path) as kvorum_db:
        assert kvorum_db.buckets() == etcd_db.buckets()
        for bucket in (b"key", b"lease", b"alarm", b"authUsers", b"authRoles", b"members_removed"):
            assert list(kvorum_db.items(bucket)) == list(etcd_db.items(bucket)), bucket
        for bucket in (b"members", b"cluster"):
            assert len(list(kvorum_db.items(bucket))) == len(list(etcd_db.items(bucket))), bucket
        assert set(dict(kvorum_db.items(b"meta"))) - set(dict(etcd_db.items(b"meta"))) == {
            b"storageVersion"
        }
        compaction_keys = (b"scheduledCompactRev", b"finishedCompactRev")
        for key in compaction_keys:
            assert dict(kvorum_db.items(b"meta"))[key] == dict(etcd_db.items(b"meta"))[key]


def test_kvorum_starts_from_etcd_snapshot(
    snapshot_pair: tuple[SavedSnapshot, SavedSnapshot],
    tool_runner: ToolRunner,
    members: MemberFactory,
    kvorum: Path,
) -> None:
    """The member logs the conversion and keeps etcdutl's database under another name."""
    member = members(kvorum, flags=FLAGS)
    restore_snapshot(tool_runner, snapshot_pair[0], member)
    database = member.snap_dir() / "db"
    before = database.read_bytes()
    member.start()
    with GrpcClient(member.endpoint).wait_connected() as client:
        assert_restored(client, snapshot_pair[0])
    member.stop()
    assert database.with_name("db.old").read_bytes() == before
    assert not database.exists()
    messages = [entry["msg"] for entry in member.log_entries()]
    assert "converted etcd's database; the original was kept" in messages
    member.start()
    with GrpcClient(member.endpoint).wait_connected() as client:
        assert client.call(RANGE, **ALL_KEYS).header.revision == snapshot_pair[0].revision + 1


def test_kvorum_starts_from_kvorum_snapshot(
    snapshot_pair: tuple[SavedSnapshot, SavedSnapshot],
    tool_runner: ToolRunner,
    members: MemberFactory,
    kvorum: Path,
) -> None:
    member = members(kvorum, flags=FLAGS)
    restore_snapshot(tool_runner, snapshot_pair[1], member)
    member.start()
    with GrpcClient(member.endpoint).wait_connected() as client:
        assert_restored(client, snapshot_pair[1])


def test_etcd_starts_from_kvorum_snapshot_of_mixed_cluster(
    members: MemberFactory,
    etcd35: EtcdBinaries,
    kvorum: Path,
    tool_runner: ToolRunner,
    tmp_path: Path,
) -> None:
    """The snapshot is taken in a mixed cluster, where the cluster version stays at 3.5. A snapshot
    of a Kvorum-only cluster would have a newer version, and etcd 3.5 would refuse to start from it.
    """
    etcd = members(etcd35.etcd, flags=FLAGS, name="etcd").start()
    with GrpcClient(etcd.endpoint).wait_connected() as client:
        write_history(client)
        second = members(kvorum, flags=FLAGS, name="second")
        join_cluster(client, etcd, second)
        saved = save_snapshot(tool_runner, second, tmp_path / "backup")
        assert client.call(HASH_KV).hash == saved.hash
        assert fetch_peer_hash(second, 310) == fetch_peer_hash(etcd, 310)
    restored = members(etcd35.etcd, flags=FLAGS, name="restored")
    restore_snapshot(tool_runner, saved, restored)
    restored.start()
    with GrpcClient(restored.endpoint).wait_connected() as client:
        assert_restored(client, saved)


def fetch_peer_hash(member: MemberProcess, revision: int) -> dict[str, Any]:
    """Return the response of the peer HashKV endpoint, without the fields that etcd 3.5 lacks."""
    connection = http.client.HTTPConnection("127.0.0.1", member.peer_port, timeout=HANG_SECONDS)
    try:
        body = json.dumps({"revision": revision})
        connection.request("GET", "/members/hashkv", body)
        reply = connection.getresponse()
        result: dict[str, Any] = json.loads(reply.read())
    finally:
        connection.close()
    assert result.pop("hash_revision", revision) == revision
    assert (reply.status, result["compact_revision"]) == (200, 300)
    return result


def join_cluster(client: GrpcClient, first: MemberProcess, second: MemberProcess) -> None:
    url = f"http://127.0.0.1:{second.peer_port}"
    wait_for_cluster_version(first)
    client.call(MEMBER_ADD, peerURLs=[url])
    urls = [f"{m.name}=http://127.0.0.1:{m.peer_port}" for m in (first, second)]
    second.flags += [f"--initial-cluster={','.join(urls)}", "--initial-cluster-state=existing"]
    second.start()
    wait_for_leader([first, second])
