"""Test mixed clusters and docs/operations/upgrades.md with each supported etcd release.

The first run builds the releases, which takes minutes. To test another release instead, set
KVORUM_OTHER_ETCD to the path of its server.
"""

from __future__ import annotations

import json
import os
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import pytest

from harness.embedded_member import txn_op
from harness.go_build import build_go_binary
from harness.grpc_client import (
    COMPACT,
    DELETE_RANGE,
    DOWNGRADE,
    LEASE_GRANT,
    LEASE_TTL,
    PUT,
    RANGE,
    TXN,
    GrpcClient,
)
from harness.member_process import MemberFactory, MemberProcess
from harness.polling import wait_for
from harness.process_cluster import (
    assert_same_state,
    call_member,
    call_with_retry,
    join_cluster,
    move_leader,
    promote_learner,
    start_cluster,
    wait_for_leader,
)
from harness.server_binaries import get_etcd_major_minor, is_kvorum_binary
from kvorum import Client
from tests.integration.cli.utl_runners import EtcdutlRunner

pytestmark = [pytest.mark.long, pytest.mark.etcd]

OTHER_ETCD = os.environ.get("KVORUM_OTHER_ETCD", "")
LEASE_TTL_SECONDS = 5000


def build_etcd(module: str) -> Path:
    return build_go_binary(Path(__file__).parent / module, "etcd")


@pytest.fixture(params=["other"] if OTHER_ETCD else ["etcd35", "etcd36", "etcd37"])
def etcd(request: pytest.FixtureRequest) -> Path:
    if request.param == "etcd37":
        return Path(request.getfixturevalue("etcd37_binary"))
    return Path(OTHER_ETCD).absolute() if OTHER_ETCD else build_etcd(request.param)


def run_tool(binary: Path, member: MemberProcess, *arguments: str) -> None:
    result = EtcdutlRunner(binary, member.directory)(*arguments)
    assert result.code == 0, result


def write_history(member: MemberProcess) -> None:
    """Write new keys, with a lease, a transaction, deletions and a compaction."""
    with GrpcClient(member.endpoint).wait_connected() as client:
        lease = client.call(LEASE_GRANT, TTL=LEASE_TTL_SECONDS).ID
        keys = [b"%x/%d" % (lease, number) for number in range(8)]
        for key in keys:
            client.call(PUT, key=key, value=key)
        client.call(DELETE_RANGE, key=keys[0], range_end=keys[2])
        operations = [txn_op("put", key=keys[2], lease=lease), txn_op("delete_range", key=keys[3])]
        revision = client.call(TXN, success=operations).header.revision
        client.call(COMPACT, revision=revision, physical=True)
        client.call(PUT, key=keys[4], value=bytes(20_000))


def read_state(member: MemberProcess) -> tuple[Any, ...]:
    """Return the revision, all keys, and the keys of each lease."""
    response = call_with_retry(member, RANGE, "UNAVAILABLE", key=b"\0", range_end=b"\0")
    leases = {
        kv.lease: list(call_member(member, LEASE_TTL, ID=kv.lease, keys=True).keys)
        for kv in response.kvs
        if kv.lease
    }
    return response.header.revision, list(response.kvs), leases


def wait_for_version(cluster: Sequence[MemberProcess], binary: Path) -> None:
    """Wait until all cluster and storage versions are those of a binary's release."""
    expected = "{}.{}.0".format(*get_etcd_major_minor(binary))

    def has_version(member: MemberProcess) -> bool:
        versions = json.loads(member.http_get("/version")[1])
        return bool(versions["etcdcluster"] == versions.get("storage", expected) == expected)

    wait_for(lambda: all(map(has_version, cluster)), f"version {expected}")


def get_short_log_flags(binary: Path) -> list[str]:
    """Return flags that keep the log so short that new members need a snapshot."""
    prefix = "experimental-" if get_etcd_major_minor(binary) < (3, 6) else ""
    return ["--snapshot-count=5", f"--{prefix}snapshot-catchup-entries=2"]


def join_from_snapshot(member: MemberProcess, cluster: list[MemberProcess]) -> None:
    """Add a learner, promote it, make it the leader, and write through every member."""
    join_cluster(member, cluster, is_learner=True)
    promote_learner(member, cluster[0])
    assert "applied snapshot" in member.log_text()
    cluster.append(member)
    assert_same_state(cluster)
    move_leader(cluster, member)
    for writer in cluster:
        write_history(writer)
    assert_same_state(cluster)
    assert read_state(member) == read_state(cluster[0])


