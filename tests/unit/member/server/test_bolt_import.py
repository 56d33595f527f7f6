"""Tests for importing etcd's bbolt database. An import must either succeed completely or have no
effect."""

from __future__ import annotations

import fcntl
import json
import os
from pathlib import Path

import pytest

from kvorum._member.backend import Backend, bulk_load
from kvorum._member.server.errors import BadDataDirectoryError
from kvorum._member.server.snapshots import bolt_import
from kvorum._member.server.snapshots.bolt_import import import_bolt_database
from kvorum._member.snap import bolt_convert
from kvorum._member.snap.bolt_writer import write_bolt_file

BUCKET_CONTENTS = {
    b"alarm": [(b"\x08\x01\x10\x01", b"")],
    b"cluster": [(b"clusterVersion", b"3.5.0")],
    b"key": [(bytes([0, 0, 0, 0, 0, 0, 0, i]) + b"_" + bytes(8), b"kv%d" % i) for i in range(99)],
    b"lease": [],
    b"meta": [(b"consistent_index", (42).to_bytes(8, "big"))],
}


def write_bolt(path: Path, content: dict[bytes, list[tuple[bytes, bytes]]] | None = None) -> None:
    write_bolt_file(
        path, {bucket: [items] for bucket, items in (content or BUCKET_CONTENTS).items()}
    )


@pytest.fixture
def bolt_path(tmp_path: Path) -> Path:
    path = tmp_path / "db"
    write_bolt(path)
    return path


@pytest.fixture
def lmdb_path(tmp_path: Path) -> Path:
    return tmp_path / "kvorum.mdb"


def read_buckets(path: Path) -> dict[bytes, list[tuple[bytes, bytes]]]:
    backend = Backend(path)
    try:
        return {bucket: backend.range(bucket.decode(), b"", None) for bucket in BUCKET_CONTENTS}
    finally:
        backend.close()


@pytest.mark.parametrize("batch_bytes", [1, 100, 8 << 20])
def test_every_bucket_is_copied(
    bolt_path: Path, lmdb_path: Path, monkeypatch: pytest.MonkeyPatch, batch_bytes: int
) -> None:
    monkeypatch.setattr(bulk_load, "BATCH_BYTES", batch_bytes)
    before = bolt_path.read_bytes()
    import_bolt_database(bolt_path, lmdb_path)
    assert read_buckets(lmdb_path) == BUCKET_CONTENTS
    assert bolt_path.read_bytes() == before
    assert sorted(p.name for p in lmdb_path.parent.iterdir() if "lock" not in p.name) == [
        "db",
        "kvorum.mdb",
    ]
    assert not list(lmdb_path.parent.glob("*import*"))


def test_unknown_bucket_is_rejected(bolt_path: Path, lmdb_path: Path) -> None:
    bolt_path.unlink()
    write_bolt(bolt_path, {**BUCKET_CONTENTS, b"zoo": [(b"k", b"v")]})
    with pytest.raises(
        BadDataDirectoryError, match=r"db: it contains a bucket that etcd does not use: b'zoo'"
    ):
        import_bolt_database(bolt_path, lmdb_path)
    assert not lmdb_path.exists()


@pytest.mark.parametrize("corruption", ["empty", "cut", "other"])
def test_corrupt_database_is_rejected(bolt_path: Path, lmdb_path: Path, corruption: str) -> None:
    intact = bolt_path.read_bytes()
    bolt_path.write_bytes({"empty": b"", "cut": intact[:9000], "other": b"x" * 40_000}[corruption])
    with pytest.raises(BadDataDirectoryError, match=r"cannot convert .*db: "):
        import_bolt_database(bolt_path, lmdb_path)
    assert not lmdb_path.exists()


def test_database_locked_by_etcd_is_rejected(bolt_path: Path, lmdb_path: Path) -> None:
    with bolt_path.open("rb") as file:
        fcntl.flock(file, fcntl.LOCK_EX)
        with pytest.raises(BadDataDirectoryError, match="cannot convert"):
            import_bolt_database(bolt_path, lmdb_path)
    import_bolt_database(bolt_path, lmdb_path)
    assert read_buckets(lmdb_path) == BUCKET_CONTENTS


def test_interrupted_conversion_starts_over(
    bolt_path: Path, lmdb_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    class PowerLossError(Exception): ...

    def simulate_power_loss(*_: object) -> None:
        raise PowerLossError

    with monkeypatch.context() as patch:
        patch.setattr(os, "replace", simulate_power_loss)
        with pytest.raises(PowerLossError):
            import_bolt_database(bolt_path, lmdb_path)
    unfinished = lmdb_path.with_name("kvorum.mdb.import")
    assert unfinished.exists()
    assert not lmdb_path.exists()
    unfinished.write_bytes(b"half of it")
    import_bolt_database(bolt_path, lmdb_path)
    assert read_buckets(lmdb_path) == BUCKET_CONTENTS
    assert not unfinished.exists()


def test_progress_is_logged_for_large_database(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    """Progress is logged every 10%. For a small database, only the start and end are logged."""
    revs = [(i.to_bytes(8, "big") + b"_" + bytes(8), bytes(300)) for i in range(5000)]
    write_bolt(tmp_path / "db", {b"key": revs})
    monkeypatch.setattr(bolt_convert, "PROGRESS_INTERVAL_PAGES", 8)
    import_bolt_database(tmp_path / "db", tmp_path / "small")
    assert len(capfd.readouterr().err.splitlines()) == 2
    monkeypatch.setattr(bolt_import, "_PROGRESS_MIN_BYTES", 0)
    import_bolt_database(tmp_path / "db", tmp_path / "large")
    lines = [json.loads(line) for line in capfd.readouterr().err.splitlines()]
    first, *progress, last = lines
    assert first["msg"] == "converting etcd's database"
    assert [line["percent"] for line in progress] == list(range(10, 101, 10))
    size = (tmp_path / "db").stat().st_size
    assert {line["total-bytes"] for line in progress} == {size}
    assert last["msg"] == "converted etcd's database; the original was kept"
    assert last["entries"] == 5000
