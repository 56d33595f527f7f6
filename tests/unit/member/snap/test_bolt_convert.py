"""Tests for converting a bolt file to a backend database. A conversion must either succeed
completely or have no effect."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from harness.polling import HANG_SECONDS
from kvorum._member.backend import Backend, Bucket
from kvorum._member.snap import bolt_convert
from kvorum._member.snap.bolt_convert import convert_bolt_to_backend, remove_partial_database
from kvorum._member.snap.bolt_writer import write_bolt_file
from kvorum._wire.bolt.errors import BoltError

REVISION_RECORDS = [(i.to_bytes(8, "big") + b"_" + bytes(8), b"record %d" % i) for i in range(5000)]
BUCKET_CONTENTS = {
    Bucket.AUTH_ROLES: [(bytes([i]) * 700, b"role") for i in range(1, 9)],
    Bucket.KEY: [*REVISION_RECORDS, (bytes([1] * 8) + b"_" + bytes(8) + b"t", b"gone")],
    Bucket.LEASE: [],
    Bucket.META: [(b"consistent_index", (42).to_bytes(8, "big"))],
}
ENTRY_COUNT = sum(map(len, BUCKET_CONTENTS.values()))


def write_bolt(
    path: Path, content: dict[Bucket, list[tuple[bytes, bytes]]] = BUCKET_CONTENTS
) -> Path:
    write_bolt_file(path, {bucket.encode(): [items] for bucket, items in content.items()})
    return path


def read_buckets(path: Path) -> dict[Bucket, list[tuple[bytes, bytes]]]:
    backend = Backend(path)
    try:
        return {bucket: backend.range(bucket, b"", None) for bucket in BUCKET_CONTENTS}
    finally:
        backend.close()


def test_all_buckets_are_converted(tmp_path: Path) -> None:
    source = write_bolt(tmp_path / "db")
    before = source.read_bytes()
    assert convert_bolt_to_backend(source, tmp_path / "new") == ENTRY_COUNT
    assert source.read_bytes() == before
    assert sorted(p.name for p in tmp_path.iterdir()) == ["db", "new"]
    assert read_buckets(tmp_path / "new") == BUCKET_CONTENTS


def test_progress_callback_can_abort_conversion(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    class AbortError(Exception): ...

    def abort_conversion(done: int, total: int) -> None:
        raise AbortError

    monkeypatch.setattr(bolt_convert, "PROGRESS_INTERVAL_PAGES", 8)
    source = write_bolt(tmp_path / "db")
    with pytest.raises(AbortError):
        convert_bolt_to_backend(source, tmp_path / "new", abort_conversion)
    assert list(tmp_path.iterdir()) == [source]


@pytest.mark.parametrize("fraction", [0.3, 0.6, 0.97])
def test_truncated_source_is_rejected(tmp_path: Path, fraction: float) -> None:
    source = write_bolt(tmp_path / "db")
    os.truncate(source, int(source.stat().st_size * fraction))
    with pytest.raises(BoltError, match="the file has only"):
        convert_bolt_to_backend(source, tmp_path / "new")
    assert list(tmp_path.iterdir()) == [source]


@pytest.mark.parametrize("fraction", [0.2, 0.5, 0.9])
def test_corrupt_page_aborts_conversion(tmp_path: Path, fraction: float) -> None:
    """The corruption is only found partway through, so the partial output must be removed."""
    source = write_bolt(tmp_path / "db")
    page = int(source.stat().st_size * fraction) // 4096
    with source.open("r+b") as file:
        file.seek(4096 * page)
        file.write(b"\xff" * 64)
    with pytest.raises(BoltError, match=f"page {page}"):
        convert_bolt_to_backend(source, tmp_path / "new")
    assert list(tmp_path.iterdir()) == [source]


_PAUSING_CONVERSION_SCRIPT = """
import sys
from pathlib import Path
from kvorum._member.backend import bulk_load
from kvorum._member.snap import bolt_convert

def wait(done, total):
    print(done, flush=True)
    sys.stdin.readline()

bulk_load.BATCH_BYTES = 1000
bolt_convert.PROGRESS_INTERVAL_PAGES = 8
bolt_convert.convert_bolt_to_backend(Path(sys.argv[1]), Path(sys.argv[2]), wait)
"""


@pytest.mark.realtime
def test_killed_conversion_can_be_cleaned_up_and_retried(tmp_path: Path) -> None:
    """The source is unchanged, and the partial output is deleted before the retry."""
    source = write_bolt(tmp_path / "db")
    before = source.read_bytes()
    target = tmp_path / "new"
    process = subprocess.Popen(
        [sys.executable, "-c", _PAUSING_CONVERSION_SCRIPT, str(source), str(target)],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
    )
    assert process.stdout is not None
    assert process.stdin is not None
    for _ in range(4):
        assert process.stdout.readline()
        process.stdin.write(b"\n")
        process.stdin.flush()
    process.kill()
    assert process.wait(HANG_SECONDS) == -signal.SIGKILL
    process.stdin.close()
    process.stdout.close()
    assert target.stat().st_size > 10_000
    assert source.read_bytes() == before
    remove_partial_database(target)
    assert list(tmp_path.iterdir()) == [source]
    assert convert_bolt_to_backend(source, target) == ENTRY_COUNT
    assert read_buckets(target) == BUCKET_CONTENTS
