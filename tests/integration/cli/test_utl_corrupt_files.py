"""Tests for kvorumutl on corrupt, invalid and incomplete files."""

from __future__ import annotations

import hashlib
import json
import os
import signal
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import pytest

from kvorum._member.backend import Bucket
from kvorum._member.backend.bulk_load import write_database
from kvorum._member.mvcc.kv_codec import encode_key_value, encode_tombstone
from kvorum._member.mvcc.revision import encode_rev_key, encode_tombstone_key
from kvorum._member.snap.bolt_writer import write_bolt_file
from tests.integration.cli.utl_runners import CommandResult, KvorumutlRunner

KEY_COUNT = 5000
RECORDS = [
    (bytes(encode_rev_key(i)), encode_key_value(b"k%d" % i, i, i, 1, b"v" * 60, 0))
    for i in range(2, KEY_COUNT + 2)
]
BUCKET_CONTENTS = {
    Bucket.KEY: [*RECORDS, (bytes(encode_tombstone_key(KEY_COUNT + 2)), encode_tombstone(b"k2"))],
    Bucket.META: [(b"consistent_index", (7).to_bytes(8, "big")), (b"term", (2).to_bytes(8, "big"))],
    Bucket.MEMBERS: [(b"a", b'{"id":10,"peerURLs":["http://h:1"]}')],
}
RESTORE_ARGS = ("snapshot", "restore", "backup", "--data-dir", "new")


@pytest.fixture
def kvorumutl(tmp_path: Path, capfd: pytest.CaptureFixture[str]) -> KvorumutlRunner:
    """Return a kvorumutl runner. Its directory contains the same data in two forms: a backup, and a
    database in Kvorum's format."""
    buckets = {bucket.encode(): [items] for bucket, items in BUCKET_CONTENTS.items()}
    write_bolt_file(tmp_path / "backup", buckets)
    data = (tmp_path / "backup").read_bytes()
    (tmp_path / "backup").write_bytes(data + hashlib.sha256(data).digest())
    write_database(tmp_path / "native", BUCKET_CONTENTS.items())
    return KvorumutlRunner(tmp_path, capfd)


def corrupt_file(path: Path, offset: int, data: bytes = b"\xff" * 16) -> None:
    with path.open("r+b") as file:
        file.seek(offset)
        file.write(data)


def run_verify(kvorumutl: KvorumutlRunner, path: str) -> dict[str, list[str]]:
    """Run ``kvorumutl verify``, check its exit code, and return the findings for the first file."""
    result = kvorumutl("verify", path, "-w=json")
    report = json.loads(result.out)
    assert result.code == (0 if report["sound"] else 1)
    first: dict[str, list[str]] = report["files"][0]
    return first


def test_verify_accepts_intact_files(kvorumutl: KvorumutlRunner) -> None:
    for name in ("backup", "native"):
        findings = run_verify(kvorumutl, name)
        assert (findings["damage"], findings["lost"]) == ([], [])
        assert (
            f"{KEY_COUNT + 1} revisions up to {KEY_COUNT + 2}, applied up to entry 7"
            in findings["holds"]
        )
    assert kvorumutl("verify", "backup").out.endswith("\nintact\n")


def test_verify_reports_revisions_lost_with_corrupt_page(kvorumutl: KvorumutlRunner) -> None:
    path = kvorumutl.directory / "backup"
    corrupt_file(path, 50 * 4096)
    findings = run_verify(kvorumutl, "backup")
    assert any("page 50" in text for text in findings["damage"])
    (lost,) = (text for text in findings["lost"] if text.startswith("revisions "))
    first, last = (int(word) for word in lost.split(" ")[1:4:2])
    assert 2 <= first < last <= KEY_COUNT + 2
    assert last - first < 100
    assert f" {KEY_COUNT + 1 - (last - first)} revisions" in findings["holds"]


def test_checksum_detects_changed_value(kvorumutl: KvorumutlRunner) -> None:
    path = kvorumutl.directory / "backup"
    corrupt_file(path, path.read_bytes().index(b"vvvv"), b"w")
    findings = run_verify(kvorumutl, "backup")
    assert findings["damage"] == ["the database does not match the checksum of the backup"]


def test_verify_reports_undecodable_record(kvorumutl: KvorumutlRunner) -> None:
    content = {Bucket.KEY: [RECORDS[0], (bytes(encode_rev_key(3)), b"\x0a\xff"), RECORDS[2]]}
    write_database(kvorumutl.directory / "new", content.items())
    assert run_verify(kvorumutl, "new")["lost"] == ["revision 3"]


