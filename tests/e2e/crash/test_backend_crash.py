"""Tests that the database is valid and contains only complete commits, no matter when a crash
occurs.

Each crash happens in a child process, which reports its completed commits over a pipe.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import Awaitable, Callable
from pathlib import Path

import pytest

from harness.async_runner import async_test
from harness.backend_helpers import COMMIT_FAILPOINTS, observe_backend
from kvorum._common import failpoint
from kvorum._member.backend import Backend, defrag
from kvorum._member.backend import database as database_module

FAILPOINT_EXIT_CODE = 2
PATCH_EXIT_CODE = 7


class ChildProcessBackendWriter:
    """Writes to a backend in the child process, and reports each completed commit to the parent."""

    def __init__(self, path: Path, pipe: int) -> None:
        self.path = path / "kvorum.mdb"
        self.pipe = pipe
        self.index = 0

    def open_backend(self) -> Backend:
        backend = Backend(self.path, loop=asyncio.get_running_loop(), batch_interval=3600)
        observe_backend(
            backend, before_commit=lambda: backend.put("meta", b"index", b"%d" % self.index)
        )
        return backend

    def write_records(self, backend: Backend, count: int = 50) -> None:
        for _ in range(count):
            self.index += 1
            backend.put_revision(b"%017d" % self.index, bytes(200))

    async def commit_and_report(self, backend: Backend) -> None:
        await backend.commit()
        os.write(self.pipe, b"%d\n" % self.index)


def run_child_until_crash(
    path: Path, script: Callable[[ChildProcessBackendWriter], Awaitable[None]], exit_code: int
) -> int:
    """Run ``script`` in a child process, and assert that the child crashes. Return the index of the
    last commit that the child reported."""
    read_fd, write_fd = os.pipe()
    pid = os.fork()
    if pid == 0:
        try:
            os.close(read_fd)
            devnull = os.open(os.devnull, os.O_WRONLY)
            os.dup2(devnull, 2)
            asyncio.run(script(ChildProcessBackendWriter(path, write_fd)))
        finally:
            os._exit(99)  # only reached if the script failed to crash
    os.close(write_fd)
    with os.fdopen(read_fd) as reports:
        reported = [int(line) for line in reports]
    _, status = os.waitpid(pid, 0)
    assert os.waitstatus_to_exitcode(status) == exit_code
    return reported[-1] if reported else 0


def check_recovered_database(path: Path, reported: int, *, allow_later: bool = False) -> int:
    """Check that the records and the index come from the same commit, and return the index.

    The commit must be the last one that the child reported. With ``allow_later``, a later commit is
    also accepted.
    """
    backend = Backend(path / "kvorum.mdb")
    index = int(backend.get("meta", b"index") or b"0")
    assert index >= reported if allow_later else index == reported
    expected = [b"%017d" % (i + 1) for i in range(index)]
    assert [key for key, _ in backend.range("key", b"", None)] == expected
    backend.put("meta", b"opened", b"")
    backend.close()
    assert sorted(file.name for file in path.iterdir()) == ["kvorum.mdb", "kvorum.mdb-lock"]
    return index


@pytest.mark.parametrize("name", COMMIT_FAILPOINTS)
@pytest.mark.parametrize("commits", [0, 3])
def test_database_survives_crash_at_commit_failpoint(
    tmp_path: Path, name: str, commits: int
) -> None:
    async def run_in_child(child: ChildProcessBackendWriter) -> None:
        failpoint.enable(name, f"{commits}*off->panic" if commits else "panic")
        backend = child.open_backend()
        for _ in range(10):
            child.write_records(backend)
            await child.commit_and_report(backend)

    reported = run_child_until_crash(tmp_path, run_in_child, FAILPOINT_EXIT_CODE)
    assert reported == commits * 50
    index = check_recovered_database(tmp_path, reported, allow_later=name == "afterCommit")
    assert index == reported + (50 if name == "afterCommit" else 0)


def exit_now(*_: object) -> None:
    os._exit(PATCH_EXIT_CODE)


@pytest.mark.parametrize("name", ["defragBeforeCopy", "defragBeforeRename"])
def test_database_survives_crash_at_defrag_failpoint(tmp_path: Path, name: str) -> None:
    async def run_in_child(child: ChildProcessBackendWriter) -> None:
        backend = child.open_backend()
        child.write_records(backend)
        await child.commit_and_report(backend)
        failpoint.enable(name, "panic")
        defrag_task = asyncio.create_task(backend.defrag())
        await asyncio.sleep(0)
        child.write_records(backend)
        await child.commit_and_report(backend)
        await defrag_task

    check_recovered_database(
        tmp_path,
        run_child_until_crash(tmp_path, run_in_child, FAILPOINT_EXIT_CODE),
        allow_later=True,
    )


@pytest.mark.parametrize("step", ["copied", "opened", "renamed", "renamed both", "after"])
def test_database_survives_crash_at_each_defrag_step(tmp_path: Path, step: str) -> None:
    async def run_in_child(child: ChildProcessBackendWriter) -> None:
        backend = child.open_backend()
        child.write_records(backend)
        await child.commit_and_report(backend)
        patch_defrag_to_exit(step)
        await backend.defrag()
        child.write_records(backend)
        await child.commit_and_report(backend)
        exit_now()

    reported = run_child_until_crash(tmp_path, run_in_child, PATCH_EXIT_CODE)
    assert reported == (100 if step == "after" else 50)
    check_recovered_database(tmp_path, reported)


def patch_defrag_to_exit(step: str) -> None:
    """Make the process exit when defragmentation reaches ``step``. Only call this in a child
    process."""
    if step == "copied":
        os.fsync = exit_now
    elif step == "opened":
        defrag.DefragJob.apply_backlog = exit_now
    elif step == "renamed":
        rename = Path.rename
        renamed: list[Path] = []

        def exit_on_second_rename(self: Path, target: Path) -> Path:
            if renamed:
                exit_now()
            renamed.append(target)
            return rename(self, target)

        Path.rename = exit_on_second_rename
    elif step == "renamed both":
        defrag.fsync_directory = exit_now


def test_database_survives_sigkill_during_commits_and_defrag(tmp_path: Path) -> None:
    """The child is killed at an arbitrary point shortly after a given number of commits."""
    for commits in range(1, 8):
        directory = tmp_path / str(commits)
        directory.mkdir()

        async def run_in_child(child: ChildProcessBackendWriter, commits: int = commits) -> None:
            backend = child.open_backend()
            defrag_task: asyncio.Task[None] | None = None
            while True:
                child.write_records(backend)
                await child.commit_and_report(backend)
                if child.index == commits * 50:
                    asyncio.get_running_loop().call_later(0.002 * commits, os.kill, os.getpid(), 9)
                if defrag_task is None or defrag_task.done():
                    defrag_task = asyncio.create_task(backend.defrag())

        check_recovered_database(
            directory, run_child_until_crash(directory, run_in_child, -9), allow_later=True
        )


@async_test
async def test_defrag_fsyncs_copy_before_rename(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The order of the fsync and the rename only matters after a power loss. Killing a process
    would not reveal a mistake, so this test records the calls instead."""
    order: list[str] = []
    fsync, rename, sync = os.fsync, Path.rename, database_module.fsync_directory

    def record_fsync(fd: int) -> None:
        order.append("fsync " + Path(os.readlink(f"/proc/self/fd/{fd}")).name)
        fsync(fd)

    def record_rename(self: Path, target: Path) -> Path:
        order.append(f"rename {self.name}")
        return rename(self, target)

    def record_directory_sync(path: Path) -> None:
        order.append("sync directory")
        sync(path)

    backend = Backend(tmp_path / "kvorum.mdb", loop=asyncio.get_running_loop())
    backend.put("meta", b"a", b"1")
    await backend.commit()
    monkeypatch.setattr(os, "fsync", record_fsync)
    monkeypatch.setattr(Path, "rename", record_rename)
    monkeypatch.setattr(defrag, "fsync_directory", record_directory_sync)
    await backend.defrag()
    monkeypatch.undo()
    backend.close()
    assert order == [
        "fsync kvorum.mdb.defrag",
        "rename kvorum.mdb.defrag",
        "rename kvorum.mdb.defrag-lock",
        "sync directory",
        f"fsync {tmp_path.name}",
    ]
