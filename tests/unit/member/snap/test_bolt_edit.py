"""Buckets of a bolt file changed in place, and read past damage."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from kvorum.common.bolt.errors import BoltLocked
from kvorum.common.bolt.reader import BoltFile, Damage
from kvorum.member.backend import Bucket
from kvorum.member.snap import bolt_edit
from kvorum.member.snap.bolt_edit import change_bolt
from kvorum.member.snap.bolt_writer import write_buckets

KEYS = [(b"%06d" % i, b"v" * 100) for i in range(2000)]


@pytest.fixture
def path(tmp_path: Path) -> Path:
    write_buckets(tmp_path / "db", {b"key": [KEYS], b"meta": [[(b"a", b"1"), (b"b", b"2")]]})
    return tmp_path / "db"


def content(path: Path) -> dict[bytes, dict[bytes, bytes]]:
    with BoltFile(path) as file:
        return {name: dict(file.items(name)) for name in file.buckets()}


def test_changes_again_and_again(path: Path) -> None:
    for number in range(5):
        change_bolt(path, {Bucket.META: {b"a": b"%d" % number, b"b": None, b"c": bytes(9000)}})
        change_bolt(path, {Bucket.AUTH: {b"%d" % number: b"x"}})
    found = content(path)
    assert found[b"key"] == dict(KEYS)
    assert found[b"meta"] == {b"a": b"4", b"c": bytes(9000)}
    assert found[b"auth"] == {b"%d" % number: b"x" for number in range(5)}
    with BoltFile(path) as file:
        assert file.size >= file.db_size


@pytest.mark.parametrize("writes", range(4))
def test_a_change_is_made_whole_or_not_at_all(
    path: Path, monkeypatch: pytest.MonkeyPatch, writes: int
) -> None:
    """It is cut off after each of its steps: pages written, synced, meta written, synced."""
    before = content(path)
    left = writes

    class Killed(Exception):
        pass

    def step(real: object) -> object:
        def run(*args: object) -> object:
            nonlocal left
            if left == 0:
                raise Killed
            left -= 1
            return real(*args)  # type: ignore[operator]

        return run

    monkeypatch.setattr(bolt_edit, "_write", step(bolt_edit._write))
    monkeypatch.setattr(os, "fsync", step(os.fsync))
    with pytest.raises(Killed):
        change_bolt(path, {Bucket.META: {b"a": b"new"}})
    monkeypatch.undo()
    after = before | {b"meta": {b"a": b"new", b"b": b"2"}}
    assert content(path) == (after if writes == 3 else before)


def test_a_file_in_use_is_not_changed(path: Path) -> None:
    with BoltFile(path), pytest.raises(BoltLocked):
        change_bolt(path, {Bucket.META: {b"a": b"new"}})


def test_what_is_sound_is_read_past_the_damage(path: Path) -> None:
    with path.open("r+b") as file:
        file.seek(10 * 4096)
        file.write(b"\xff" * 20)
    with BoltFile(path) as file:
        parts = list(file.salvage(b"key"))
    (damage,) = (part for part in parts if isinstance(part, Damage))
    read = [item for part in parts if not isinstance(part, Damage) for item in part]
    assert damage.end is not None
    assert read == [item for item in KEYS if not damage.first <= item[0] < damage.end]
    assert 0 < len(KEYS) - len(read) < 100