@pytest.mark.parametrize("name", ["backup", "native"])
def test_truncated_file_is_rejected(kvorumutl: KvorumutlRunner, name: str) -> None:
    path = kvorumutl.directory / name
    os.truncate(path, path.stat().st_size // 8192 * 4096)
    assert run_verify(kvorumutl, name)["lost"] == ["the whole database"]
    for args in (["snapshot", "status", name], ["hashkv", name]):
        result = kvorumutl(*args)
        assert result.code == 1
        assert name in result.error


@pytest.mark.parametrize("data", [b"", b"x", b"nonsense " * 1000, bytes(100_000)])
def test_non_database_file_is_rejected(kvorumutl: KvorumutlRunner, data: bytes) -> None:
    (kvorumutl.directory / "backup").write_bytes(data)
    for args in (["snapshot", "status", "backup"], [*RESTORE_ARGS, "--skip-hash-check"]):
        result = kvorumutl(*args)
        assert result.code == 1
        assert "backup" in result.error
    assert not (kvorumutl.directory / "new").exists()


def test_failed_restore_leaves_no_files(kvorumutl: KvorumutlRunner) -> None:
    corrupt_file(kvorumutl.directory / "backup", 50 * 4096)
    for extra_args in ([], ["--to-etcd"], ["--skip-hash-check"]):
        result = kvorumutl(*RESTORE_ARGS, "--wal-dir", "wal", *extra_args)
        assert result.code == 1
        assert sorted(path.name for path in kvorumutl.directory.iterdir()) == ["backup", "native"]


@pytest.mark.realtime
def test_killed_restore_can_be_retried(kvorumutl: KvorumutlRunner) -> None:
    script = (
        "import os, signal\n"
        "from kvorum._cli.utl import main\n"
        "from kvorum._hosting.provisioning import restore\n"
        "restore.write_initial_wal = lambda *_, **__: os.kill(os.getpid(), signal.SIGKILL)\n"
        "main.runner.main(main.ROOT_COMMAND)\n"
    )
    command = [sys.executable, "-c", script, *RESTORE_ARGS]
    result = subprocess.run(
        command, cwd=kvorumutl.directory, capture_output=True, timeout=60, check=False
    )
    assert result.returncode == -signal.SIGKILL
    assert [path.name for path in (kvorumutl.directory / "new").iterdir()] == ["restoring"]
    assert kvorumutl(*RESTORE_ARGS).code == 0
    assert [path.name for path in (kvorumutl.directory / "new").iterdir()] == ["member"]
    assert run_verify(kvorumutl, "new")["damage"] == []


@pytest.fixture
def member_dir(kvorumutl: KvorumutlRunner) -> Path:
    """Restore the backup and return the ``member`` directory that this creates."""
    assert kvorumutl(*RESTORE_ARGS).code == 0
    return kvorumutl.directory / "new" / "member"


FileCorrupter = Callable[[Path], object]


@pytest.mark.parametrize(
    ("corrupt", "file_index", "text"),
    [
        (lambda wal: corrupt_file(wal, 200), 1, "all writes after entry"),
        (
            lambda wal: wal.unlink(),
            1,
            "all writes after entry 1, which is the last one in the database",
        ),
    ],
    ids=["corrupt", "missing"],
)
def test_verify_reports_writes_lost_with_unreadable_wal(
    kvorumutl: KvorumutlRunner, member_dir: Path, corrupt: FileCorrupter, file_index: int, text: str
) -> None:
    (segment,) = (member_dir / "wal").glob("*.wal")
    corrupt(segment)
    result = kvorumutl("verify", "new", "-w=json")
    assert result.code == 1
    assert text in json.loads(result.out)["files"][file_index]["lost"][0]


def test_defrag_shrinks_database_file(kvorumutl: KvorumutlRunner, member_dir: Path) -> None:
    from kvorum._member.backend.database import Database

    path = member_dir / "snap" / "kvorum.mdb"
    before: CommandResult = kvorumutl("hashkv", "new")
    database = Database(path)
    database.write([(Bucket.AUTH, {b"%d" % i: bytes(3000) for i in range(1000)})])
    database.write([(Bucket.AUTH, dict.fromkeys(b"%d" % i for i in range(1000)))])
    database.close()
    size_before = path.stat().st_size
    assert kvorumutl("defrag", "--data-dir", "new").code == 0
    assert path.stat().st_size < size_before - 2_000_000
    assert kvorumutl("hashkv", "new") == before
    assert path.stat().st_mode & 0o777 == 0o600
