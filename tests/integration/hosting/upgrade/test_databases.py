"""Tests data directories and snapshots of earlier and later releases."""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys
import time
from pathlib import Path
from random import Random

import pytest

from harness.free_ports import free_port
from harness.polling import HANG_SECONDS
from harness.stored_samples import unpack_sample
from kvorum._cli.ctl.doctor.local_member_files import add_local_exit_reports
from kvorum._common.stored_formats import DATABASE
from kvorum._common.types import Index
from kvorum._hosting.provisioning.source_database import open_database_readonly
from kvorum._hosting.upgrade import databases
from kvorum._hosting.upgrade.errors import UpgradeError
from kvorum._member.backend import Bucket, CorruptDatabaseError
from kvorum._member.backend.database import Database
from kvorum._member.backend.format_version import has_other_version, read_database_version
from kvorum._member.backend.row_checksums import append_checksums
from kvorum._member.ipc.exit_report import read_exit_report_file
from kvorum._member.mvcc.revision import encode_rev_key
from kvorum._member.server.errors import DataFormatError
from kvorum._member.server.repair.startup.file_checks import lock_database
from kvorum._member.server.snapshots.install import _check_received_database
from kvorum._member.snap.errors import SnapError
from kvorum._operations.backup.lineage import Ancestor
from kvorum._operations.backup.origin import load_origin
from kvorum._wire.pb import insightpb, mvccpb
from tests.integration.hosting.upgrade.disk_samples import (
    DATABASE_PATH,
    assert_member_has,
    edit_database,
    fingerprint,
    run_member,
    upgrade,
)

pytestmark = pytest.mark.realtime

EARLIER = [f"database-{version}" for version in range(1, DATABASE.version)]
NEWEST = f"database-{DATABASE.version}"


def run_program(folder: Path, name: str, *arguments: str) -> subprocess.CompletedProcess[str]:
    command = [Path(sys.executable).with_name(name), *arguments]
    return subprocess.run(command, cwd=folder, capture_output=True, text=True, timeout=HANG_SECONDS)


def unpack_later_database(folder: Path) -> None:
    unpack_sample(NEWEST, folder)
    with edit_database(folder / "data" / DATABASE_PATH) as (env, txn):
        [row] = append_checksums({b"version": (DATABASE.version + 1).to_bytes(4, "big")})
        txn.put(*row, db=env.open_db(b"checksums", txn))
        txn.drop(env.open_db(b"alarm", txn))  # in the current version, this would be damage


@pytest.mark.parametrize("sample", ["log-1", *EARLIER])
def test_earlier_member_opens_after_conversion(sample: str, tmp_path: Path) -> None:
    expected, data = unpack_sample(sample, tmp_path)["expected"], tmp_path / "data"
    before = fingerprint(data)
    with pytest.raises(DataFormatError, match=f"kvorumutl upgrade {data}$"), run_member(tmp_path):
        pass
    assert fingerprint(data) == before
    assert upgrade(data).endswith(f"Converted {data}.")
    assert "already current" in upgrade(data)
    assert_member_has(tmp_path, expected)


def test_newest_member_needs_no_conversion(tmp_path: Path) -> None:
    expected, data = unpack_sample(NEWEST, tmp_path)["expected"], tmp_path / "data"
    before = fingerprint(data)
    assert "already current" in upgrade(data)
    assert fingerprint(data) == before
    assert_member_has(tmp_path, expected)


@pytest.mark.slow
def test_snapshot_needs_no_conversion(tmp_path: Path) -> None:
    expected = unpack_sample("snapshot-1", tmp_path)["expected"]
    assert "already current" in upgrade(tmp_path / "backup.db")
    restore = "snapshot", "restore", "backup.db", "--data-dir=data"
    run_program(tmp_path, "kvorumutl", *restore).check_returncode()
    assert_member_has(tmp_path, expected)


@pytest.mark.slow
@pytest.mark.parametrize("release", ["earlier", "later"])
def test_programs_leave_other_release_untouched(release: str, tmp_path: Path) -> None:
    if release == "later":
        unpack_later_database(tmp_path)
    else:
        unpack_sample("database-1", tmp_path)
    before = fingerprint(tmp_path / "data")
    listen = [f"--listen-{kind}-urls=http://127.0.0.1:{free_port()}" for kind in ("client", "peer")]
    for command in (
        ("kvorum", "--data-dir=data", "--advertise-client-urls=http://127.0.0.1:1", *listen),
        ("kvorumutl", "verify", "data"),
        ("kvorumutl", "defrag", "--data-dir=data"),
        ("kvorumutl", "salvage", "--data-dir=data"),
        ("kvorumutl", "migrate", "--data-dir=data", "--to-etcd"),
        ("kvorumutl", "restore-local", "data", "--skip-hash-check", "--data-dir=store"),
    ):
        result = run_program(tmp_path, *command)
        assert result.returncode == 1, command
        assert f"{release} release of Kvorum" in result.stderr, command
        assert "damaged" not in result.stdout + result.stderr, command
        assert fingerprint(tmp_path / "data") == before, command


