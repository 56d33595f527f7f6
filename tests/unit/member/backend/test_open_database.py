"""Tests for opening the database file: locking, corruption, permissions, and resource limits."""

from __future__ import annotations

import asyncio
import fcntl
import os
import subprocess
import sys
from pathlib import Path

import lmdb
import pytest

from kvorum._member.backend import (
    Backend,
    BackendError,
    CorruptDatabaseError,
    DatabaseLockedError,
    DatabaseOpenError,
)
from kvorum._member.backend import database as database_module
from kvorum._member.backend.cross_process_reader import ReadOnlyDatabase
from kvorum._member.backend.database import ENV_OPEN_LOCK, MAX_READERS
from kvorum._member.mvcc.revision import encode_rev_key

POPULATE_SCRIPT = """
import sys
from pathlib import Path
from kvorum._member.backend import Backend
backend = Backend(Path(sys.argv[1]))
for i in range(2000):
    backend.put("key", b"%017d" % i, bytes(400))
backend.commit_now()
print(backend.size(), flush=True)
sys.stdin.readline()
"""


@pytest.fixture
def db_path(tmp_path: Path) -> Path:
    path = tmp_path / "kvorum.mdb"
    backend = Backend(path)
    for i in range(2000):
        backend.put("key", b"%017d" % i, bytes(400))
    backend.close()
    return path


@pytest.mark.realtime
def test_file_in_use_by_other_process_is_rejected(tmp_path: Path) -> None:
    path = tmp_path / "kvorum.mdb"
    process = subprocess.Popen(
        [sys.executable, "-c", POPULATE_SCRIPT, str(path)],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
    )
    try:
        assert process.stdout is not None
        assert int(process.stdout.readline()) > 800_000
        with pytest.raises(DatabaseLockedError, match="in use by another process"):
            Backend(path)
    finally:
        process.kill()
        process.wait()
        for pipe in (process.stdin, process.stdout):
            assert pipe is not None
            pipe.close()
    backend = Backend(path)
    assert len(backend.range("key", b"", None)) == 2000
    backend.close()


