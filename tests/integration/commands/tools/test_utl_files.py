"""kvorumutl on files that are damaged, wrong, or left half made."""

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

from kvorum.member.backend import Bucket
from kvorum.member.backend.bulk import write_database
from kvorum.member.mvcc.kv import encode, encode_tombstone
from kvorum.member.mvcc.revision import rev_key, tombstone_key
from kvorum.member.snap.bolt_writer import write_buckets
from tests.integration.commands.tools.utl_kit import Kvorumutl, Run

KEYS = 5000
RECORDS = [
    (bytes(rev_key(i)), encode(b"k%d" % i, i, i, 1, b"v" * 60, 0)) for i in range(2, KEYS + 2)
]
CONTENT = {
    Bucket.KEY: [*RECORDS, (bytes(tombstone_key(KEYS + 2)), encode_tombstone(b"k2"))],
    Bucket.META: [(b"consistent_index", (7).to_bytes(8, "big")), (b"term", (2).to_bytes(8, "big"))],
    Bucket.MEMBERS: [(b"a", b'{"id":10,"peerURLs":["http://h:1"]}')],
}
RESTORE = ("snapshot", "restore", "backup", "--data-dir", "new")


@pytest.fixture
def utl(tmp_path: Path, capfd: pytest.CaptureFixture[str]) -> Kvorumutl:
    """In a folder with a backup, and the same database in the format of a member of ours."""
    buckets = {bucket.encode(): [items] for bucket, items in CONTENT.items()}
    write_buckets(tmp_path / "backup", buckets)
    data = (tmp_path / "backup").read_bytes()
    (tmp_path / "backup").write_bytes(data + hashlib.sha256(data).digest())
    write_database(tmp_path / "ours", CONTENT.items())
    return Kvorumutl(tmp_path, capfd)


def spoil(path: Path, at: int, data: bytes = b"\xff" * 16) -> None:
    with path.open("r+b") as file:
        file.seek(at)
        file.write(data)


def verify(utl: Kvorumutl, path: str) -> dict[str, list[str]]:
    """The first file's findings, after a look at the exit code."""
    done = utl("verify", path, "-w=json")
    found = json.loads(done.out)
    assert done.code == (0 if found["sound"] else 1)
    first: dict[str, list[str]] = found["files"][0]
    return first


def test_sound_files(utl: Kvorumutl) -> None:
    for name in ("backup", "ours"):
        found = verify(utl, name)
        assert (found["damage"], found["lost"]) == ([], [])
        assert f"{KEYS + 1} revisions up to {KEYS + 2}, applied up to entry 7" in found["holds"]
    assert utl("verify", "backup").out.endswith("\nsound\n")


def test_a_page_that_cannot_be_read_costs_its_revisions(utl: Kvorumutl) -> None:
    path = utl.folder / "backup"
    spoil(path, 50 * 4096)
    found = verify(utl, "backup")
    assert any("page 50" in text for text in found["damage"])
    (lost,) = (text for text in found["lost"] if text.startswith("revisions "))
    first, last = (int(word) for word in lost.split(" ")[1:4:2])
    assert 2 <= first < last <= KEYS + 2
    assert last - first < 100
    assert f" {KEYS + 1 - (last - first)} revisions" in found["holds"]


def test_a_value_that_has_changed_is_found_by_the_checksum(utl: Kvorumutl) -> None:
    path = utl.folder / "backup"
    spoil(path, path.read_bytes().index(b"vvvv"), b"w")
    found = verify(utl, "backup")
    assert found["damage"] == ["the database does not match the checksum of the backup"]


def test_a_record_that_is_none(utl: Kvorumutl) -> None:
    content = {Bucket.KEY: [RECORDS[0], (bytes(rev_key(3)), b"\x0a\xff"), RECORDS[2]]}
    write_database(utl.folder / "new", content.items())
    assert verify(utl, "new")["lost"] == ["revision 3"]