def test_later_database_is_not_converted(tmp_path: Path) -> None:
    unpack_later_database(tmp_path)
    before = fingerprint(tmp_path)
    with pytest.raises(UpgradeError, match="later release"):
        upgrade(tmp_path / "data")
    assert fingerprint(tmp_path) == before


def test_later_database_of_a_leader_is_rejected(tmp_path: Path) -> None:
    unpack_later_database(tmp_path)
    with pytest.raises(SnapError, match="from another release"):
        _check_received_database(tmp_path / "data" / DATABASE_PATH, tmp_path / "target", Index(1))


def test_doctor_names_the_conversion(tmp_path: Path) -> None:
    unpack_sample("database-2", tmp_path)
    data = str(tmp_path / "data")
    identity, _ = read_exit_report_file(data)
    assert identity is not None
    diagnosis = insightpb.DiagnoseResponse()
    member = diagnosis.members.add(id=identity.member, name="n1", silence="it does not respond")
    finding = diagnosis.findings.add(rule="silent", member="n1")
    add_local_exit_reports(diagnosis, {"ETCD_DATA_DIR": data, "KVORUM_DIR": str(tmp_path)})
    assert member.last_words.cause == insightpb.LastWords.OTHER
    assert f"kvorumutl upgrade {data}" in str(finding)


@pytest.mark.parametrize("is_deleted", [False, True])
def test_lost_totals_are_damage(is_deleted: bool, tmp_path: Path) -> None:
    unpack_sample(NEWEST, tmp_path)
    database = tmp_path / "data" / DATABASE_PATH
    with edit_database(database) as (env, txn):
        txn.drop(env.open_db(b"checksums", txn), delete=is_deleted)
    assert not has_other_version(database)
    with pytest.raises(UpgradeError, match="is damaged"):
        upgrade(tmp_path / "data")


def test_wrong_version_row_is_damage(tmp_path: Path) -> None:
    Database(path := tmp_path / "kvorum.mdb").close()
    with edit_database(path) as (env, txn):
        table = env.open_db(b"checksums", txn)
        txn.put(b"version", b"\x01" + txn.get(b"version", db=table)[1:], db=table)
    assert not has_other_version(path)
    with pytest.raises(CorruptDatabaseError, match="its version is damaged"):
        Database(path)


@pytest.mark.parametrize(
    ("sample", "table"), [("database-1", b"key"), ("database-2", b"key"), ("database-2", b"auth")]
)
def test_damage_is_not_converted(sample: str, table: bytes, tmp_path: Path) -> None:
    unpack_sample(sample, tmp_path)
    with edit_database(tmp_path / "data" / DATABASE_PATH) as (env, txn):
        key, value = next(iter(txn.cursor(db := env.open_db(table, txn))))
        txn.put(key, b"\xff" + value[1:], db=db)
    before = fingerprint(tmp_path)
    with pytest.raises(UpgradeError, match="is damaged, and was not converted"):
        upgrade(tmp_path / "data")
    assert fingerprint(tmp_path) == before


