"""Opening a file: what is refused, and why."""

from __future__ import annotations

import asyncio
import fcntl
import os
import subprocess
import sys
from pathlib import Path

import lmdb
import pytest

from kvorum.member.backend import Backend, BackendError, CorruptError, LockedError, OpenError
from kvorum.member.backend import database as database_module
from kvorum.member.backend.database import ENVIRONMENTS, MAX_READERS
from kvorum.member.mvcc.revision import rev_key

FILL = """
import sys
from pathlib import Path
from kvorum.member.backend import Backend
backend = Backend(Path(sys.argv[1]))
for i in range(2000):
    backend.put("key", b"%017d" % i, bytes(400))
backend.commit_now()
print(backend.size(), flush=True)
sys.stdin.readline()
"""


@pytest.fixture
def filled(tmp_path: Path) -> Path:
    path = tmp_path / "kvorum.mdb"
    backend = Backend(path)
    for i in range(2000):
        backend.put("key", b"%017d" % i, bytes(400))
    backend.close()
    return path


def test_a_file_that_another_process_uses(tmp_path: Path) -> None:
    path = tmp_path / "kvorum.mdb"
    other = subprocess.Popen(
        [sys.executable, "-c", FILL, str(path)], stdin=subprocess.PIPE, stdout=subprocess.PIPE
    )
    try:
        assert other.stdout is not None
        assert int(other.stdout.readline()) > 800_000
        with pytest.raises(LockedError, match="in use by another process"):
            Backend(path)
    finally:
        other.kill()
        other.wait()
        for pipe in (other.stdin, other.stdout):
            assert pipe is not None
            pipe.close()
    backend = Backend(path)
    assert len(backend.range("key", b"", None)) == 2000
    backend.close()


