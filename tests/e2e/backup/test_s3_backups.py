"""Tests backups to a real S3 server while injecting member crashes and S3 connection failures."""

from __future__ import annotations

import asyncio
import json
import random
import subprocess
import sys
import threading
import time
from pathlib import Path
from typing import Final

import grpc
import pytest

from harness.member_process import FAST_ELECTION_FLAGS, MemberFactory
from harness.member_process import MemberProcess as Server
from harness.polling import HANG_SECONDS, wait_for
from harness.s3_server import (
    ProxiedS3Bucket,
    run_in_background,
)
from harness.server_binaries import EtcdBinaries
from kvorum._operations.backup.object_names import BackupObject, BackupObjectKind, format_time
from kvorum._wire.pb import insightpb, mvccpb
from kvorum.client import Client
from kvorum.testing import Cluster, Factory, Member
from tests.e2e.backup.history_oracle import (
    KeyspaceState,
    StateRecordingWorkload,
    find_certainly_existing,
    find_possibly_existing,
)
from tests.integration.operations.backup.archive_fixture import ArchiveFixture

SAMPLED_REVISION_COUNT: Final = 20
KVORUMCTL, KVORUMUTL = (Path(sys.executable).parent / name for name in ("kvorumctl", "kvorumutl"))


def fetch_backup_reports(cluster: Cluster) -> list[insightpb.BackupReport]:
    """Return the backup reports from the first member that responds."""
    for member in cluster.members:
        with grpc.insecure_channel(member.endpoint) as channel:
            call = channel.unary_unary("/insightpb.Insight/Backups")
            try:
                response = call(
                    insightpb.BackupsRequest().SerializeToString(), timeout=HANG_SECONDS
                )
            except grpc.RpcError:
                continue
            return list(insightpb.BackupsResponse.FromString(response).reports)
    return []


def find_member_taking_backups(cluster: Cluster) -> Member:
    """Return the member that is currently taking backups. If there is none, return the first
    member."""
    names = [report.name for report in fetch_backup_reports(cluster) if report.taking]
    return next((member for member in cluster.members if member.name in names), cluster.members[0])


def wait_until_backed_up(cluster: Cluster) -> None:
    """Wait until the archive contains a full backup and all writes so far."""
    now_ms = time.time() * 1000
    wait_for(
        lambda: any(
            report.newest > now_ms and report.HasField("full")
            for report in fetch_backup_reports(cluster)
        ),
        "a backup of the latest write",
        timeout=180,
    )


@pytest.mark.timeout(100_000)
def test_point_in_time_restore_after_member_and_s3_faults(
    s3_bucket: ProxiedS3Bucket,
    tmp_path: Path,
    pytestconfig: pytest.Config,
    etcd37: EtcdBinaries,
    members: MemberFactory,
) -> None:
    seconds = (pytestconfig.getoption("chaos_seconds") or 48) / 8
    sleep = threading.Event().wait
    proxy, archive = s3_bucket.proxy, ArchiveFixture(tmp_path, s3_bucket.url)
    with (
        Factory() as factory,
        factory.cluster(3, backup_to=s3_bucket.url, backup_full=15.0) as cluster,
    ):
        wait_until_backed_up(cluster)
        oracle = StateRecordingWorkload(cluster.endpoints, seconds / 4)
        sleep(seconds)
        proxy.delay = 0.5
        sleep(seconds)
        victim = find_member_taking_backups(cluster)
        victim.kill()
        sleep(seconds)
        proxy.is_down = True
        victim.restart()
        sleep(seconds)
        proxy.clear_faults()
        proxy.disconnect_rate = 0.2
        sleep(seconds)
        cluster.leader().kill()
        sleep(seconds)
        proxy.clear_faults()
        for member in cluster.members:
            member.restart()
        sleep(2 * seconds)
        saved_revision = max(backup.last for backup in asyncio.run(archive.list_backups()))
        lag = oracle.get_lag_seconds(saved_revision)
        print(f"revision {oracle.last_revision}; the oldest unsaved write is {lag:.1f} s old")
        oracle.stop()
        wait_until_backed_up(cluster)
    asyncio.run(assert_archive_matches_oracle(archive, oracle))
    # Also restore the archive into a real etcd, using kvorumutl.
    etcd = members(etcd37.etcd, directory=tmp_path / "again")
    restore_and_start_etcd(etcd, s3_bucket.url, f"--at={format_time(time.time())}")
    with Client(etcd.endpoint) as client:
        assert (
            read_all_key_values(client)
            == oracle.get_states_at({oracle.last_revision})[oracle.last_revision]
        )
        span, roles = (oracle.last_revision, oracle.last_revision), set(client.auth.roles())
        assert (
            find_certainly_existing(oracle.roles, *span)
            <= roles
            <= find_possibly_existing(oracle.roles, *span)
        )


