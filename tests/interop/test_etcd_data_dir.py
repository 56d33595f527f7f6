"""Start Kvorum on an etcd 3.5 data directory, and switch back to etcd where that is possible.

etcd is killed rather than stopped, so its log is ahead of its database, as after a power failure.
"""

from __future__ import annotations

import asyncio
import shutil
import subprocess
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import pytest

from harness.async_runner import poll_until
from harness.embedded_member import (
    MemberClient,
    async_test,
    make_member_config,
    run_member_with_config,
    to_grpc_status,
    txn_op,
)
from harness.grpc_client import (
    COMPACT,
    DELETE_RANGE,
    HASH_KV,
    LEASE_GRANT,
    LEASE_LEASES,
    LEASE_REVOKE,
    LEASE_TTL,
    MEMBER_LIST,
    PUT,
    RANGE,
    STATUS,
    TXN,
    RpcMethod,
)
from harness.grpc_client import GrpcClient as EtcdClient
from harness.member_process import FAST_ELECTION_FLAGS, MemberFactory
from harness.member_process import MemberProcess as EtcdMember
from harness.process_cluster import start_cluster
from harness.server_binaries import EtcdBinaries
from kvorum._common import errors
from kvorum._member.config import ServerConfig
from kvorum._member.server.errors import UnusableDatabaseError
from kvorum._member.wal.errors import SegmentLockedError
from kvorum._wire.pb import etcdserverpb as pb
from kvorum.embed import Member

ALL_KEYS = {"key": b"\0", "range_end": b"\0"}
LEASE_ID = 0x5A4AA206751F080E


@dataclass
class KilledEtcdState:
    """The data directory of an etcd server that was killed, and the last state that the server
    reported."""

    data_dir: Path
    compact_revision: int = 250
    revision: int = 0
    hash: int = 0
    old_hash: int = 0
    kvs: list[Any] = field(default_factory=list)
    old_kvs: list[Any] = field(default_factory=list)
    member_id: int = 0
    cluster_id: int = 0
    peer_url: str = ""


@pytest.fixture(scope="module")
def etcd_state(etcd35: EtcdBinaries, module_members: MemberFactory) -> KilledEtcdState:
    """A data directory from which etcd itself can recover every write.

    Creating one may take several attempts, because etcd 3.5.0 to 3.5.4 can lose an acknowledged
    write when killed (etcd-io/etcd#13766 and #14370).
    """
    for _ in range(5):
        state = populate_and_kill_etcd(etcd35, module_members)
        restarted = module_members(etcd35.etcd, flags=FAST_ELECTION_FLAGS)
        shutil.copytree(state.data_dir, restarted.data_dir)
        with EtcdClient(restarted.start().endpoint).wait_connected() as client:
            revision = client.call(RANGE, **ALL_KEYS).header.revision
        restarted.kill()
        if revision == state.revision:
            return state
    raise AssertionError("etcd has lost its last write five times")


def populate_and_kill_etcd(reference: EtcdBinaries, members: MemberFactory) -> KilledEtcdState:
    """Write enough to trigger several snapshots, then kill etcd while the last entries are in its
    log but not yet in its database."""
    etcd = members(reference.etcd, flags=[*FAST_ELECTION_FLAGS, "--snapshot-count=100"]).start()
    state = KilledEtcdState(etcd.data_dir)
    with EtcdClient(etcd.endpoint).wait_connected() as client:
        write_history(client)
        client.call(COMPACT, revision=state.compact_revision, physical=True)
        write_transactions(client)
        record_state(client, state)
    etcd.kill()
    assert len(list(etcd.snap_dir().glob("*.snap"))) >= 3
    return state