@pytest.mark.parametrize("name", ["backup", "ours"])
def test_half_a_file(utl: Kvorumutl, name: str) -> None:
    path = utl.folder / name
    os.truncate(path, path.stat().st_size // 8192 * 4096)
    assert verify(utl, name)["lost"] == ["the whole database"]
    for line in (["snapshot", "status", name], ["hashkv", name]):
        done = utl(*line)
        assert done.code == 1
        assert name in done.error


@pytest.mark.parametrize("data", [b"", b"x", b"nonsense " * 1000, bytes(100_000)])
def test_a_file_that_is_no_database(utl: Kvorumutl, data: bytes) -> None:
    (utl.folder / "backup").write_bytes(data)
    for line in (["snapshot", "status", "backup"], [*RESTORE, "--skip-hash-check"]):
        done = utl(*line)
        assert done.code == 1
        assert "backup" in done.error
    assert not (utl.folder / "new").exists()


def test_a_restore_that_fails_leaves_nothing(utl: Kvorumutl) -> None:
    spoil(utl.folder / "backup", 50 * 4096)
    for more in ([], ["--to-etcd"], ["--skip-hash-check"]):
        done = utl(*RESTORE, "--wal-dir", "wal", *more)
        assert done.code == 1
        assert sorted(path.name for path in utl.folder.iterdir()) == ["backup", "ours"]


def test_a_restore_that_was_killed_can_be_repeated(utl: Kvorumutl) -> None:
    script = (
        "import os, signal\n"
        "from kvorum.commands.tools.utl import main, restore\n"
        "restore.write_log = lambda *args: os.kill(os.getpid(), signal.SIGKILL)\n"
        "main.program.main(main.TOOL)\n"
    )
    command = [sys.executable, "-c", script, *RESTORE]
    done = subprocess.run(command, cwd=utl.folder, capture_output=True, timeout=60, check=False)
    assert done.returncode == -signal.SIGKILL
    assert [path.name for path in (utl.folder / "new").iterdir()] == ["restoring"]
    assert utl(*RESTORE).code == 0
    assert [path.name for path in (utl.folder / "new").iterdir()] == ["member"]
    assert verify(utl, "new")["damage"] == []


@pytest.fixture
def member(utl: Kvorumutl) -> Path:
    """A data directory of ours."""
    assert utl(*RESTORE).code == 0
    return utl.folder / "new" / "member"


Damage = Callable[[Path], object]


@pytest.mark.parametrize(
    ("damage", "file", "text"),
    [
        (lambda wal: spoil(wal, 200), 1, "all writes after entry"),
        (
            lambda wal: wal.unlink(),
            1,
            "all writes after entry 1, which is the last one in the database",
        ),
    ],
    ids=["damaged", "gone"],
)
def test_a_log_that_cannot_be_read(
    utl: Kvorumutl, member: Path, damage: Damage, file: int, text: str
) -> None:
    (segment,) = (member / "wal").glob("*.wal")
    damage(segment)
    done = utl("verify", "new", "-w=json")
    assert done.code == 1
    assert text in json.loads(done.out)["files"][file]["lost"][0]


def test_defrag_makes_the_file_small(utl: Kvorumutl, member: Path) -> None:
    from kvorum.member.backend.database import Database

    path = member / "snap" / "kvorum.mdb"
    before: Run = utl("hashkv", "new")
    database = Database(path)
    database.write([(Bucket.AUTH, {b"%d" % i: bytes(3000) for i in range(1000)})])
    database.write([(Bucket.AUTH, dict.fromkeys(b"%d" % i for i in range(1000)))])
    database.close()
    large = path.stat().st_size
    assert utl("defrag", "--data-dir", "new").code == 0
    assert path.stat().st_size < large - 2_000_000
    assert utl("hashkv", "new") == before
    assert path.stat().st_mode & 0o777 == 0o600
