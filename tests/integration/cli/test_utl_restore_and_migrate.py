"""Tests that both Kvorum and etcd start on data directories that kvorumutl restored or migrated."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from harness.embedded_member import txn_op
from harness.grpc_client import (
    COMPACT,
    DELETE_RANGE,
    HASH_KV,
    LEASE_GRANT,
    PUT,
    RANGE,
    TXN,
    GrpcClient,
)
from harness.member_process import FAST_ELECTION_FLAGS, MemberFactory, MemberProcess
from harness.polling import wait_for
from harness.server_binaries import EtcdBinaries
from tests.integration.cli.utl_runners import KvorumutlRunner

pytestmark = pytest.mark.realtime

ALL_KEYS = {"key": b"\0", "range_end": b"\0"}
MEMBER_FLAGS = [*FAST_ELECTION_FLAGS, "--unsafe-no-fsync", "--snapshot-count=50"]
LEASE_ID = 0x5A4AA206751F080E


def write_sample_data(client: GrpcClient) -> None:
    """Write enough data to trigger a snapshot. The operations include a lease grant, deletions,
    large puts and a compaction."""
    client.call(LEASE_GRANT, ID=LEASE_ID, TTL=5000)
    for number in range(150):
        lease = LEASE_ID * (number % 2)
        client.call(PUT, key=b"k%03d" % (number % 40), value=b"%d" % number * 50, lease=lease)
    client.call(PUT, key=b"long", value=bytes(20_000))
    client.call(DELETE_RANGE, key=b"k010", range_end=b"k020")
    client.call(TXN, success=[txn_op("put", key=b"t%d" % i, value=b"txn") for i in range(9)])
    client.call(COMPACT, revision=100, physical=True)
    client.call(DELETE_RANGE, key=b"k021")


def read_store_state(member: MemberProcess) -> tuple[Any, ...]:
    with GrpcClient(member.endpoint).wait_connected() as client:
        response = client.call(RANGE, **ALL_KEYS)
        return response.header.revision, list(response.kvs), client.call(HASH_KV).hash


def assert_state_preserved(member: MemberProcess, before: tuple[Any, ...]) -> None:
    """Assert that the member's state equals `before`, and that a new write gets the next
    revision."""
    assert read_store_state(member) == before
    with GrpcClient(member.endpoint) as client:
        assert client.call(PUT, key=b"new").header.revision == before[0] + 1


@pytest.fixture
def kvorumutl(tmp_path: Path, capfd: pytest.CaptureFixture[str]) -> KvorumutlRunner:
    return KvorumutlRunner(tmp_path, capfd)


@pytest.mark.parametrize("kind", ["to Kvorum", "to etcd"])
def test_backup_restores_into_kvorum_or_etcd(
    members: MemberFactory,
    kvorum: Path,
    etcd35: EtcdBinaries,
    kvorumutl: KvorumutlRunner,
    kind: str,
) -> None:
    """A stopped member's database file can be restored like a backup. The restored directory is
    checked by starting Kvorum on it, or etcd 3.5 if ``--to-etcd`` was used."""
    source = members(kvorum, flags=MEMBER_FLAGS).start()
    with GrpcClient(source.endpoint).wait_connected() as client:
        write_sample_data(client)
    before = read_store_state(source)
    source.stop()
    target = members(kvorum if kind == "to Kvorum" else etcd35.etcd, flags=FAST_ELECTION_FLAGS)
    url = f"http://127.0.0.1:{target.peer_port}"
    result = kvorumutl(
        *("snapshot", "restore", str(source.database_path()), "--skip-hash-check"),
        *("--data-dir", str(target.data_dir), "--name", target.name),
        *("--initial-cluster", f"{target.name}={url}", "--initial-advertise-peer-urls", url),
        *(["--to-etcd"] if kind == "to etcd" else []),
    )
    assert (result.code, result.error) == (0, "")
    assert_state_preserved(target.start(), before)


def test_data_dir_migrates_to_etcd_and_back(
    members: MemberFactory, kvorum: Path, etcd37_binary: Path, kvorumutl: KvorumutlRunner
) -> None:
    """Run Kvorum, then etcd, and then Kvorum again on the same data directory."""
    member = members(kvorum, flags=MEMBER_FLAGS)
    before = populate_and_migrate_to_etcd(member, kvorumutl)
    member.binary = etcd37_binary
    assert_state_preserved(member.start(), before)
    before = read_store_state(member)
    member.stop()
    member.binary = kvorum
    assert_state_preserved(member.start(), before)


def test_data_dir_migrates_from_etcd35_through_kvorum_to_etcd37(
    members: MemberFactory,
    kvorum: Path,
    etcd35: EtcdBinaries,
    etcd37_binary: Path,
    kvorumutl: KvorumutlRunner,
) -> None:
    """The log of etcd 3.5 has entries that etcd 3.7 skips, or in 3.7.1, cannot read."""
    member = members(etcd35.etcd, flags=FAST_ELECTION_FLAGS).start()
    member.stop()
    member.binary = kvorum
    member.start()
    wait_for(lambda: "saved snapshot" in member.log_text(), "a snapshot")
    member.stop()
    before = populate_and_migrate_to_etcd(member, kvorumutl)
    member.binary = etcd37_binary
    assert_state_preserved(member.start(), before)


def test_kvorum_starts_on_data_dir_migrated_to_etcd(
    members: MemberFactory, kvorum: Path, kvorumutl: KvorumutlRunner
) -> None:
    member = members(kvorum, flags=MEMBER_FLAGS)
    before = populate_and_migrate_to_etcd(member, kvorumutl)
    assert member.database_path().name == "db"
    assert_state_preserved(member.start(), before)


def populate_and_migrate_to_etcd(
    member: MemberProcess, kvorumutl: KvorumutlRunner
) -> tuple[Any, ...]:
    """Write sample data, convert the data directory to etcd's format, and return the store's
    state."""
    member.start()
    with GrpcClient(member.endpoint).wait_connected() as client:
        write_sample_data(client)
    before = read_store_state(member)
    member.stop()
    result = kvorumutl("migrate", "--data-dir", str(member.data_dir), "--to-etcd")
    assert (result.code, result.error) == (0, "")
    return before


def test_commands_refuse_data_dir_of_running_member(
    members: MemberFactory, kvorum: Path, kvorumutl: KvorumutlRunner
) -> None:
    member = members(kvorum, flags=MEMBER_FLAGS).start()
    data_dir = str(member.data_dir)
    for command in (
        ["defrag", "--data-dir", data_dir],
        ["migrate", "--data-dir", data_dir, "--to-etcd"],
        ["hashkv", data_dir],
        ["verify", data_dir],
    ):
        result = kvorumutl(*command, "--timeout=10ms")
        assert result.code == 1
        assert "in use by another process" in result.error
    assert member.running
    assert read_store_state(member)