def test_a_file_that_is_replaced_between_opening_and_locking(
    filled: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Its owner has just put a defragmented one in its place."""
    other = filled.with_name("other")
    other.write_bytes(filled.read_bytes())
    inode = other.stat().st_ino
    flock = fcntl.flock

    def slow(fd: int, operation: int) -> None:
        if other.exists():
            other.rename(filled)
        flock(fd, operation)

    monkeypatch.setattr(fcntl, "flock", slow)
    backend = Backend(filled)
    assert os.fstat(backend.database._lock_fd).st_ino == inode
    backend.close()


def test_a_file_that_this_process_uses(filled: Path) -> None:
    backend = Backend(filled)
    with pytest.raises(LockedError):
        Backend(filled)
    backend.put("meta", b"a", b"still works")
    backend.close()
    Backend(filled).close()


def test_a_file_of_another_version(filled: Path) -> None:
    data = bytearray(filled.read_bytes())
    page = os.sysconf("SC_PAGE_SIZE")
    for meta in (16, page + 16):
        data[meta + 4] = 77
    filled.write_bytes(data)
    with pytest.raises(CorruptError, match="data format v77 is not supported"):
        Backend(filled)


def test_a_file_that_is_refused_is_closed_in_turn(
    filled: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """LMDB's binding must not open another file meanwhile."""
    in_turn = []

    class Damaged:
        def stat(self) -> None:
            raise lmdb.CorruptedError

        def close(self) -> None:
            in_turn.append(ENVIRONMENTS.locked())

    monkeypatch.setattr(database_module, "open_environment", lambda *_, **__: Damaged())
    with pytest.raises(CorruptError):
        Backend(filled)
    assert in_turn == [True]


def test_a_file_that_was_cut_off_is_an_error_and_not_a_crash(filled: Path) -> None:
    """Reading the missing pages must not end the process: hence a process of its own."""
    os.truncate(filled, filled.stat().st_size // 2)
    script = """
import sys
from pathlib import Path
import lmdb
from kvorum.member.backend import Backend, OpenError
try:
    backend = Backend(Path(sys.argv[1]))
    print(len(backend.range("key", b"", None)))
except (OpenError, lmdb.Error) as error:
    print("refused", error)
"""
    done = subprocess.run(
        [sys.executable, "-c", script, str(filled)], capture_output=True, text=True, check=False
    )
    assert done.returncode == 0, done.stderr
    assert done.stdout.startswith("refused")


def test_a_file_that_lacks_its_list_of_free_pages(tmp_path: Path) -> None:
    """All that it holds can be read, but the next commit would find it damaged."""
    path = tmp_path / "kvorum.mdb"
    backend = Backend(path)
    revisions = [rev_key(number) for number in range(2000)]
    for revision in revisions:
        backend.put_revision(revision, bytes(400))
    backend.commit_now()
    backend.delete_revisions(revisions[:1900])
    backend.close()
    os.truncate(path, path.stat().st_size - os.sysconf("SC_PAGE_SIZE"))
    with pytest.raises(CorruptError, match="is truncated"):
        Backend(path)


@pytest.mark.parametrize("synced", [True, False])
def test_whether_it_is_synced_holds_for_its_successors(tmp_path: Path, synced: bool) -> None:
    async def scenario() -> list[bool]:
        loop = asyncio.get_running_loop()
        backend = Backend(tmp_path / "kvorum.mdb", loop=loop, synced=synced)
        found = [backend.database]
        await backend.defrag()
        found.append(backend.database)
        Backend(tmp_path / "other.mdb").close()
        await backend.replace(tmp_path / "other.mdb")
        found.append(backend.database)
        assert len(set(found)) == 3
        flags = backend.database.env.flags()
        backend.close()
        return [*(database.synced for database in found), flags["sync"]]

    assert asyncio.run(scenario()) == [synced] * 4


def test_files_are_for_the_owner_alone(filled: Path) -> None:
    assert [file.stat().st_mode & 0o777 for file in filled.parent.iterdir()] == [0o600, 0o600]


def test_a_directory_that_may_not_be_written(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse(*_: object) -> int:
        raise PermissionError(13, "Permission denied")

    monkeypatch.setattr(os, "open", refuse)
    with pytest.raises(OpenError, match=r"cannot open .*kvorum.mdb: Permission denied"):
        Backend(tmp_path / "kvorum.mdb")


def test_less_address_space_will_do(tmp_path: Path) -> None:
    script = """
import resource, sys
from pathlib import Path
from kvorum.member.backend import Backend
resource.setrlimit(resource.RLIMIT_AS, (3 << 30, 3 << 30))
backend = Backend(Path(sys.argv[1]))
print(backend.database.map_size)
backend.put("meta", b"a", b"1")
backend.close()
"""
    path = tmp_path / "kvorum.mdb"
    done = subprocess.run(
        [sys.executable, "-c", script, str(path)], capture_output=True, text=True, check=False
    )
    assert done.returncode == 0, done.stderr
    assert database_module.MIN_MAP_SIZE <= int(done.stdout) <= 2 << 30


def test_a_disk_that_is_full(tmp_path: Path) -> None:
    """The commit fails with a clear message, and what was committed before is still there."""
    script = """
import resource, signal, sys
from pathlib import Path
from kvorum.member.backend import Backend, CommitError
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
    done = subprocess.run(
        [sys.executable, "-c", script, str(path)], capture_output=True, text=True, check=False
    )
    assert done.returncode == 0, done.stderr
    assert done.stdout.startswith(f"cannot commit to the database {path}: mdb_txn_commit")
    backend = Backend(path)
    assert backend.range("meta", b"", None) == [(b"before", b"1")]
    backend.close()


def test_too_many_views(filled: Path) -> None:
    backend = Backend(filled)
    views = [backend.read_view() for _ in range(MAX_READERS - 1)]
    with pytest.raises(BackendError, match="MDB_READERS_FULL"):
        backend.read_view()
    for view in views:
        view.close()
        view.close()
    backend.read_view().close()
    assert backend.database.views == 0
    backend.close()
    with pytest.raises(BackendError, match="closed"):
        backend.read_view()
    backend.close()
