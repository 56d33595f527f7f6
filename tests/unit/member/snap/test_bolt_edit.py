"""Tests for editing bolt files in place and salvaging data from corrupt files."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from kvorum._member.backend import Bucket
from kvorum._member.snap import bolt_edit
from kvorum._member.snap.bolt_edit import update_bolt_buckets
from kvorum._member.snap.bolt_writer import write_bolt_file
from kvorum._wire.bolt.errors import BoltLockedError
from kvorum._wire.bolt.reader import BoltFile, CorruptKeyRange

KEY_BUCKET_ITEMS = [(b"%06d" % i, b"v" * 100) for i in range(2000)]


@pytest.fixture
def bolt_path(tmp_path: Path) -> Path:
    write_bolt_file(
        tmp_path / "db", {b"key": [KEY_BUCKET_ITEMS], b"meta": [[(b"a", b"1"), (b"b", b"2")]]}
    )
    return tmp_path / "db"


def read_buckets(path: Path) -> dict[bytes, dict[bytes, bytes]]:
    with BoltFile(path) as file:
        return {name: dict(file.items(name)) for name in file.buckets()}


def test_repeated_edits_accumulate(bolt_path: Path) -> None:
    for number in range(5):
        update_bolt_buckets(
            bolt_path, {Bucket.META: {b"a": b"%d" % number, b"b": None, b"c": bytes(9000)}}
        )
        update_bolt_buckets(bolt_path, {Bucket.AUTH: {b"%d" % number: b"x"}})
    buckets = read_buckets(bolt_path)
    assert buckets[b"key"] == dict(KEY_BUCKET_ITEMS)
    assert buckets[b"meta"] == {b"a": b"4", b"c": bytes(9000)}
    assert buckets[b"auth"] == {b"%d" % number: b"x" for number in range(5)}
    with BoltFile(bolt_path) as file:
        assert file.size >= file.db_size


@pytest.mark.parametrize("completed_steps", range(4))
def test_edit_is_atomic(
    bolt_path: Path, monkeypatch: pytest.MonkeyPatch, completed_steps: int
) -> None:
    """An edit has four steps: write the pages, sync, write the meta page, and sync again. Each test
    case interrupts the edit before a different step."""
    before = read_buckets(bolt_path)
    remaining = completed_steps

    class SimulatedCrashError(Exception):
        pass

    def add_crash_point(function: object) -> object:
        def wrapper(*args: object) -> object:
            nonlocal remaining
            if remaining == 0:
                raise SimulatedCrashError
            remaining -= 1
            return function(*args)

        return wrapper

    monkeypatch.setattr(bolt_edit, "_pwrite_all", add_crash_point(bolt_edit._pwrite_all))
    monkeypatch.setattr(os, "fsync", add_crash_point(os.fsync))
    with pytest.raises(SimulatedCrashError):
        update_bolt_buckets(bolt_path, {Bucket.META: {b"a": b"new"}})
    monkeypatch.undo()
    after = before | {b"meta": {b"a": b"new", b"b": b"2"}}
    assert read_buckets(bolt_path) == (after if completed_steps == 3 else before)


def test_locked_file_is_not_edited(bolt_path: Path) -> None:
    with BoltFile(bolt_path), pytest.raises(BoltLockedError):
        update_bolt_buckets(bolt_path, {Bucket.META: {b"a": b"new"}})


def test_salvage_reads_intact_items_around_corruption(bolt_path: Path) -> None:
    with bolt_path.open("r+b") as file:
        file.seek(10 * 4096)
        file.write(b"\xff" * 20)
    with BoltFile(bolt_path) as file:
        parts = list(file.salvage_bucket(b"key"))
    (corrupt_range,) = (part for part in parts if isinstance(part, CorruptKeyRange))
    salvaged = [item for part in parts if not isinstance(part, CorruptKeyRange) for item in part]
    assert corrupt_range.end is not None
    assert salvaged == [
        item for item in KEY_BUCKET_ITEMS if not corrupt_range.first <= item[0] < corrupt_range.end
    ]
    assert 0 < len(KEY_BUCKET_ITEMS) - len(salvaged) < 100
