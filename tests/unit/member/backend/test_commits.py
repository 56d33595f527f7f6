"""Tests for the backend's write buffers, commits, and commit failures."""

from __future__ import annotations

import asyncio
import gc
import sys
import threading
from pathlib import Path
from typing import Any

import lmdb
import pytest

from harness.backend_helpers import (
    COMMIT_FAILPOINTS,
    observe_backend,
    read_meta_bucket,
    run_with_backend,
)
from harness.polling import HANG_SECONDS
from kvorum._common import failpoint
from kvorum._member.backend import (
    Backend,
    BackendError,
    Bucket,
    CommitError,
    ReadView,
    ViewClosedError,
)
from kvorum._member.backend.backend import RECORD_OVERHEAD_BYTES
from kvorum._member.backend.committer import SMALL_COMMIT_BYTES, CommitBatches
from kvorum._member.backend.database import Database, DatabaseSizes


class CommitGate:
    """Blocks the commit thread at each write until the test lets it continue."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.entered = threading.Semaphore(0)
        self.permits = threading.Semaphore(0)
        write = Database.write

        def gated_write(database: Database, batches: CommitBatches) -> DatabaseSizes:
            self.entered.release()
            assert self.permits.acquire(timeout=HANG_SECONDS)
            return write(database, batches)

        monkeypatch.setattr(Database, "write", gated_write)


def test_reads_see_all_three_layers(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def scenario(backend: Backend) -> None:
        gate = CommitGate(monkeypatch)
        gate.permits.release()
        for key in (b"disk", b"frozen", b"overlay", b"gone1", b"gone2"):
            backend.put("key", key, b"disk")
        await backend.commit()
        assert gate.entered.acquire(timeout=0)
        backend.put("key", b"frozen", b"frozen")
        backend.put("key", b"overlay", b"frozen")
        backend.delete("key", b"gone1")
        backend.put("auth", b"other", b"frozen")
        commit = asyncio.create_task(backend.commit())
        await asyncio.to_thread(gate.entered.acquire)
        backend.put("key", b"overlay", b"overlay")
        backend.delete("key", b"gone2")
        backend.put("auth", b"other", b"overlay")
        assert backend.range("auth", b"", None) == [(b"other", b"overlay")]
        expected = {b"disk": b"disk", b"frozen": b"frozen", b"overlay": b"overlay"}
        check_reads(backend, expected)
        gate.permits.release(2)
        await commit
        check_reads(backend, expected)
        await backend.commit()
        check_reads(backend, expected)

    run_with_backend(tmp_path, scenario)


def check_reads(backend: Backend, expected: dict[bytes, bytes]) -> None:
    keys = [b"disk", b"frozen", b"overlay", b"gone1", b"gone2", b"never"]
    values = [expected.get(key) for key in keys]
    assert [backend.get("key", key) for key in keys] == values
    assert [backend.get_revision(key) for key in keys] == values
    assert backend.get_revisions(keys[:3], 1 << 30) == values[:3]
    assert backend.range("key", b"", None) == sorted(expected.items())
    assert backend.range("key", b"e", b"p", 1) == [(b"frozen", b"frozen")]


def test_commit_waits_for_all_earlier_writes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """If a commit is requested while one is already in progress, the caller has to wait for the
    next commit to finish."""

    async def scenario(backend: Backend) -> None:
        gate = CommitGate(monkeypatch)
        backend.put("meta", b"a", b"1")
        first = asyncio.create_task(backend.commit())
        await asyncio.to_thread(gate.entered.acquire)
        backend.put("meta", b"b", b"1")
        second = asyncio.create_task(backend.commit())
        gate.permits.release()
        await first
        with backend.read_view() as view:
            assert list(view.items("meta")) == [(b"a", b"1")]
        assert not second.done()
        gate.permits.release()
        await second
        with backend.read_view() as view:
            assert list(view.items("meta")) == [(b"a", b"1"), (b"b", b"1")]
        assert backend.commit_count == 2
        await backend.commit()
        assert backend.commit_count == 2, "there was nothing to commit"

    run_with_backend(tmp_path, scenario)


def test_uncommitted_bytes_are_counted(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A write is counted as uncommitted until the commit that contains it has reached the disk."""

    async def scenario(backend: Backend) -> None:
        gate = CommitGate(monkeypatch)
        backend.put("meta", b"a", bytes(1000))
        first = asyncio.create_task(backend.commit())
        await asyncio.to_thread(gate.entered.acquire)
        backend.put_revision(bytes(17), bytes(2000))
        assert backend.uncommitted_bytes == 3000 + 2 * RECORD_OVERHEAD_BYTES
        gate.permits.release()
        await first
        assert backend.uncommitted_bytes == 2000 + RECORD_OVERHEAD_BYTES
        gate.permits.release()
        await backend.commit()
        assert backend.uncommitted_bytes == 0

    run_with_backend(tmp_path, scenario)


