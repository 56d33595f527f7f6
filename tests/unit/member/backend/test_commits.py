"""Layers, commits, and what happens when a commit is impossible."""

from __future__ import annotations

import asyncio
import gc
import sys
import threading
from pathlib import Path
from typing import Any

import lmdb
import pytest

from kvorum.common import failpoint
from kvorum.member.backend import (
    Backend,
    BackendError,
    Bucket,
    CommitError,
    ReadView,
    ViewLostError,
)
from kvorum.member.backend.backend import RECORD_COST
from kvorum.member.backend.committer import Batches
from kvorum.member.backend.database import Database, Sizes
from tests.harness.databases import COMMIT_POINTS, content_on_disk, run


class Gate:
    """Holds the commit thread until opened."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.entered = threading.Semaphore(0)
        self.open = threading.Semaphore(0)
        write = Database.write

        def gated(database: Database, batches: Batches) -> Sizes:
            self.entered.release()
            assert self.open.acquire(timeout=20)
            return write(database, batches)

        monkeypatch.setattr(Database, "write", gated)


def test_reads_see_all_three_layers(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def scenario(backend: Backend) -> None:
        gate = Gate(monkeypatch)
        gate.open.release()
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
        gate.open.release(2)
        await commit
        check_reads(backend, expected)
        await backend.commit()
        check_reads(backend, expected)

    run(tmp_path, scenario)


def check_reads(backend: Backend, expected: dict[bytes, bytes]) -> None:
    keys = [b"disk", b"frozen", b"overlay", b"gone1", b"gone2", b"never"]
    values = [expected.get(key) for key in keys]
    assert [backend.get("key", key) for key in keys] == values
    assert [backend.get_revision(key) for key in keys] == values
    assert backend.get_revisions(keys[:3]) == values[:3]
    assert backend.range("key", b"", None) == sorted(expected.items())
    assert backend.range("key", b"e", b"p", 1) == [(b"frozen", b"frozen")]


def test_a_commit_waits_for_what_was_written_before_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """One that is asked for during another is answered by the next, not by that one."""

    async def scenario(backend: Backend) -> None:
        gate = Gate(monkeypatch)
        backend.put("meta", b"a", b"1")
        first = asyncio.create_task(backend.commit())
        await asyncio.to_thread(gate.entered.acquire)
        backend.put("meta", b"b", b"1")
        second = asyncio.create_task(backend.commit())
        gate.open.release()
        await first
        with backend.read_view() as view:
            assert list(view.items("meta")) == [(b"a", b"1")]
        assert not second.done()
        gate.open.release()
        await second
        with backend.read_view() as view:
            assert list(view.items("meta")) == [(b"a", b"1"), (b"b", b"1")]
        assert backend.commits == 2
        await backend.commit()
        assert backend.commits == 2, "there was nothing to commit"

    run(tmp_path, scenario)


def test_what_is_in_memory_only_is_counted(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Until the commit that has it is on disk."""

    async def scenario(backend: Backend) -> None:
        gate = Gate(monkeypatch)
        backend.put("meta", b"a", bytes(1000))
        first = asyncio.create_task(backend.commit())
        await asyncio.to_thread(gate.entered.acquire)
        backend.put_revision(bytes(17), bytes(2000))
        assert backend.uncommitted == 3000 + 2 * RECORD_COST
        gate.open.release()
        await first
        assert backend.uncommitted == 2000 + RECORD_COST
        gate.open.release()
        await backend.commit()
        assert backend.uncommitted == 0

    run(tmp_path, scenario)


def test_a_commit_happens_by_itself_after_the_interval(tmp_path: Path) -> None:
    async def scenario(backend: Backend) -> None:
        done = asyncio.Event()
        backend.on_commit = done.set
        backend.put("meta", b"a", b"1")
        await done.wait()
        assert (backend.commits, backend.pending_ops) == (1, 0)

    run(tmp_path, scenario, batch_interval=0.01)


@pytest.mark.parametrize("how", ["put", "put_revision", "delete_revisions", "commit_soon"])
def test_a_commit_happens_early_at_the_limit_or_when_asked(tmp_path: Path, how: str) -> None:
    async def scenario(backend: Backend) -> None:
        done = asyncio.Event()
        backend.on_commit = done.set
        for i in range(9):
            backend.put_revision(b"%017d" % i, b"")
        assert backend.pending_ops == 9
        if how == "put":
            backend.put("meta", b"a", b"")
        elif how == "put_revision":
            backend.put_revision(b"9" * 17, b"")
        elif how == "delete_revisions":
            backend.delete_revisions([b"1", b"2", b"3"])
        else:
            backend.commit_soon()
            backend.commit_soon()
        await done.wait()
        assert backend.commits == 1

    run(tmp_path, scenario, batch_interval=3600, batch_limit=10)