def test_file_replaced_before_locking_is_reopened(
    db_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Simulate a race: this process opens the file, but before it can take the lock, the previous
    lock holder replaces the file with a defragmented copy."""
    replacement = db_path.with_name("other")
    replacement.write_bytes(db_path.read_bytes())
    inode = replacement.stat().st_ino
    flock = fcntl.flock

    def replace_then_flock(fd: int, operation: int) -> None:
        if replacement.exists():
            replacement.rename(db_path)
        flock(fd, operation)

    monkeypatch.setattr(fcntl, "flock", replace_then_flock)
    backend = Backend(db_path)
    assert os.fstat(backend.database.fd).st_ino == inode
    backend.close()


def test_file_in_use_by_same_process_is_rejected(db_path: Path) -> None:
    backend = Backend(db_path)
    with pytest.raises(DatabaseLockedError):
        Backend(db_path)
    backend.put("meta", b"a", b"still works")
    backend.close()
    Backend(db_path).close()


def test_unsupported_format_version_is_rejected(db_path: Path) -> None:
    data = bytearray(db_path.read_bytes())
    page = os.sysconf("SC_PAGE_SIZE")
    for meta in (16, page + 16):
        data[meta + 4] = 77
    db_path.write_bytes(data)
    with pytest.raises(CorruptDatabaseError, match=r"is not a Kvorum database.*version mismatch"):
        Backend(db_path)


def test_rejected_file_is_closed_under_environment_lock(
    db_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """With the LMDB binding, it is not safe to open one environment while another is being
    closed."""
    lock_held = []

    class CorruptEnvironment:
        def stat(self) -> None:
            raise lmdb.CorruptedError

        def close(self) -> None:
            lock_held.append(ENV_OPEN_LOCK.locked())

    monkeypatch.setattr(database_module, "open_environment", lambda *_, **__: CorruptEnvironment())
    with pytest.raises(CorruptDatabaseError):
        Backend(db_path)
    assert lock_held == [True]


@pytest.mark.realtime
def test_truncated_file_raises_instead_of_crashing(db_path: Path) -> None:
    """Use a subprocess, because reading the missing pages could crash the interpreter."""
    os.truncate(db_path, db_path.stat().st_size // 2)
    script = """
import sys
from pathlib import Path
import lmdb
from kvorum._member.backend import Backend, DatabaseOpenError
try:
    backend = Backend(Path(sys.argv[1]))
    print(len(backend.range("key", b"", None)))
except (DatabaseOpenError, lmdb.Error) as error:
    print("refused", error)
"""
    result = subprocess.run(
        [sys.executable, "-c", script, str(db_path)], capture_output=True, text=True, check=False
    )
    assert result.returncode == 0, result.stderr
    assert result.stdout.startswith("refused")


def test_file_with_truncated_free_list_is_rejected(tmp_path: Path) -> None:
    """The file is rejected even though all of its records are readable, because the next commit
    would need the truncated free list."""
    path = tmp_path / "kvorum.mdb"
    backend = Backend(path)
    revisions = [encode_rev_key(number) for number in range(2000)]
    for revision in revisions:
        backend.put_revision(revision, bytes(400))
    backend.commit_now()
    backend.delete_revisions(revisions[:1900])
    backend.close()
    os.truncate(path, path.stat().st_size - os.sysconf("SC_PAGE_SIZE"))
    with pytest.raises(CorruptDatabaseError, match="is truncated"):
        Backend(path)


@pytest.mark.parametrize("synced", [True, False])
def test_sync_setting_survives_defrag_and_replace(tmp_path: Path, synced: bool) -> None:
    async def scenario() -> list[bool]:
        loop = asyncio.get_running_loop()
        backend = Backend(tmp_path / "kvorum.mdb", loop=loop, synced=synced)
        databases = [backend.database]
        await backend.defrag()
        databases.append(backend.database)
        Backend(tmp_path / "other.mdb").close()
        await backend.replace(tmp_path / "other.mdb", None)
        databases.append(backend.database)
        assert len(set(databases)) == 3
        flags = backend.database.env.flags()
        backend.close()
        return [*(database.synced for database in databases), flags["sync"]]

    assert asyncio.run(scenario()) == [synced] * 4


def test_files_have_mode_0600(db_path: Path) -> None:
    assert [file.stat().st_mode & 0o777 for file in db_path.parent.iterdir()] == [0o600, 0o600]


def test_unwritable_directory_raises_open_error(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def deny_open(*_: object) -> int:
        raise PermissionError(13, "Permission denied")

    monkeypatch.setattr(os, "open", deny_open)
    with pytest.raises(DatabaseOpenError, match=r"cannot open .*kvorum.mdb: Permission denied"):
        Backend(tmp_path / "kvorum.mdb")


@pytest.mark.realtime
def test_map_shrinks_to_fit_address_space_limit(tmp_path: Path) -> None:
    script = """
import resource, sys
from pathlib import Path
from kvorum._member.backend import Backend
resource.setrlimit(resource.RLIMIT_AS, (3 << 30, 3 << 30))
backend = Backend(Path(sys.argv[1]))
print(backend.database.map_size)
backend.put("meta", b"a", b"1")
backend.close()
"""
    path = tmp_path / "kvorum.mdb"
    result = subprocess.run(
        [sys.executable, "-c", script, str(path)], capture_output=True, text=True, check=False
    )
    assert result.returncode == 0, result.stderr
    assert database_module.MIN_MAP_BYTES <= int(result.stdout) <= 2 << 30


@pytest.mark.realtime
def test_commit_fails_cleanly_on_full_disk(tmp_path: Path) -> None:
    """The commit fails with a clear message, and earlier commits are preserved."""
    script = """
import resource, signal, sys
from pathlib import Path
from kvorum._member.backend import Backend, CommitError
signal.signal(signal.SIGXFSZ, signal.SIG_IGN)
backend = Backend(Path(sys.argv[1]))
backend.put("meta", b"before", b"1")
backend.commit_now()
resource.setrlimit(resource.RLIMIT_FSIZE, (1 << 20, 1 << 20))
for i in range(100):
    backend.put("meta", b"%d" % i, bytes(50_000))
try:
    backend.commit_now()
except CommitError as error:
    print(error)
"""
    path = tmp_path / "kvorum.mdb"
    result = subprocess.run(
        [sys.executable, "-c", script, str(path)], capture_output=True, text=True, check=False
    )
    assert result.returncode == 0, result.stderr
    assert result.stdout.startswith(f"cannot commit to the database {path}: mdb_txn_commit")
    backend = Backend(path)
    assert backend.range("meta", b"", None) == [(b"before", b"1")]
    backend.close()


def test_number_of_read_views_is_limited(db_path: Path) -> None:
    backend = Backend(db_path)
    views = [backend.read_view() for _ in range(MAX_READERS - 1)]
    with pytest.raises(BackendError, match="MDB_READERS_FULL"):
        backend.read_view()
    for view in views:
        view.close()
        view.close()
    backend.read_view().close()
    assert backend.database.view_count == 0
    backend.close()
    with pytest.raises(BackendError, match="closed"):
        backend.read_view()
    backend.close()


def test_lock_file_of_faster_process_is_kept(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The sidecar may create the file between the member's check and its write."""
    lock_file = tmp_path / "db-lock"
    lock_file.write_bytes(b"in use")
    with monkeypatch.context() as patch:
        patch.setattr(Path, "exists", lambda path: False)
        database_module._allocate_lock_file(lock_file)
    assert lock_file.read_bytes() == b"in use".ljust(64 * MAX_READERS, b"\0")


def test_reader_of_missing_file_creates_nothing(tmp_path: Path) -> None:
    with pytest.raises(DatabaseOpenError):
        ReadOnlyDatabase(tmp_path / "db")
    assert not list(tmp_path.iterdir())
