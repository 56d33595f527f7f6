"""Tests for the kvorumutl commands that read backup archives."""

from __future__ import annotations

import asyncio
import json
import shlex
import time
from pathlib import Path

import pytest

from kvorum._cli.ctl import main as ctl
from kvorum._member.bootstrap.initial_cluster import build_initial_cluster
from kvorum._operations.backup.archive import Archive
from kvorum._operations.backup.compression_encryption import open_compressed_writer
from kvorum._operations.backup.object_names import (
    BackupObject,
    BackupObjectKind,
    generate_timeline_name,
)
from kvorum._operations.backup.origin import load_origin
from kvorum._wire.bolt.reader import BoltFile
from kvorum._wire.pb import mvccpb
from tests.integration.cli.utl_runners import KvorumutlRunner
from tests.integration.operations.backup.archive_fixture import (
    choose,
    generate_key,
    publish_key,
    store_divergences,
)
from tests.integration.operations.backup.synthetic_history import START_TIME, SyntheticHistory

HISTORY = SyntheticHistory(12)
KEY = generate_key()


def open_signing_archive(directory: Path) -> Archive:
    archive = Archive(f"file://{directory}/archive", create=True)
    archive.signer = KEY
    return archive


@pytest.fixture
def utl(tmp_path: Path, capfd: pytest.CaptureFixture[str]) -> KvorumutlRunner:
    archive = open_signing_archive(tmp_path)
    publish_key(archive, HISTORY.cluster)
    asyncio.run(HISTORY.save_backups(archive, tmp_path, (10, 40), 9))
    return KvorumutlRunner(tmp_path, capfd)


def get_archive_url(utl: KvorumutlRunner) -> str:
    return f"file://{utl.directory}/archive"


def get_unleased_values(revision: int) -> dict[bytes, bytes]:
    """Return the values of the keys that have no lease at `revision`."""
    state = HISTORY.states[revision]
    pairs = ((key, mvccpb.KeyValue.FromString(record)) for key, record in state.items())
    return {key: kv.value for key, kv in pairs if not kv.lease}


def test_restore_creates_etcd_data_dir_at_revision(utl: KvorumutlRunner) -> None:
    result = utl("restore", get_archive_url(utl), "--at", "33", "--data-dir", "new", "--to-etcd")
    assert (result.code, result.out) == (0, "Restored revision 33 to new\n")
    assert not (utl.directory / "new.loaded").exists()
    with BoltFile(utl.directory / "new" / "member" / "snap" / "db") as file:
        # The last record bumps the revision far above any that clients have seen.
        live = [item for item in HISTORY.items if item[1] in HISTORY.states[33].values()]
        assert list(file.items(b"key"))[:-1] == live
        assert int.from_bytes(file.last_key(b"key")[:8], "big") > 1_000_000_060
        assert dict(file.items(b"lease")) == HISTORY.leases[33]
    second_run = utl("restore", get_archive_url(utl), "--data-dir", "new")
    assert "not empty" in second_run.error


def test_restore_without_revision_bump_keeps_history(utl: KvorumutlRunner) -> None:
    utl("restore", get_archive_url(utl), "--bump-revision=0", "--data-dir", "new", "--to-etcd")
    with BoltFile(utl.directory / "new" / "member" / "snap" / "db") as file:
        assert list(file.items(b"key")) == HISTORY.items


def test_restore_of_prefix_creates_kvorum_data_dir(utl: KvorumutlRunner) -> None:
    result = utl(
        "restore", get_archive_url(utl), "--prefix", "a/", "--bump-revision=0", "--data-dir", "new"
    )
    assert result.code == 0
    exported = utl("export", "new", "--leased", "--as=yaml").out
    prefixed_keys = [key for key in HISTORY.states[-1] if key.startswith(b"a/")]
    assert [line[:3] for line in exported.splitlines() if line[:2] in ("a/", "b/")] == [
        key.decode() for key in sorted(prefixed_keys)
    ]


def test_export_returns_keys_at_revision(utl: KvorumutlRunner) -> None:
    result = utl("export", get_archive_url(utl), "b/", "--at=25", "--relative")
    expected = {
        key[2:]: value for key, value in get_unleased_values(25).items() if key[:2] == b"b/"
    }
    exported = json.loads(result.out)
    assert exported.keys() == {key.decode() for key in expected}
    assert {key for key, value in exported.items() if value == ""} == {
        key.decode() for key, value in expected.items() if not value
    }


@pytest.mark.parametrize(
    ("args", "error"),
    [
        (("restore", "backup.db"), "Error: restore requires one archive"),
        (("restore", "s4://x"), "is not a valid archive URL"),
        (("restore", "URL", "--at=noon"), "neither a revision nor a time"),
        (("restore", "URL", "--at=5"), "older than the first full backup, which has revision 10"),
        (("restore", "URL", "--at=999"), "they end at revision 60. Try --at 60"),
        (("restore", "URL", "--prefix=c/"), "no key starts with c/"),
        (("restore", "file:///nowhere"), "the directory does not exist"),
        (("restore", "URL", "--cluster-id=d"), "there are no backups of cluster d"),
        (("restore", "URL", "--cluster-id=n1"), "not a valid cluster ID"),
        (("export", "backup.db", "--at=5"), "--at requires an archive"),
    ],
)
def test_invalid_arguments_fail_without_creating_files(
    utl: KvorumutlRunner, args: tuple[str, ...], error: str
) -> None:
    result = utl(*(get_archive_url(utl) if arg == "URL" else arg for arg in args))
    assert result.code != 0
    assert error in result.error
    assert {path.name for path in utl.directory.iterdir()} == {"archive", "changes", "full"}