def test_what_the_hook_puts_is_in_the_same_commit(tmp_path: Path) -> None:
    async def scenario(backend: Backend) -> None:
        index = 0

        def hook() -> None:
            backend.put("meta", b"index", b"%d" % index)

        backend.pre_commit = hook
        for index in range(1, 4):
            backend.put("meta", b"data", b"%d" % index)
            await backend.commit()
            with backend.read_view() as view:
                assert view.get("meta", b"index") == view.get("meta", b"data")
        assert backend.pending_ops == 0

    run(tmp_path, scenario)


def test_closing_waits_for_the_commit_under_way(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scenario(backend: Backend) -> None:
        gate = Gate(monkeypatch)
        backend.put("meta", b"a", b"1")
        waiting = asyncio.create_task(backend.commit())
        await asyncio.to_thread(gate.entered.acquire)
        backend.put("meta", b"b", b"2")
        waiting_longer = asyncio.create_task(backend.commit())
        await asyncio.sleep(0)
        gate.open.release(2)
        backend.close()
        await asyncio.gather(waiting, waiting_longer)
        with pytest.raises(BackendError, match="no background commits"):
            await backend.commit()
        with pytest.raises(BackendError, match="is closed"):
            await backend.in_thread(lambda: None)

    run(tmp_path, scenario)
    monkeypatch.undo()
    assert content_on_disk(tmp_path) == {b"a": b"1", b"b": b"2"}


def test_the_end_of_work_that_nobody_waits_for_is_no_complaint(tmp_path: Path) -> None:
    complaints: list[dict[str, Any]] = []

    async def scenario(backend: Backend) -> None:
        asyncio.get_running_loop().set_exception_handler(lambda _, told: complaints.append(told))
        ended = asyncio.Event()

        async def work() -> None:
            await asyncio.sleep(0)
            ended.set()
            raise BackendError("the file is closed")

        waiting = asyncio.create_task(backend.to_the_end(work()))
        await asyncio.sleep(0)
        waiting.cancel()
        backend.close()
        await ended.wait()
        await asyncio.sleep(0)

    run(tmp_path, scenario)
    gc.collect()
    assert not complaints


class BrokenDisk:
    """Makes commits fail as a full disk would."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        def fail(database: Database, batches: Batches) -> Sizes:
            raise lmdb.DiskError("mdb_txn_commit: No space left on device", 28)

        monkeypatch.setattr(Database, "write", fail)


def test_a_failed_commit_is_told_to_everybody_and_is_the_last(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scenario(backend: Backend) -> None:
        fatal: list[CommitError] = []
        backend.on_fatal = fatal.append
        backend.put("meta", b"a", b"1")
        await backend.commit()
        BrokenDisk(monkeypatch)
        backend.put("meta", b"a", b"2")
        waiting = [asyncio.create_task(backend.commit()) for _ in range(3)]
        results = await asyncio.gather(*waiting, return_exceptions=True)
        assert all(isinstance(result, CommitError) for result in results)
        assert len(fatal) == 1
        assert "No space left on device" in str(fatal[0])
        assert str(tmp_path) in str(fatal[0])
        assert backend.get("meta", b"a") == b"2"
        monkeypatch.undo()
        backend.put("meta", b"a", b"3")
        with pytest.raises(CommitError):
            await backend.commit()
        with pytest.raises(CommitError):
            backend.close()
        assert len(fatal) == 1

    run(tmp_path, scenario)
    assert content_on_disk(tmp_path) == {b"a": b"1"}


SMALL_MAP = 256 << 10


def test_the_map_grows_while_closing(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def scenario(backend: Backend) -> None:
        gate = Gate(monkeypatch)
        backend.put("meta", b"a", bytes(4 * SMALL_MAP))
        commit = asyncio.create_task(backend.commit())
        await asyncio.to_thread(gate.entered.acquire)
        gate.open.release(20)
        backend.close()
        await commit

    run(tmp_path, scenario, map_size=SMALL_MAP)
    monkeypatch.undo()
    assert content_on_disk(tmp_path) == {b"a": bytes(4 * SMALL_MAP)}


def test_a_view_is_lost_when_the_map_grows(tmp_path: Path) -> None:
    async def scenario(backend: Backend) -> None:
        for i in range(3):
            backend.put("meta", b"%d" % i, b"v")
        await backend.commit()
        view = backend.read_view()
        chunks = view.chunks("meta", 1)
        assert next(chunks) == [(b"0", b"v")]
        backend.put("meta", b"big", bytes(4 * SMALL_MAP))
        await backend.commit()
        with pytest.raises(ViewLostError):
            next(chunks)
        with pytest.raises(ViewLostError):
            view.get("meta", b"0")
        with pytest.raises(ViewLostError):
            view.count("meta")
        view.close()

    run(tmp_path, scenario, map_size=SMALL_MAP)


def test_what_is_read_is_read_again_when_the_map_grows(tmp_path: Path) -> None:
    async def scenario(backend: Backend) -> None:
        loop, grown, counts = asyncio.get_running_loop(), threading.Event(), []

        async def grow() -> None:
            backend.put("meta", b"big", bytes(4 * SMALL_MAP))
            await backend.commit()
            grown.set()

        def read(view: ReadView) -> int:
            if not grown.is_set():
                asyncio.run_coroutine_threadsafe(grow(), loop)
                assert grown.wait(30)
            counts.append(view.count("meta"))
            return counts[-1]

        assert await backend.read_committed(read) == 1
        assert counts == [1]

    run(tmp_path, scenario, map_size=SMALL_MAP)


def test_reading_on_after_a_commit_is_an_error_and_not_a_crash(tmp_path: Path) -> None:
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

    run(tmp_path, scenario)


def test_a_view_that_is_closed_during_a_read_is_closed_by_its_reader(tmp_path: Path) -> None:
    async def scenario(backend: Backend) -> None:
        backend.put("meta", b"a", b"1")
        await backend.commit()
        view = backend.read_view()
        with view._reading() as txn:
            view.close()
            assert txn.get(b"a", db=backend.database.dbs[Bucket.META])
            assert backend.database.views == 1
        assert backend.database.views == 0
        view.close()
        view.lose()

    run(tmp_path, scenario)


def test_sizes_are_those_of_the_last_commit(tmp_path: Path) -> None:
    async def scenario(backend: Backend) -> None:
        empty = backend.size()
        assert backend.size_in_use() <= empty
        for i in range(1000):
            backend.put("meta", b"%d" % i, bytes(1000))
        assert backend.size() == empty
        await backend.commit()
        assert backend.size() == (tmp_path / "kvorum.mdb").stat().st_size
        full = backend.size_in_use()
        assert 1_000_000 < full <= backend.size() < 2_000_000
        for i in range(1000):
            backend.delete("meta", b"%d" % i)
        await backend.commit()
        assert backend.size() >= full
        assert backend.size_in_use() < 100_000
        sizes = backend.size(), backend.size_in_use()
        backend.close()
        again = Backend(tmp_path / "kvorum.mdb")
        assert (again.size(), again.size_in_use()) == sizes
        again.close()

    run(tmp_path, scenario)


def test_every_failpoint_of_a_commit_is_passed(tmp_path: Path) -> None:
    async def scenario(backend: Backend) -> None:
        backend.put("meta", b"a", b"1")
        await backend.commit()
        for name in COMMIT_POINTS:
            assert failpoint.status(name)[1] == 1, name

    try:
        for name in COMMIT_POINTS:
            failpoint.enable(name, "return")
        run(tmp_path, scenario)
    finally:
        failpoint.disable_all()


_READER = """
import sys
from pathlib import Path
from kvorum.member.backend.foreign import foreign_view
with foreign_view(Path(sys.argv[1]), int(sys.argv[2])) as view:
    for _ in range(2):
        print(len(list(view.items("meta"))), flush=True)
        sys.stdin.readline()
"""


@pytest.mark.parametrize("end", ["asked", "killed"])
def test_another_process_reads_beside(tmp_path: Path, end: str) -> None:
    """It sees one moment; when it is gone, however it went, its pages are free."""

    async def scenario(backend: Backend) -> None:
        for i in range(3):
            backend.put("meta", b"%d" % i, b"v")
        await backend.commit()
        arguments = (str(backend.path), str(backend.database.map_size))
        reader = await asyncio.create_subprocess_exec(
            *(sys.executable, "-c", _READER, *arguments),
            stdin=asyncio.subprocess.PIPE,
            stdout=asyncio.subprocess.PIPE,
        )
        assert reader.stdout is not None
        assert reader.stdin is not None
        assert await reader.stdout.readline() == b"3\n"
        own = backend.database.env.readers().count("\n") - 1
        backend.put("meta", b"4", b"v")
        await backend.commit()
        reader.stdin.write(b"\n")
        assert await reader.stdout.readline() == b"3\n"
        if end == "killed":
            reader.kill()
        else:
            reader.stdin.write(b"\n")
        await reader.wait()
        backend.forget_dead_readers()
        assert backend.database.env.readers().count("\n") - 1 == own - 1

    run(tmp_path, scenario)