async def assert_archive_matches_oracle(
    archive: ArchiveFixture, oracle: StateRecordingWorkload
) -> None:
    """Restore the archive at randomly chosen revisions, and assert that each result matches the
    state that the oracle recorded."""
    backups = await archive.list_backups()
    first = min(backup.last for backup in backups if backup.kind is BackupObjectKind.FULL)
    revisions = sorted({revision for revision, *_ in oracle.changes if revision >= first})
    assert len({backup.timeline for backup in backups}) == 1, "the archive has a gap"
    chosen = random.sample(revisions, min(SAMPLED_REVISION_COUNT, len(revisions)))
    for revision, state in oracle.get_states_at(set(chosen)).items():
        restored_revision, records, leases, roles = await archive.restore(str(revision))
        pairs = {key: mvccpb.KeyValue.FromString(record) for key, record in records.items()}
        assert restored_revision == revision
        assert {key: (kv.value, kv.lease) for key, kv in pairs.items()} == state
        span = oracle.get_revision_window(revision)
        ids, names = {int.from_bytes(id, "big") for id in leases}, {role.decode() for role in roles}
        assert (
            find_certainly_existing(oracle.leases, revision, revision)
            <= ids
            <= find_possibly_existing(oracle.leases, *span)
        )
        assert (
            find_certainly_existing(oracle.roles, *span)
            <= names
            <= find_possibly_existing(oracle.roles, *span)
        )


def read_all_key_values(client: Client) -> KeyspaceState:
    return {
        entry.key.encode(): (bytes(entry.value), entry.lease) for entry in client.range(prefix="")
    }


def restore_and_start_etcd(etcd: Server, url: str, *flags: str) -> None:
    """Restore an archive into the data directory of a real etcd server, and then start the
    server."""
    peer = f"http://127.0.0.1:{etcd.peer_port}"
    cluster_flags = (f"--name={etcd.name}", f"--initial-cluster={etcd.name}={peer}")
    member_flags = (f"--initial-advertise-peer-urls={peer}", f"--data-dir={etcd.data_dir}")
    command = (
        KVORUMUTL,
        "restore",
        url,
        "--yes",
        "--to-etcd",
        *cluster_flags,
        *member_flags,
        *flags,
    )
    subprocess.run(command, check=True)
    etcd.start()


def test_etcd_is_backed_up_and_restored(
    s3_bucket: ProxiedS3Bucket, tmp_path: Path, etcd37: EtcdBinaries, members: MemberFactory
) -> None:
    """`kvorumctl backup run` can back up a real etcd server, and the backup can be restored to a
    second etcd server."""
    etcd = members(etcd37.etcd, flags=FAST_ELECTION_FLAGS).start()
    with Client(etcd.endpoint) as client:
        client.auth.add_role("reader")
    command = (KVORUMCTL, "--endpoints", etcd.endpoint, "backup", "run", f"--to={s3_bucket.url}")
    archive = ArchiveFixture(tmp_path, s3_bucket.url)

    def list_backups() -> list[BackupObject]:
        return asyncio.run(archive.list_backups())

    with run_in_background((*command, f"--work-dir={tmp_path / 'waiting'}")):
        wait_for(
            lambda: any(backup.kind is BackupObjectKind.FULL for backup in list_backups()),
            "a full backup",
        )
        oracle = StateRecordingWorkload([etcd.endpoint], 1.0)
        threading.Event().wait(10)
        s3_bucket.proxy.is_down = True
        threading.Event().wait(5)
        s3_bucket.proxy.clear_faults()
        oracle.stop()
        wait_for(
            lambda: max(backup.last for backup in list_backups()) >= oracle.last_revision,
            "the last backup",
            timeout=120,
        )
    restored = members(etcd37.etcd, flags=FAST_ELECTION_FLAGS)
    restore_and_start_etcd(restored, s3_bucket.url)
    with Client(restored.endpoint) as client:
        assert (
            read_all_key_values(client)
            == oracle.get_states_at({oracle.last_revision})[oracle.last_revision]
        )
        assert "reader" in client.auth.roles()


def test_encrypted_backups_require_private_key(s3_bucket: ProxiedS3Bucket, tmp_path: Path) -> None:
    """Backups encrypted with a public key can only be read with the private key."""
    import pyrage

    key = pyrage.x25519.Identity.generate()
    (tmp_path / "key").write_text(f"{key}\n")
    identity = f"--identity={tmp_path / 'key'}"
    values = {f"k{number}": random.randbytes(99).hex() for number in range(3000)}
    with (
        Factory() as factory,
        factory.cluster(
            3, backup_to=s3_bucket.url, backup_recipient=str(key.to_public())
        ) as cluster,
        Client(cluster.endpoints) as client,
    ):
        wait_until_backed_up(cluster)
        client.put_many(values.items())
        wait_until_backed_up(cluster)
        test_command = (
            KVORUMCTL,
            "--endpoints",
            ",".join(cluster.endpoints),
            "backup",
            "test",
            s3_bucket.url,
        )
        subprocess.run((*test_command, identity), check=True)
        assert subprocess.run(test_command, capture_output=True, check=False).returncode
    objects = [path for path in (tmp_path / "store").rglob("*") if path.name.endswith(".zst.age")]
    assert len(objects) >= 2
    export = subprocess.run(
        (KVORUMUTL, "export", s3_bucket.url, identity), check=True, capture_output=True
    )
    assert json.loads(export.stdout) == values


def test_backups_run_without_the_dashboard(
    members: MemberFactory, kvorum: Path, tmp_path: Path
) -> None:
    """This test must not query the member, because a query would start its sidecar."""
    archive = tmp_path / "archive"
    archive.mkdir()
    members(kvorum, flags=["--ui=off", f"--backup-to={archive.as_uri()}"]).start()
    wait_for(lambda: any(archive.rglob("*.zst")), "backup", timeout=30)
