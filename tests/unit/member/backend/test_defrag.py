"""Tests for defragmentation with concurrent reads and writes, and for its failure modes."""

from __future__ import annotations

import asyncio
import os
import threading
from pathlib import Path
from typing import Any

import lmdb
import pytest

from harness.backend_helpers import observe_backend, read_meta_bucket, run_with_backend
from harness.polling import HANG_SECONDS
from kvorum._common import failpoint
from kvorum._member.backend import Backend, BackendError, Bucket, CommitError, DefragError, defrag
from kvorum._member.backend.bulk_load import write_database
from kvorum._member.backend.committer import CommitBatches
from kvorum._member.backend.database import Database, DatabaseSizes
from kvorum._member.backend.defrag import DefragJob

VALUE = bytes(3000)


async def fragment_database(backend: Backend, count: int = 300) -> dict[bytes, bytes]:
    """Write `count` keys and delete 90% of them, so that most of the file is free space."""
    for i in range(count):
        backend.put("meta", b"%d" % i, VALUE)
    await backend.commit()
    for i in range(count):
        if i % 10:
            backend.delete("meta", b"%d" % i)
    await backend.commit()
    return dict(backend.range("meta", b"", None))


class DefragBreakpoint:
    """Blocks a thread on entry to a `DefragJob` method until the test resumes it."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch, name: str) -> None:
        self.reached = threading.Event()
        self.resume = threading.Event()
        method = getattr(DefragJob, name)

        def paused_method(job: DefragJob, *args: Any) -> Any:
            self.reached.set()
            assert self.resume.wait(HANG_SECONDS)
            return method(job, *args)

        monkeypatch.setattr(DefragJob, name, paused_method)


def list_file_names(path: Path) -> list[str]:
    return sorted(file.name for file in path.iterdir())


def test_defrag_shrinks_file_and_preserves_data(tmp_path: Path) -> None:
    async def scenario(backend: Backend) -> None:
        expected = await fragment_database(backend)
        before = backend.size()
        reported_sizes: list[int] = []
        observe_backend(backend, after_commit=lambda: reported_sizes.append(backend.size()))
        await backend.defrag()
        assert backend.size() == backend.size_in_use() < before / 5
        assert reported_sizes[-1] == backend.size()
        assert (tmp_path / "kvorum.mdb").stat().st_size == backend.size()
        assert dict(backend.range("meta", b"", None)) == expected
        backend.put("meta", b"after", b"1")
        await backend.commit()
        await backend.defrag()
        assert backend.get("meta", b"after") == b"1"

    run_with_backend(tmp_path, scenario)
    assert read_meta_bucket(tmp_path)[b"after"] == b"1"
    assert list_file_names(tmp_path) == ["kvorum.mdb", "kvorum.mdb-lock"]


@pytest.mark.parametrize("stage", ["make_copy", "apply_backlog", "install_copy"])
def test_reads_and_writes_continue_at_every_stage(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, stage: str
) -> None:
    async def scenario(backend: Backend) -> None:
        expected = await fragment_database(backend)
        gate = DefragBreakpoint(monkeypatch, stage)
        defrag_task = asyncio.create_task(backend.defrag())
        backend.put("meta", b"0", b"during")
        backend.delete("meta", b"10")
        await asyncio.to_thread(gate.reached.wait, 20)
        backend.put("meta", b"new", b"during")
        backend.delete("meta", b"20")
        expected |= {b"0": b"during", b"new": b"during"}
        del expected[b"10"], expected[b"20"]
        assert dict(backend.range("meta", b"", None)) == expected
        commit = asyncio.create_task(backend.commit())
        if stage == "make_copy":
            await commit
        gate.resume.set()
        await asyncio.gather(commit, defrag_task)
        assert dict(backend.range("meta", b"", None)) == expected
        with backend.read_view() as view:
            assert dict(view.items("meta")) == expected

    run_with_backend(tmp_path, scenario)
    monkeypatch.undo()
    assert read_meta_bucket(tmp_path)[b"new"] == b"during"


def test_open_view_survives_defrag(tmp_path: Path) -> None:
    async def scenario(backend: Backend) -> None:
        expected = await fragment_database(backend)
        old = backend.database
        with backend.read_view() as view:
            items = view.items("meta")
            first = next(items)
            await backend.defrag()
            backend.put("meta", b"0", b"later")
            await backend.commit()
            assert dict([first, *items]) == expected
            assert old.view_count == 1
            assert not old.closed.is_set()
        assert old.view_count == 0
        assert old.closed.wait(HANG_SECONDS), "the old file must close with its last view"

    run_with_backend(tmp_path, scenario)


def test_defrag_aborts_cleanly_when_backlog_exceeds_limit(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scenario(backend: Backend) -> None:
        expected = await fragment_database(backend)
        before = backend.size()
        monkeypatch.setattr(defrag, "MAX_BACKLOG_BYTES", 10_000)
        gate = DefragBreakpoint(monkeypatch, "make_copy")
        defrag_task = asyncio.create_task(backend.defrag())
        await asyncio.to_thread(gate.reached.wait, 20)
        for i in range(4):
            backend.put("meta", b"big%d" % i, VALUE)
            await backend.commit()
            expected[b"big%d" % i] = VALUE
        gate.resume.set()
        with pytest.raises(DefragError, match="too much was written"):
            await defrag_task
        assert backend.size() >= before
        assert list_file_names(tmp_path) == ["kvorum.mdb", "kvorum.mdb-lock"]
        monkeypatch.undo()
        await backend.defrag()
        assert dict(backend.range("meta", b"", None)) == expected

    run_with_backend(tmp_path, scenario)


@pytest.mark.interpreted_only
def test_defrag_catches_up_with_continuous_writes_in_rounds(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Writes made during defragmentation are copied to the new file in rounds. Another round is
    needed if the remaining backlog is too large to copy while commits are paused."""

    async def scenario(backend: Backend) -> None:
        await fragment_database(backend)
        rounds = []
        catch_up = DefragJob.apply_backlog
        loop = asyncio.get_running_loop()

        def catch_up_under_load(job: DefragJob, backlog: Any) -> None:
            rounds.append(len(backlog))
            if len(rounds) < limit:
                backend_write = asyncio.run_coroutine_threadsafe(
                    write_and_commit(len(rounds)), loop
                )
                backend_write.result(HANG_SECONDS)
            catch_up(job, backlog)

        async def write_and_commit(number: int) -> None:
            backend.put("meta", b"round", b"%d" % number)
            await backend.commit()

        monkeypatch.setattr(defrag, "FINAL_BACKLOG_BYTES", 1)
        monkeypatch.setattr("kvorum._member.backend.backend.FINAL_BACKLOG_BYTES", 1)
        monkeypatch.setattr(DefragJob, "apply_backlog", catch_up_under_load)
        gate = DefragBreakpoint(monkeypatch, "make_copy")

        async def defrag_with_one_commit() -> None:
            gate.resume.clear()
            defrag_task = asyncio.create_task(backend.defrag())
            await asyncio.to_thread(gate.reached.wait, 20)
            await write_and_commit(0)
            gate.resume.set()
            await defrag_task

        limit = 4
        await defrag_with_one_commit()
        assert rounds == [1, 1, 1, 1, 0]
        assert backend.get("meta", b"round") == b"3"
        rounds.clear()
        limit = 1000
        with pytest.raises(DefragError, match="writes arrived faster"):
            await defrag_with_one_commit()

    run_with_backend(tmp_path, scenario)