def test_wrong_copy_does_not_replace_original(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    unpack_sample("database-2", tmp_path)
    before, write = fingerprint(tmp_path), databases.write_database
    monkeypatch.setattr(databases, "write_database", lambda path, rows: write(path, list(rows)[1:]))
    with pytest.raises(UpgradeError, match="differs"):
        upgrade(tmp_path / "data")
    assert fingerprint(tmp_path) == before


def test_unsuitable_paths_are_refused(tmp_path: Path) -> None:
    unpack_sample("database-1", tmp_path)
    for name, text in (
        (".", "not a data dir"),
        ("expected.json", "cannot be read"),
        ("x", "no such"),
    ):
        with pytest.raises(UpgradeError, match=text):
            upgrade(tmp_path / name)
    with (
        lock_database(tmp_path / "data" / DATABASE_PATH),
        pytest.raises(UpgradeError, match="in use"),
    ):
        upgrade(tmp_path / "data")


def test_received_and_single_databases_are_converted(tmp_path: Path) -> None:
    unpack_sample("database-2", tmp_path)
    database = tmp_path / "data" / DATABASE_PATH
    received = shutil.copy(database, database.with_name(f"{99:016x}.snap.db"))
    single = shutil.copy(database, tmp_path / "kvorum.mdb.damaged")
    upgrade(tmp_path / "data")
    upgrade(single)
    assert read_database_version(received) == read_database_version(single) == DATABASE.version


def test_earlier_files_of_backups_are_kept(tmp_path: Path) -> None:
    unpack_sample(NEWEST, tmp_path)
    data = tmp_path / "data"
    time_part = "20270105T213100Z"
    name = f"{1:016x}+{time_part}-0a0b0c0d+changes+{4:020}-{9:020}-{0:08x}-{time_part}-0a0b.pb.zst"
    (data / "backup").mkdir()
    (data / "backup" / name).write_bytes(b"changes")
    with pytest.raises(DataFormatError, match="kvorumutl upgrade"), run_member(tmp_path):
        pass
    assert str(data / "backup" / "not-uploaded") in upgrade(data)
    assert (data / "backup" / "not-uploaded" / name).read_bytes() == b"changes"

    origin = {"ancestors": [[7, 30]], "choices": [], "recoveries": [[[8, 40], 1_800_000_000]]}
    (data / "member" / "origin.json").write_text(json.dumps(origin))
    with pytest.raises(DataFormatError, match="kvorumutl upgrade"), run_member(tmp_path):
        pass
    upgrade(data)
    restored, _, recoveries = load_origin(data / "member")
    assert restored.ancestors == (Ancestor(7, 30),)
    assert recoveries == (Ancestor(8, 40, 1_800_000_000_000),)
    assert "already current" in upgrade(data)


@pytest.mark.root
@pytest.mark.skipif(os.geteuid() != 0, reason="needs root")
@pytest.mark.parametrize("sample", ["database-1", "join-1", "local-1"])
def test_root_keeps_owner_and_mode(sample: str, tmp_path: Path) -> None:
    unpack_sample(sample, tmp_path)
    directory = min(path for path in tmp_path.iterdir() if path.is_dir())
    for path in (directory, *directory.rglob("*")):
        os.chown(path, 1234, 4321)
    [database] = directory.rglob("kvorum.mdb")
    database.chmod(0o640)
    upgrade(directory)
    owners = {(path.stat().st_uid, path.stat().st_gid) for path in directory.rglob("*")}
    assert owners == {(1234, 4321)}
    assert database.stat().st_mode & 0o777 == 0o640


CONVERT = """
import pathlib, sys
from kvorum._hosting.upgrade.directories import upgrade_directory
print(flush=True)
upgrade_directory(pathlib.Path(sys.argv[1]), lambda line: None)
print(flush=True)
"""


def convert_and_kill(data: Path, seconds: float | None) -> float:
    """Kill a conversion after this time, or let it finish. Return for how long it has run."""
    with subprocess.Popen([sys.executable, "-c", CONVERT, data], stdout=subprocess.PIPE) as process:
        assert process.stdout is not None
        assert process.stdout.readline()
        started_at = time.monotonic()
        if seconds is None:
            assert process.stdout.readline()
        else:
            time.sleep(seconds)
        process.kill()
        return time.monotonic() - started_at


def read_all_rows(database: Path) -> dict[Bucket, dict[bytes, bytes]]:
    with open_database_readonly(database, HANG_SECONDS) as source:
        return {bucket: source.read_bucket(bucket) for bucket in Bucket}


@pytest.mark.slow
@pytest.mark.parametrize("kills", [3, pytest.param(20, marks=pytest.mark.long)])
def test_killed_conversion_loses_nothing(kills: int, tmp_path: Path, seed: int) -> None:
    random, original = Random(seed), tmp_path / "original"
    unpack_sample("database-1", original)
    shutil.rmtree(original / "data" / "member" / "wal")  # large, and not part of the conversion
    with edit_database(original / "data" / DATABASE_PATH) as (env, txn):
        tables = {bucket: env.open_db(bucket.encode(), txn) for bucket in Bucket}
        for revision in range(100, 3000):
            value = random.randbytes(random.choice((10, 600, 3000))) * 3
            record = mvccpb.KeyValue(key=b"k", value=value, mod_revision=revision)
            txn.put(encode_rev_key(revision), record.SerializeToString(), db=tables[Bucket.KEY])
        expected = {bucket: dict(txn.cursor(table)) for bucket, table in tables.items()}
    data = tmp_path / "data"
    duration = convert_and_kill(shutil.copytree(original / "data", data), None)
    for _ in range(kills):
        shutil.rmtree(data)
        convert_and_kill(shutil.copytree(original / "data", data), random.uniform(0, duration))
        upgrade(data)
        assert read_all_rows(data / DATABASE_PATH) == expected
        assert not list(data.rglob("tmp-*"))