def write_history(client: EtcdClient) -> None:
    client.call(LEASE_GRANT, ID=LEASE_ID, TTL=5000)
    client.call(LEASE_GRANT, ID=5, TTL=3000)
    for number in range(300):
        lease = (0, LEASE_ID, 5)[number % 3]
        client.call(PUT_LEASED, key=b"k%03d" % (number % 70), value=b"%d" % number, lease=lease)
    client.call(DELETE_RANGE, key=b"k010", range_end=b"k020")
    client.call(TXN, success=[txn_op("put", key=b"t%d" % i, value=b"txn") for i in range(5)])
    client.call(LEASE_GRANT, ID=6, TTL=3000)
    client.call(PUT_LEASED, key=b"gone", lease=6)
    client.call(LEASE_REVOKE, ID=6)


PUT_LEASED = RpcMethod("/etcdserverpb.KV/Put", pb.PutRequest, pb.PutResponse)


def write_transactions(client: EtcdClient) -> None:
    compare = pb.Compare(key=b"t1", target=pb.Compare.VALUE, value=b"txn")
    for number in range(60):
        client.call(
            TXN,
            compare=[compare],
            success=[txn_op("put", key=b"m%d" % number, lease=5), txn_op("range", key=b"t1")],
        )


def record_state(client: EtcdClient, state: KilledEtcdState) -> None:
    current = client.call(RANGE, **ALL_KEYS)
    state.revision = current.header.revision
    state.kvs = list(current.kvs)
    state.old_kvs = list(client.call(RANGE, **ALL_KEYS, revision=280).kvs)
    state.hash = client.call(HASH_KV).hash
    state.old_hash = client.call(HASH_KV, revision=300).hash
    state.member_id, state.cluster_id = current.header.member_id, current.header.cluster_id
    (member,) = client.call(MEMBER_LIST).members
    state.peer_url = member.peerURLs[0]


@pytest.fixture
def takeover_config(etcd_state: KilledEtcdState, tmp_path: Path) -> Iterator[ServerConfig]:
    """A configuration that runs Kvorum on a copy of etcd's data directory. The settings do not have
    to match etcd's."""
    shutil.copytree(etcd_state.data_dir, tmp_path / "data")
    yield make_member_config(tmp_path, snapshot_count=1_000_000)
    # Free the disk space, because each WAL segment takes up 64 MB.
    shutil.rmtree(tmp_path / "data", ignore_errors=True)


async def assert_state_matches(client: MemberClient, etcd_state: KilledEtcdState) -> None:
    """Assert that the member reports the same state as etcd did."""
    current = await client.call(RANGE, **ALL_KEYS)
    assert (current.header.revision, list(current.kvs)) == (etcd_state.revision, etcd_state.kvs)
    assert (current.header.member_id, current.header.cluster_id) == (
        etcd_state.member_id,
        etcd_state.cluster_id,
    )
    assert list((await client.call(RANGE, **ALL_KEYS, revision=280)).kvs) == etcd_state.old_kvs
    assert await client.expect_error(
        RANGE, **ALL_KEYS, revision=etcd_state.compact_revision - 1
    ) == to_grpc_status(errors.Compacted)
    for revision, expected in ((etcd_state.revision, etcd_state.hash), (300, etcd_state.old_hash)):
        response = await client.call(HASH_KV, revision=revision)
        assert (response.hash, response.compact_revision) == (expected, etcd_state.compact_revision)
    await assert_leases_match(client, etcd_state)
    (member,) = (await client.call(MEMBER_LIST)).members
    assert (member.ID, list(member.peerURLs)) == (etcd_state.member_id, [etcd_state.peer_url])


async def assert_leases_match(client: MemberClient, etcd_state: KilledEtcdState) -> None:
    assert {lease_status.ID for lease_status in (await client.call(LEASE_LEASES)).leases} == {
        LEASE_ID,
        5,
    }
    for lease, granted in ((LEASE_ID, 5000), (5, 3000)):
        response = await client.call(LEASE_TTL, ID=lease, keys=True)
        assert response.grantedTTL == granted
        assert list(response.keys) == [kv.key for kv in etcd_state.kvs if kv.lease == lease]
        assert granted - 5 <= response.TTL <= granted + 5