def test_commit_runs_automatically_after_batch_interval(tmp_path: Path) -> None:
    async def scenario(backend: Backend) -> None:
        committed = asyncio.Event()
        observe_backend(backend, after_commit=committed.set)
        backend.put("meta", b"a", b"1")
        await committed.wait()
        assert (backend.commit_count, backend.pending_ops) == (1, 0)

    run_with_backend(tmp_path, scenario, batch_interval=0.01)


@pytest.mark.parametrize("trigger", ["put", "put_revision", "delete_revisions", "commit_soon"])
def test_commit_runs_early_at_batch_limit_or_on_request(tmp_path: Path, trigger: str) -> None:
    async def scenario(backend: Backend) -> None:
        committed = asyncio.Event()
        observe_backend(backend, after_commit=committed.set)
        for i in range(9):
            backend.put_revision(b"%017d" % i, b"")
        assert backend.pending_ops == 9
        if trigger == "put":
            backend.put("meta", b"a", b"")
        elif trigger == "put_revision":
            backend.put_revision(b"9" * 17, b"")
        elif trigger == "delete_revisions":
            backend.delete_revisions([b"1", b"2", b"3"])
        else:
            backend.commit_soon()
            backend.commit_soon()
        await committed.wait()
        assert backend.commit_count == 1

    run_with_backend(tmp_path, scenario, batch_interval=3600, batch_limit=10)


def count_intervals_until_commit(backend: Backend) -> int:
    """Let the committer's timer expire until it starts a commit."""
    committer, count = backend._committer, 0
    while backend.pending_ops:
        assert count < 100
        committer._timer.cancel()
        committer._on_timer()
        count += 1
    return count


@pytest.mark.parametrize(
    ("extra_intervals", "size", "expected"), [(0, 1, 1), (9, 1, 10), (9, SMALL_COMMIT_BYTES, 1)]
)
def test_only_small_commits_are_delayed(
    tmp_path: Path, extra_intervals: int, size: int, expected: int
) -> None:
    async def scenario(backend: Backend) -> None:
        backend.delay_small_commits(extra_intervals)
        for _ in range(2):
            backend.put("meta", b"a", bytes(size))
            assert count_intervals_until_commit(backend) == expected
            await backend.wait_until_committed()

    run_with_backend(tmp_path, scenario, batch_interval=3600)


def test_small_commit_is_not_delayed_for_caller_that_waits(tmp_path: Path) -> None:
    async def scenario(backend: Backend) -> None:
        backend.delay_small_commits(9)
        backend.put("meta", b"a", b"1")
        waiter = asyncio.create_task(backend.wait_until_committed())
        await asyncio.sleep(0)
        assert count_intervals_until_commit(backend) == 1
        await waiter

    run_with_backend(tmp_path, scenario, batch_interval=3600)


def test_pre_commit_hook_writes_join_same_commit(tmp_path: Path) -> None:
    async def scenario(backend: Backend) -> None:
        index = 0

        def on_pre_commit() -> None:
            backend.put("meta", b"index", b"%d" % index)

        observe_backend(backend, before_commit=on_pre_commit)
        for index in range(1, 4):
            backend.put("meta", b"data", b"%d" % index)
            await backend.commit()
            with backend.read_view() as view:
                assert view.get("meta", b"index") == view.get("meta", b"data")
        assert backend.pending_ops == 0

    run_with_backend(tmp_path, scenario)


