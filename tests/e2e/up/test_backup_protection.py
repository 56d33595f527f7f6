"""A restore keeps encryption and retention, and no empty cluster is created beside backups."""

from __future__ import annotations

import shutil
import signal
from pathlib import Path

import pyrage
import pytest

from harness.member_process import KVORUM_BINARY, MemberFactory
from harness.process_cluster import format_initial_cluster, start_members
from harness.simulated_hosts import SimulatedHostFactory
from kvorum import InvalidRequest, embed
from kvorum._hosting.provisioning.backup_setup import (
    BackupSetup,
    load_backup_config,
    stage_backup_config,
)
from kvorum._hosting.provisioning.member_dir import MemberDir
from tests.e2e.up.bad_year import back_up_now
from tests.e2e.up.test_repeated_restores import put, run, wait_for_backup
from tests.e2e.up.writer_processes import CLUSTER_SECRET, allocate_addresses


def create_identity(path: Path) -> str:
    """Add a private key to a file, and return the public key."""
    with path.open("a") as file:
        print(key := pyrage.x25519.Identity.generate(), file=file)
    return str(key.to_public())


def list_plain_backups(archive: Path) -> list[Path]:
    return list(archive.glob("*/*/*/*.zst"))


def test_restored_cluster_of_up_is_protected_like_its_ancestor(
    machines: SimulatedHostFactory, tmp_path: Path
) -> None:
    archive, identity = tmp_path / "archive", tmp_path / "backup.key"
    url, recipient = archive.as_uri(), create_identity(identity)
    (old := machines("old")).up(
        f"--backup-to={url}", f"--backup-recipient={recipient}", "--backup-keep=90d"
    )
    with old.make_client() as db:
        db.put("card", "secret")
    back_up_now(old.member_dir)
    old.stop(signal.SIGKILL)

    first, second = machines("first"), machines("second")
    refusal = first.expect_up_failure(f"--backup-to={url}")
    assert f"{url} has backups" in refusal
    assert f"add --restore-from {url}" in refusal
    flags = f"--restore-from={url}", f"--backup-to={url}", f"--identity={identity}"
    second.up("--join", first.up(*flags))
    # From a file, the recipient would return after another member has replaced it.
    expected = {"backup-to": url, "backup-keep": "90d"}
    for host in (second, first):
        assert load_backup_config(host.member_dir).settings == expected
        host.stop()
    assert len(list(archive.iterdir())) == 2
    assert not list_plain_backups(archive)


@pytest.mark.parametrize("recipient", ["off", "age1replaced"])
def test_machine_that_joins_gets_no_recipient_as_a_flag(tmp_path: Path, recipient: str) -> None:
    member_dir, settings = MemberDir(str(tmp_path)), {"backup-to": "s3://bucket"}
    stage_backup_config(member_dir, BackupSetup(settings | {"backup-recipient": recipient}, {}))
    assert load_backup_config(member_dir).settings == settings


@pytest.mark.slow
def test_restore_stops_unless_it_knows_the_recipient(
    machines: SimulatedHostFactory, tmp_path: Path
) -> None:
    archive, identity = tmp_path / "archive", tmp_path / "backup.key"
    url, recipient, _ = archive.as_uri(), create_identity(identity), create_identity(identity)
    (old := machines("old")).up(f"--backup-to={url}", f"--backup-recipient={recipient}")
    back_up_now(old.member_dir)
    old.stop(signal.SIGKILL)
    shutil.rmtree(next(archive.glob("*/lineage")))  # as in an archive without recorded settings

    new = machines("new")
    flags = f"--restore-from={url}", f"--backup-to={url}", f"--identity={identity}"
    assert "--backup-recipient" in new.expect_up_failure(*flags)
    assert not list_plain_backups(archive)
    new.spawn_kvorum_up(*flags, "--backup-recipient=off")
    new.wait_for_line("is ready")
    assert list_plain_backups(archive)


def test_join_creates_no_cluster_beside_backups(tmp_path: Path) -> None:
    url, directory = (tmp_path / "archive").as_uri(), tmp_path / "node"
    options = {"secret": CLUSTER_SECRET, "members": 1, "data_dir": directory}
    with embed.join(allocate_addresses(1), backup_to=url, **options) as db:
        tokens = [db.put("key", "value")]
    shutil.rmtree(directory)
    with pytest.raises(InvalidRequest, match=r"has backups.*restore_from.*another archive"):
        embed.join(allocate_addresses(1), backup_to=url, **options)
    # Without backup_to, the archive never learns of these clusters.
    for _ in range(2):
        with embed.join(allocate_addresses(1), restore_from=url, **options) as db:
            assert db.get("key").text == "value"
            tokens.append(db.put("key", "lost"))
        shutil.rmtree(directory)
    assert tokens == sorted(set(tokens))


@pytest.mark.slow
def test_late_member_joins_but_lost_cluster_does_not_start_empty(
    members: MemberFactory, tmp_path: Path
) -> None:
    url = (tmp_path / "archive").as_uri()
    *early, late = cluster = [members(KVORUM_BINARY, name=name) for name in ("n1", "n2", "n3")]
    flags = f"--initial-cluster={format_initial_cluster(cluster)}", f"--backup-to={url}"
    for member in cluster:
        member.flags += flags
    start_members(early)
    wait_for_backup(early[0], put(early[0], "key"))
    put(late.start(), "late")
    for member in cluster:
        member.kill()
        shutil.rmtree(member.data_dir)
    urls = f"--listen-peer-urls={late.peer_url}", f"--initial-advertise-peer-urls={late.peer_url}"
    urls += tuple(
        f"--{kind}-client-urls=http://{late.endpoint}" for kind in ("listen", "advertise")
    )
    result = run("kvorum", "--name=n3", f"--data-dir={late.data_dir}", *urls, *flags)
    assert result.returncode
    assert f"kvorumutl restore {url}" in result.stderr