def test_full_backup_with_invalid_database_is_rejected(utl: KvorumutlRunner) -> None:
    """The database was already invalid when it was backed up, so the digest in the object's name is
    correct and does not reveal the problem."""
    with open_compressed_writer(utl.directory / "full") as file:
        file.write(b"no database" * 1000)
    backup = BackupObject(
        HISTORY.cluster, HISTORY.timeline, BackupObjectKind.FULL, HISTORY.last_revision, time.time()
    )
    asyncio.run(
        open_signing_archive(utl.directory).upload_and_verify(backup, utl.directory / "full")
    )
    for command in ("export", "restore"):
        result = utl(
            command, get_archive_url(utl), *(("--data-dir", "new") if command == "restore" else ())
        )
        assert result.code == 1
        assert "bolt" in result.error, result.error


def test_synthetic_records_match_protobuf_encoding() -> None:
    for record in HISTORY.states[-1].values():
        kv = mvccpb.KeyValue.FromString(record)
        assert kv.SerializeToString(deterministic=True) == record


def test_later_timeline_with_fewer_revisions_needs_a_recorded_fork(utl: KvorumutlRunner) -> None:
    """Without the record, it is from a member that was behind when it stopped."""
    archive, timeline = open_signing_archive(utl.directory), generate_timeline_name(START_TIME + 62)
    full = asyncio.run(HISTORY.save_full_backup(archive, utl.directory, 58))
    late = full._replace(timeline=timeline, time=START_TIME + 63)
    asyncio.run(archive.upload_and_verify(late, utl.directory / "full"))
    assert "revision 60 " in utl("restore", archive.url, "--data-dir", "first").out
    store_divergences(archive, HISTORY.cluster, timeline, HISTORY.timeline)
    for arguments in ((), ("--at=58",)):
        assert "several lines of history" in utl("export", archive.url, *arguments).error
    choose([archive], HISTORY.cluster, timeline)
    assert "revision 58 " in utl("restore", archive.url, "--data-dir", "second").out


@pytest.mark.parametrize(
    "flags", [(), ("--at=33",), ("--bump-revision=0",), ("--to-etcd",), ("--prefix=a/",)]
)
def test_only_a_complete_restore_records_its_origin(
    utl: KvorumutlRunner, flags: tuple[str, ...]
) -> None:
    assert not utl("restore", get_archive_url(utl), "--data-dir", "new", *flags).code
    origin = load_origin(utl.directory / "new" / "member")
    if flags not in (("--to-etcd",), ("--prefix=a/",)):
        assert origin.restored.ancestors == ((HISTORY.cluster, 60, 1),)
        assert origin.restored.keys == (KEY.public_key,)
    else:
        assert not origin.restored.ancestors


def test_several_members_get_one_command_each(utl: KvorumutlRunner) -> None:
    members = "n1=http://127.0.0.1:1,n2=http://127.0.0.1:2"
    flags = "--name=n1", f"--initial-cluster={members}"
    flags += ("--initial-advertise-peer-urls=http://127.0.0.1:1",)
    result = utl("restore", get_archive_url(utl), *flags)
    assert "nothing was restored yet" in result.error
    assert result.code
    assert not list(utl.directory.glob("n1*"))
    commands = [shlex.split(line)[1:] for line in result.out.splitlines()]
    assert utl(*commands[0]).out == "Restored revision 60 to n1.etcd\n"
    # The old cluster is still running, and the other machine must get the same data.
    later = SyntheticHistory(12, 70)
    later.timeline = HISTORY.timeline
    asyncio.run(
        later.save_incremental_backup(open_signing_archive(utl.directory), utl.directory, 60, 70)
    )
    assert utl(*commands[1]).out == "Restored revision 60 to n2.etcd\n"
    # It does not replace the writes that it lacks.
    assert load_origin(utl.directory / "n2.etcd" / "member").restored.ancestors[0].revision == 60
    [first] = {command[command.index("--first-revision") + 1] for command in commands}
    assert int(first) > 1_000_000_060


def test_token_of_a_cluster_in_the_archive_is_refused(utl: KvorumutlRunner) -> None:
    cluster = build_initial_cluster("default=http://localhost:2380", "default", "old").cluster_id
    archive = open_signing_archive(utl.directory)
    asyncio.run(SyntheticHistory(1, cluster=cluster).save_full_backup(archive, utl.directory, 5))
    result = utl("restore", archive.url, "--cluster-id=c1", "--initial-cluster-token=old")
    assert "Run the command without --initial-cluster-token" in result.error


def test_list_shows_each_line_of_history(
    utl: KvorumutlRunner, capfd: pytest.CaptureFixture[str]
) -> None:
    archive, other = Archive(get_archive_url(utl)), SyntheticHistory(1, cluster=0xC2)
    asyncio.run(other.save_backups(archive, utl.directory, (10,), 30))
    assert ctl.main(["backup", "list", archive.url]) == 0
    lines = capfd.readouterr().out.splitlines()
    for history in (HISTORY, other):
        assert f"{history.cluster:x}/{history.timeline}: one of several lines of history" in lines
    assert lines.count(f"signed with the key {KEY.public_key}") == 1
    assert sum(line.startswith("any moment from 2023-11-14 22:13:30 to") for line in lines) == 2
