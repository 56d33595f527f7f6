"""Tests for installing a database received from the leader. They cover edge cases that cluster
tests cannot trigger."""

from __future__ import annotations

import errno
import threading
from pathlib import Path

import pytest

from kvorum._common import failpoint
from kvorum._common.types import Index
from kvorum._member.server.snapshots import install
from kvorum._member.snap.bolt_writer import write_bolt_file
from kvorum._member.snap.errors import SnapError

SNAPSHOT_INDEX = Index(7)


def test_failed_directory_sync_is_retried_when_database_is_resent(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """If the sync were not retried, the WAL would depend on a database file that a power loss could
    erase."""
    monkeypatch.setattr(install, "_check_received_database", lambda *_: None)
    target = tmp_path / "7.snap.db"
    synced: list[Path] = []

    def fail_first_sync(directory: Path) -> None:
        synced.append(directory)
        if len(synced) == 1:
            raise OSError(errno.EIO, "Input/output error")

    monkeypatch.setattr(install, "fsync_directory", fail_first_sync)
    (tmp_path / "first").write_bytes(b"database")
    with pytest.raises(SnapError, match="Input/output error"):
        install._verify_and_save_database(
            tmp_path / "first", target, SNAPSHOT_INDEX, threading.Lock()
        )
    (tmp_path / "second").write_bytes(b"database")
    install._verify_and_save_database(tmp_path / "second", target, SNAPSHOT_INDEX, threading.Lock())
    assert synced == [tmp_path, tmp_path]
    assert [path.name for path in tmp_path.iterdir()] == [target.name]


def test_directory_sync_failpoints_follow_the_rename(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(install, "_check_received_database", lambda *_: None)
    received, target = tmp_path / "received", tmp_path / "7.snap.db"
    received.write_bytes(b"database")
    failpoint.enable("snapDBRenameBeforeDirSync", "sleep(0)")
    failpoint.enable("snapDBDirSyncError", 'return("broken disk")')
    try:
        with pytest.raises(SnapError, match="broken disk"):
            install._verify_and_save_database(received, target, SNAPSHOT_INDEX, threading.Lock())
        assert failpoint.get_failpoint_status("snapDBRenameBeforeDirSync")[1] == 1
    finally:
        failpoint.disable_all()
    assert target.exists()


def test_concurrently_received_database_does_not_replace_existing_file(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The database that arrived first may already be in use. If its file were replaced, any writes
    to that database would be lost on the next restart."""
    monkeypatch.setattr(install, "_check_received_database", lambda *_: None)
    target = tmp_path / "7.snap.db"

    class ContendedLock:
        """A fake lock that simulates losing a race. By the time it is acquired, another thread has
        already created the target file."""

        def __enter__(self) -> None:
            target.write_bytes(b"first")

        def __exit__(self, *_: object) -> None: ...

    (tmp_path / "second").write_bytes(b"second")
    install._verify_and_save_database(tmp_path / "second", target, SNAPSHOT_INDEX, ContendedLock())
    assert target.read_bytes() == b"first"
    assert [path.name for path in tmp_path.iterdir()] == [target.name]


def test_non_etcd_database_is_rejected(tmp_path: Path) -> None:
    write_bolt_file(tmp_path / "other", {b"songs": [[(b"a", b"b")]]})
    with pytest.raises(SnapError, match="not a database"):
        install._verify_and_save_database(
            tmp_path / "other", tmp_path / "7.snap.db", SNAPSHOT_INDEX, threading.Lock()
        )
    assert [path.name for path in tmp_path.iterdir()] == ["other"]