def test_defrag_hits_all_its_failpoints(tmp_path: Path) -> None:
    async def scenario(backend: Backend) -> None:
        await backend.defrag()
        assert failpoint.get_failpoint_status("defragBeforeCopy")[1] == 1
        assert failpoint.get_failpoint_status("defragBeforeRename")[1] == 1

    try:
        failpoint.enable("defragBeforeCopy", "return")
        failpoint.enable("defragBeforeRename", "return")
        run_with_backend(tmp_path, scenario)
    finally:
        failpoint.disable_all()


def test_close_right_after_rename_commits_to_new_file(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Once the new file has replaced the old one, writes must go to the new file, even if the event
    loop has not been notified of the rename yet."""

    async def scenario(backend: Backend) -> None:
        await fragment_database(backend)
        renamed, resume = threading.Event(), threading.Event()
        install = DefragJob.install_copy

        def install_and_pause(job: DefragJob) -> None:
            install(job)
            renamed.set()
            assert resume.wait(HANG_SECONDS)

        monkeypatch.setattr(DefragJob, "install_copy", install_and_pause)
        defrag_task = asyncio.create_task(backend.defrag())
        await asyncio.to_thread(renamed.wait, 20)
        backend.put("meta", b"last", b"1")
        resume.set()
        backend.close()
        await defrag_task

    run_with_backend(tmp_path, scenario)
    monkeypatch.undo()
    assert read_meta_bucket(tmp_path)[b"last"] == b"1"
    assert (tmp_path / "kvorum.mdb").stat().st_size < 300_000


def test_directory_fsync_failure_after_rename_is_fatal(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scenario(backend: Backend) -> None:
        expected = await fragment_database(backend)
        fatal_errors: list[CommitError] = []
        observe_backend(backend, on_fatal_error=fatal_errors.append)

        def failing_fsync(_: Path) -> None:
            raise OSError(5, "Input/output error")

        monkeypatch.setattr(defrag, "fsync_directory", failing_fsync)
        await backend.defrag()
        assert "Input/output error" in str(fatal_errors[0])
        assert dict(backend.range("meta", b"", None)) == expected
        with pytest.raises(CommitError):
            await backend.commit()
        with pytest.raises(CommitError):
            backend.close()

    run_with_backend(tmp_path, scenario)


def test_failed_rename_leaves_database_usable(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scenario(backend: Backend) -> None:
        expected = await fragment_database(backend)

        def failing_rename(self: Path, target: Path) -> Path:
            raise OSError(28, "No space left on device")

        monkeypatch.setattr(Path, "rename", failing_rename)
        with pytest.raises(DefragError, match="No space left"):
            await backend.defrag()
        monkeypatch.undo()
        backend.put("meta", b"after", b"1")
        await backend.commit()
        assert dict(backend.range("meta", b"", None)) == expected | {b"after": b"1"}

    run_with_backend(tmp_path, scenario)


def test_leftover_files_are_removed_on_open(tmp_path: Path) -> None:
    for name in ("kvorum.mdb.defrag", "kvorum.mdb.defrag-lock"):
        (tmp_path / name).write_bytes(b"half a copy")
    Backend(tmp_path / "kvorum.mdb").close()
    assert list_file_names(tmp_path) == ["kvorum.mdb", "kvorum.mdb-lock"]


def test_failed_commit_aborts_defrag(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def scenario(backend: Backend) -> None:
        await fragment_database(backend)
        gate = DefragBreakpoint(monkeypatch, "make_copy")
        defrag_task = asyncio.create_task(backend.defrag())
        await asyncio.to_thread(gate.reached.wait, 20)
        write = Database.write

        def failing_write(database: Database, batches: CommitBatches) -> DatabaseSizes:
            if database is backend.database:
                raise lmdb.DiskError("mdb_txn_commit: Input/output error", 5)
            return write(database, batches)

        monkeypatch.setattr(Database, "write", failing_write)
        backend.put("meta", b"a", b"1")
        with pytest.raises(CommitError):
            await backend.commit()
        gate.resume.set()
        with pytest.raises(CommitError):
            await defrag_task
        with pytest.raises(CommitError):
            backend.close()

    run_with_backend(tmp_path, scenario)
    assert list_file_names(tmp_path) == ["kvorum.mdb", "kvorum.mdb-lock"]


def test_failed_write_to_new_file_leaves_database_usable(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scenario(backend: Backend) -> None:
        await fragment_database(backend)
        gate = DefragBreakpoint(monkeypatch, "make_copy")
        defrag_task = asyncio.create_task(backend.defrag())
        await asyncio.to_thread(gate.reached.wait, 20)
        backend.put("meta", b"a", b"1")
        await backend.commit()
        write = Database.write

        def failing_write(database: Database, batches: CommitBatches) -> DatabaseSizes:
            if database is not backend.database:
                raise lmdb.DiskError("mdb_txn_commit: No space left on device", 28)
            return write(database, batches)

        monkeypatch.setattr(Database, "write", failing_write)
        gate.resume.set()
        with pytest.raises(DefragError, match="No space left on device"):
            await defrag_task
        backend.put("meta", b"a", b"2")
        await backend.commit()

    run_with_backend(tmp_path, scenario)
    assert read_meta_bucket(tmp_path)[b"a"] == b"2"
    assert list_file_names(tmp_path) == ["kvorum.mdb", "kvorum.mdb-lock"]


def test_background_fsync_error_is_propagated(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    sync_failed = threading.Event()

    def failing_fdatasync(fd: int) -> None:
        sync_failed.set()
        raise OSError(5, "Input/output error")

    monkeypatch.setattr(os, "fdatasync", failing_fdatasync)
    with (
        (tmp_path / "copy").open("wb") as file,
        pytest.raises(OSError, match="Input/output error"),
        defrag.fsync_in_background(file.fileno()),
    ):
        assert sync_failed.wait(HANG_SECONDS)


class TestReplaceDatabase:
    """Tests for replacing the database with a received snapshot."""

    def test_replace_discards_all_old_content(self, tmp_path: Path) -> None:
        batches = [
            (Bucket.KEY, [(b"%017d" % i, b"v" * 100) for i in range(3000)]),
            (Bucket.AUTH_USERS, [(b"u" * 600, b"user")]),
            (Bucket.META, [(b"a", b"new")]),
        ]
        received = tmp_path / "received"

        async def scenario(backend: Backend) -> None:
            old = await fragment_database(backend)
            backend.put("meta", b"uncommitted", b"1")
            write_database(received, batches)
            with backend.read_view() as view:
                await backend.replace(received, None)
                assert dict(view.items("meta")) == old
            assert backend.range("meta", b"", None) == [(b"a", b"new")]
            assert backend.get("authUsers", b"u" * 600) == b"user"
            assert len(backend.range("key", b"", None)) == 3000
            backend.put("meta", b"b", b"newer")
            await backend.commit()

        run_with_backend(tmp_path, scenario)
        assert read_meta_bucket(tmp_path) == {b"a": b"new", b"b": b"newer"}
        assert list_file_names(tmp_path) == ["kvorum.mdb", "kvorum.mdb-lock"]

    def test_replace_invalidates_record_cache(self, tmp_path: Path) -> None:
        """The leader's database may have different records at the same revisions."""
        revs = [b"%017d" % i for i in range(100)]
        received = tmp_path / "received"

        async def scenario(backend: Backend) -> None:
            for rev in revs:
                backend.put_revision(rev, b"ours")
            await backend.commit()
            assert backend.get_revisions(revs, 1 << 30, cached=True) == [b"ours"] * len(revs)
            write_database(received, [(Bucket.KEY, [(rev, b"theirs") for rev in revs])])
            await backend.replace(received, None)
            assert backend.get_revisions(revs, 1 << 30, cached=True) == [b"theirs"] * len(revs)

        run_with_backend(tmp_path, scenario)

    def test_close_during_replace_keeps_new_database(
        self, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        async def scenario(backend: Backend) -> None:
            await fragment_database(backend)
            write_database(tmp_path / "received", [(Bucket.META, [(b"a", b"new")])])
            rename_started, resume = threading.Event(), threading.Event()
            rename = Path.rename

            def slow_rename(self: Path, target: Path) -> Path:
                rename_started.set()
                assert resume.wait(HANG_SECONDS)
                return rename(self, target)

            monkeypatch.setattr(Path, "rename", slow_rename)
            replace_task = asyncio.create_task(backend.replace(tmp_path / "received", None))
            await asyncio.to_thread(rename_started.wait, 20)
            threading.Timer(0.05, resume.set).start()
            backend.close()
            with pytest.raises(BackendError, match="was closed while it was being replaced"):
                await replace_task

        run_with_backend(tmp_path, scenario)
        monkeypatch.undo()
        assert read_meta_bucket(tmp_path) == {b"a": b"new"}