def test_close_waits_for_commit_in_progress(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scenario(backend: Backend) -> None:
        gate = CommitGate(monkeypatch)
        backend.put("meta", b"a", b"1")
        first_commit = asyncio.create_task(backend.commit())
        await asyncio.to_thread(gate.entered.acquire)
        backend.put("meta", b"b", b"2")
        second_commit = asyncio.create_task(backend.commit())
        await asyncio.sleep(0)
        gate.permits.release(2)
        backend.close()
        await asyncio.gather(first_commit, second_commit)
        with pytest.raises(BackendError, match="no background commits"):
            await backend.commit()
        with pytest.raises(BackendError, match="is closed"):
            await backend.run_in_thread(lambda: None)

    run_with_backend(tmp_path, scenario)
    monkeypatch.undo()
    assert read_meta_bucket(tmp_path) == {b"a": b"1", b"b": b"2"}


def test_abandoned_job_failure_is_not_reported_to_event_loop(tmp_path: Path) -> None:
    loop_errors: list[dict[str, Any]] = []

    async def scenario(backend: Backend) -> None:
        asyncio.get_running_loop().set_exception_handler(
            lambda _, context: loop_errors.append(context)
        )
        ended = asyncio.Event()

        async def failing_job() -> None:
            await asyncio.sleep(0)
            ended.set()
            raise BackendError("the file is closed")

        waiter = asyncio.create_task(backend.run_shielded(failing_job()))
        await asyncio.sleep(0)
        waiter.cancel()
        backend.close()
        await ended.wait()
        await asyncio.sleep(0)

    run_with_backend(tmp_path, scenario)
    gc.collect()
    assert not loop_errors


class FullDiskFault:
    """Makes commits fail as if the disk were full."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        def failing_write(database: Database, batches: CommitBatches) -> DatabaseSizes:
            raise lmdb.DiskError("mdb_txn_commit: No space left on device", 28)

        monkeypatch.setattr(Database, "write", failing_write)


def test_failed_commit_fails_all_waiters_and_later_commits(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scenario(backend: Backend) -> None:
        fatal_errors: list[CommitError] = []
        observe_backend(backend, on_fatal_error=fatal_errors.append)
        backend.put("meta", b"a", b"1")
        await backend.commit()
        FullDiskFault(monkeypatch)
        backend.put("meta", b"a", b"2")
        commits = [asyncio.create_task(backend.commit()) for _ in range(3)]
        results = await asyncio.gather(*commits, return_exceptions=True)
        assert all(isinstance(result, CommitError) for result in results)
        assert len(fatal_errors) == 1
        assert "No space left on device" in str(fatal_errors[0])
        assert str(tmp_path) in str(fatal_errors[0])
        assert backend.get("meta", b"a") == b"2"
        monkeypatch.undo()
        backend.put("meta", b"a", b"3")
        with pytest.raises(CommitError):
            await backend.commit()
        with pytest.raises(CommitError):
            backend.close()
        assert len(fatal_errors) == 1

    run_with_backend(tmp_path, scenario)
    assert read_meta_bucket(tmp_path) == {b"a": b"1"}


SMALL_MAP_BYTES = 256 << 10


def test_map_can_grow_during_close(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def scenario(backend: Backend) -> None:
        gate = CommitGate(monkeypatch)
        backend.put("meta", b"a", bytes(4 * SMALL_MAP_BYTES))
        commit = asyncio.create_task(backend.commit())
        await asyncio.to_thread(gate.entered.acquire)
        gate.permits.release(20)
        backend.close()
        await commit

    run_with_backend(tmp_path, scenario, map_size=SMALL_MAP_BYTES)
    monkeypatch.undo()
    assert read_meta_bucket(tmp_path) == {b"a": bytes(4 * SMALL_MAP_BYTES)}


def test_map_growth_invalidates_views(tmp_path: Path) -> None:
    async def scenario(backend: Backend) -> None:
        for i in range(3):
            backend.put("meta", b"%d" % i, b"v")
        await backend.commit()
        view = backend.read_view()
        chunks = view.chunks("meta", 1)
        assert next(chunks) == [(b"0", b"v")]
        backend.put("meta", b"big", bytes(4 * SMALL_MAP_BYTES))
        await backend.commit()
        with pytest.raises(ViewClosedError):
            next(chunks)
        with pytest.raises(ViewClosedError):
            view.get("meta", b"0")
        with pytest.raises(ViewClosedError):
            view.count("meta")
        view.close()

    run_with_backend(tmp_path, scenario, map_size=SMALL_MAP_BYTES)


def test_read_is_retried_when_map_grows(tmp_path: Path) -> None:
    async def scenario(backend: Backend) -> None:
        loop, grown, counts = asyncio.get_running_loop(), threading.Event(), []

        async def grow_map() -> None:
            backend.put("meta", b"big", bytes(4 * SMALL_MAP_BYTES))
            await backend.commit()
            grown.set()

        def count_items(view: ReadView) -> int:
            if not grown.is_set():
                asyncio.run_coroutine_threadsafe(grow_map(), loop)
                assert grown.wait(HANG_SECONDS)
            counts.append(view.count("meta"))
            return counts[-1]

        assert await backend.read_committed(count_items) == 1
        assert counts == [1]

    run_with_backend(tmp_path, scenario, map_size=SMALL_MAP_BYTES)


def test_scan_resumed_after_commit_raises_instead_of_crashing(tmp_path: Path) -> None:
    async def scenario(backend: Backend) -> None:
        for i in range(3):
            backend.put("key", b"%d" % i, b"v")
        await backend.commit()
        items = backend.scan("key")
        assert next(items) == (b"0", b"v")
        backend.put("key", b"3", b"v")
        await backend.commit()
        with pytest.raises(BackendError, match="cannot read the database"):
            next(items)

    run_with_backend(tmp_path, scenario)


def test_view_close_is_deferred_until_read_finishes(tmp_path: Path) -> None:
    async def scenario(backend: Backend) -> None:
        backend.put("meta", b"a", b"1")
        await backend.commit()
        view = backend.read_view()
        with view._lock_transaction() as txn:
            view.close()
            assert txn.get(b"a", db=backend.database.dbs[Bucket.META])
            assert backend.database.view_count == 1
        assert backend.database.view_count == 0
        view.close()
        view.force_close()

    run_with_backend(tmp_path, scenario)


def test_sizes_reflect_last_commit(tmp_path: Path) -> None:
    async def scenario(backend: Backend) -> None:
        empty_size = backend.size()
        assert backend.size_in_use() <= empty_size
        for i in range(1000):
            backend.put("meta", b"%d" % i, bytes(1000))
        assert backend.size() == empty_size
        await backend.commit()
        assert backend.size() == (tmp_path / "kvorum.mdb").stat().st_size
        full_size = backend.size_in_use()
        assert 1_000_000 < full_size <= backend.size() < 2_000_000
        for i in range(1000):
            backend.delete("meta", b"%d" % i)
        await backend.commit()
        assert backend.size() >= full_size
        assert backend.size_in_use() < 100_000
        sizes = backend.size(), backend.size_in_use()
        backend.close()
        reopened = Backend(tmp_path / "kvorum.mdb")
        assert (reopened.size(), reopened.size_in_use()) == sizes
        reopened.close()

    run_with_backend(tmp_path, scenario)


def test_commit_hits_all_its_failpoints(tmp_path: Path) -> None:
    async def scenario(backend: Backend) -> None:
        backend.put("meta", b"a", b"1")
        await backend.commit()
        for name in COMMIT_FAILPOINTS:
            assert failpoint.get_failpoint_status(name)[1] == 1, name

    try:
        for name in COMMIT_FAILPOINTS:
            failpoint.enable(name, "return")
        run_with_backend(tmp_path, scenario)
    finally:
        failpoint.disable_all()


_READER_SCRIPT = """
import sys
from pathlib import Path
from kvorum._member.backend.cross_process_reader import open_readonly_view
with open_readonly_view(Path(sys.argv[1]), int(sys.argv[2])) as view:
    for _ in range(2):
        print(len(list(view.items("meta"))), flush=True)
        sys.stdin.readline()
"""


@pytest.mark.realtime
@pytest.mark.parametrize("exit_mode", ["clean", "killed"])
def test_other_process_can_read_concurrently(tmp_path: Path, exit_mode: str) -> None:
    """The reading process sees a consistent snapshot. The snapshot's pages are released when that
    process ends, even if it is killed."""

    async def scenario(backend: Backend) -> None:
        for i in range(3):
            backend.put("meta", b"%d" % i, b"v")
        await backend.commit()
        arguments = (str(backend.path), str(backend.database.map_size))
        reader = await asyncio.create_subprocess_exec(
            *(sys.executable, "-c", _READER_SCRIPT, *arguments),
            stdin=asyncio.subprocess.PIPE,
            stdout=asyncio.subprocess.PIPE,
        )
        assert reader.stdout is not None
        assert reader.stdin is not None
        assert await reader.stdout.readline() == b"3\n"
        reader_count = backend.database.env.readers().count("\n") - 1
        backend.put("meta", b"4", b"v")
        await backend.commit()
        reader.stdin.write(b"\n")
        assert await reader.stdout.readline() == b"3\n"
        if exit_mode == "killed":
            reader.kill()
        else:
            reader.stdin.write(b"\n")
        await reader.wait()
        backend.clear_stale_readers()
        assert backend.database.env.readers().count("\n") - 1 == reader_count - 1

    run_with_backend(tmp_path, scenario)