@async_test
async def test_kvorum_starts_on_unmodified_etcd_data_dir(
    takeover_config: ServerConfig, etcd_state: KilledEtcdState
) -> None:
    database = get_snap_dir(takeover_config) / "db"
    before = read_file(database)
    async with run_member_with_config(takeover_config) as (member, client):
        await assert_state_matches(client, etcd_state)
        assert member.server.versions.storage_version() == "3.7.0"
        assert (await client.call(STATUS)).raftTerm == 3
        assert await client.put(b"new", lease=LEASE_ID) == etcd_state.revision + 1
        await client.call(LEASE_REVOKE, ID=5)
    assert read_file(database.with_name("db.old")) == before
    async with run_member_with_config(takeover_config) as (_, client):
        response = await client.call(RANGE, **ALL_KEYS)
        assert response.header.revision == etcd_state.revision + 2
        assert [kv.key for kv in response.kvs if kv.lease == 5] == []
        assert (await client.call(LEASE_TTL, ID=5)).TTL == -1


def get_snap_dir(config: ServerConfig) -> Path:
    return Path(config.snap_dir)


def restore_etcd_database_name(config: ServerConfig) -> None:
    (get_snap_dir(config) / "db.old").rename(get_snap_dir(config) / "db")


def read_file(path: Path) -> bytes:
    return path.read_bytes()


def remove_files(directory: Path, pattern: str) -> int:
    """Delete the matching files and return how many there were."""
    paths = list(directory.glob(pattern))
    for path in paths:
        path.unlink()
    return len(paths)


@async_test
async def test_start_fails_without_etcd_database(takeover_config: ServerConfig) -> None:
    """The database cannot safely be rebuilt from the log, even if the log starts at entry 1. The
    log also starts there after a restore from a backup, and in that case the restored data exists
    only in the database."""
    assert remove_files(get_snap_dir(takeover_config), "db") == 1
    with pytest.raises(UnusableDatabaseError, match=r"is missing.*restore a backup"):
        await Member(takeover_config).start()


@async_test
async def test_etcd_database_is_not_needed_after_conversion(
    takeover_config: ServerConfig, etcd_state: KilledEtcdState
) -> None:
    async with run_member_with_config(takeover_config) as (_, client):
        await client.put(b"ours")
    assert remove_files(get_snap_dir(takeover_config), "db.old") == 1
    async with run_member_with_config(takeover_config) as (_, client):
        assert (await client.call(RANGE, key=b"ours")).count == 1
        assert (await client.call(RANGE, **ALL_KEYS)).header.revision == etcd_state.revision + 1


# Special cases


@async_test
async def test_data_dir_in_use_by_etcd_is_rejected(
    etcd35: EtcdBinaries, members: MemberFactory, tmp_path: Path
) -> None:
    etcd = members(etcd35.etcd, flags=FAST_ELECTION_FLAGS, directory=tmp_path).start()
    config = make_member_config(tmp_path)
    with pytest.raises(SegmentLockedError, match="locked by another process"):
        await Member(config).start()
    assert remove_files(get_snap_dir(config), "kvorum*") == 0
    with EtcdClient(etcd.endpoint).wait_connected() as client:
        client.call(PUT_LEASED, key=b"k")  # etcd is unaffected
    etcd.kill()


@async_test
async def test_takeover_preserves_auth(
    etcd35: EtcdBinaries, members: MemberFactory, tmp_path: Path
) -> None:
    etcd = members(
        etcd35.etcd, flags=[*FAST_ELECTION_FLAGS, "--snapshot-count=5"], directory=tmp_path
    ).start()
    enable_auth(etcd35, etcd)
    etcd.stop()
    async with run_member_with_config(make_member_config(tmp_path)) as (member, client):
        assert await client.expect_error(PUT, key=b"k") == to_grpc_status(errors.UserEmpty)
        await member.server.authn.logins.log_in("root", "secret", member)