def migrate_members(cluster: Sequence[MemberProcess], binary: Path) -> None:
    """Restart one member after another with this binary, on the same data directory."""
    for member in cluster:
        before = read_state(member)
        member.stop()
        if is_kvorum_binary(member.binary):
            kvorumutl = member.binary.with_name("kvorumutl")
            run_tool(kvorumutl, member, "migrate", f"--data-dir={member.data_dir}", "--to-etcd")
        member.binary = binary
        assert read_state(member.start()) == before
        write_history(member)
        assert_same_state(cluster)
    wait_for_version(cluster, binary)


def downgrade_cluster(cluster: Sequence[MemberProcess], binary: Path) -> None:
    """Prepare the cluster for a binary of the previous minor release."""
    version = "{}.{}".format(*get_etcd_major_minor(binary))
    # The leader takes a few seconds to notice that the previous downgrade is complete.
    call_with_retry(
        wait_for_leader(cluster), DOWNGRADE, "job in progress", action="ENABLE", version=version
    )
    wait_for_version(cluster, binary)


def migrate_cluster(cluster: Sequence[MemberProcess], binary: Path) -> None:
    if get_etcd_major_minor(binary) < get_etcd_major_minor(cluster[0].binary):
        downgrade_cluster(cluster, binary)
    migrate_members(cluster, binary)


def restore_backup(source: MemberProcess, target: MemberProcess, kvorum: Path) -> None:
    """Save a backup of a running member, and create another member's data directory from it."""
    save = (f"--endpoints={source.endpoint}", "snapshot", "save", "backup.db")
    run_tool(kvorum.with_name("kvorumctl"), target, *save)
    restore = (
        *("snapshot", "restore", "backup.db", f"--data-dir={target.data_dir}"),
        *(f"--name={target.name}", f"--initial-cluster={target.name}={target.peer_url}"),
        f"--initial-advertise-peer-urls={target.peer_url}",
        *([] if target.binary == kvorum else ["--to-etcd"]),
    )
    run_tool(kvorum.with_name("kvorumutl"), target, *restore)


def test_kvorum_and_etcd_join_from_each_others_snapshots(
    members: MemberFactory, kvorum: Path, etcd: Path
) -> None:
    initial_member, *others = (
        members(binary, name=name, flags=get_short_log_flags(binary))
        for name, binary in {"a": etcd, "b": kvorum, "c": etcd}.items()
    )
    cluster = [initial_member.start()]
    write_history(initial_member)
    for member in others:
        join_from_snapshot(member, cluster)
    wait_for_version(cluster, etcd)


def test_cluster_migrates_to_kvorum_and_back(
    members: MemberFactory, kvorum: Path, etcd: Path
) -> None:
    # A cluster can only be downgraded by one minor release at a time.
    way_back = [build_etcd("etcd36"), etcd] if get_etcd_major_minor(etcd) < (3, 6) else [etcd]
    cluster = start_cluster([members(etcd, name=name) for name in "abc"])
    wait_for_version(cluster, etcd)
    write_history(cluster[0])
    for binary in (kvorum, *way_back):
        migrate_cluster(cluster, binary)


@pytest.mark.parametrize("direction", ["to_kvorum", "from_kvorum"])
def test_backup_is_restored(
    members: MemberFactory, kvorum: Path, etcd: Path, direction: str
) -> None:
    source, target = map(members, (etcd, kvorum) if direction == "to_kvorum" else (kvorum, etcd))
    write_history(source.start())
    wait_for_version([source], source.binary)
    # Since 3.6, a member rejects the data of a newer release.
    if (3, 6) <= get_etcd_major_minor(target.binary) < get_etcd_major_minor(source.binary):
        downgrade_cluster([source], target.binary)
    restore_backup(source, target, kvorum)
    assert read_state(target.start()) == read_state(source)
    assert_same_state([source, target])
    write_history(target)


def test_client_writes_reads_locks_and_watches(members: MemberFactory, etcd: Path) -> None:
    member = members(etcd).start()
    with Client(member.endpoint) as db, db.lock("lock"), db.watch(prefix="config/") as changes:
        db.put("config/theme", "dark")
        entry = db.get("config/theme")
        assert entry is not None
        assert entry.text == "dark"
        assert next(changes).entry == entry