def enable_auth(reference: EtcdBinaries, etcd: EtcdMember) -> None:
    for args in ("user add root:secret", "user grant-role root root", "auth enable"):
        command = [reference.etcdctl, f"--endpoints={etcd.endpoint}", *args.split()]
        subprocess.run(command, check=True, capture_output=True, timeout=30)


@async_test
async def test_member_of_larger_cluster_waits_for_quorum(
    etcd35: EtcdBinaries, members: MemberFactory, tmp_path: Path
) -> None:
    pair = [members(etcd35.etcd, name=name, directory=tmp_path / name) for name in ("a", "b")]
    start_cluster(pair, *FAST_ELECTION_FLAGS)
    with EtcdClient(pair[0].endpoint).wait_connected() as client:
        client.call(PUT_LEASED, key=b"k")
    for member in pair:
        member.kill()
    member = Member(make_member_config(tmp_path / "a"))
    start_task = asyncio.create_task(member.start())
    await poll_until(
        lambda: member._server and len(member.server.consensus.applier.conf_state.voters) == 2
    )
    assert not start_task.done()  # there is no leader without the other member
    assert member.server.consensus.raft.leader == 0
    start_task.cancel()
    await asyncio.gather(start_task, return_exceptions=True)


# Switching back to etcd


@async_test
async def test_etcd_replays_entries_appended_by_kvorum(
    takeover_config: ServerConfig,
    etcd_state: KilledEtcdState,
    etcd35: EtcdBinaries,
    members: MemberFactory,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """etcd can read every type of entry that Kvorum writes.

    Switching back has two requirements: etcd's version must be at least the cluster version, and
    etcd's database must be at least as recent as the latest snapshot.
    """
    monkeypatch.setattr("kvorum._member.server.versions.cluster_version.ETCD_VERSION", "3.5.1")
    async with run_member_with_config(takeover_config) as (_, client):
        for number in range(50):
            await client.put(
                b"ours%d" % (number % 9), b"%d" % number, lease=LEASE_ID * (number % 2)
            )
        await client.call(
            TXN, success=[txn_op("delete_range", key=b"k"), txn_op("put", key=b"txn")]
        )
        await client.call(DELETE_RANGE, key=b"ours1", range_end=b"ours4")
        await client.call(LEASE_GRANT, ID=77, TTL=900)
        await client.put(b"leased", lease=77)
        await client.call(LEASE_REVOKE, ID=5)
        await client.call(COMPACT, revision=etcd_state.revision + 10, physical=True)
        hash_kv = await client.call(HASH_KV)
        expected = list((await client.call(RANGE, **ALL_KEYS)).kvs)
    restore_etcd_database_name(takeover_config)
    etcd = make_etcd_member(etcd35, members, tmp_path).start()
    with EtcdClient(etcd.endpoint).wait_connected() as etcd_client:
        assert list(etcd_client.call(RANGE, **ALL_KEYS).kvs) == expected
        assert {lease_status.ID for lease_status in etcd_client.call(LEASE_LEASES).leases} == {
            LEASE_ID,
            77,
        }
        assert list(etcd_client.call(LEASE_TTL, ID=77, keys=True).keys) == [b"leased"]
        etcd_client.call(COMPACT, revision=etcd_state.revision + 11, physical=True)
        etcd_hash = etcd_client.call(HASH_KV, revision=hash_kv.hash_revision)
    etcd.kill()
    remove_files(get_snap_dir(takeover_config), "kvorum.mdb*")
    # Kvorum can also read the log entries that etcd has appended.
    async with run_member_with_config(takeover_config) as (_, client):
        kvorum_hash = await client.call(HASH_KV, revision=hash_kv.hash_revision)
        assert (kvorum_hash.hash, kvorum_hash.compact_revision) == (
            etcd_hash.hash,
            etcd_hash.compact_revision,
        )


def make_etcd_member(
    reference: EtcdBinaries, members: MemberFactory, directory: Path
) -> EtcdMember:
    return members(reference.etcd, flags=FAST_ELECTION_FLAGS, directory=directory)
