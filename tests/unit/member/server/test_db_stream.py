"""Tests for streaming a snapshot of the database while writes continue."""

from __future__ import annotations

import asyncio
import os
import subprocess
import threading
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest

from harness.async_runner import async_test, poll_until
from harness.polling import HANG_SECONDS
from kvorum._common.types import Index, Term
from kvorum._common.worker_processes import Worker
from kvorum._member.backend import Backend, BackendError, ReadView, ViewClosedError
from kvorum._member.server.apply.meta_bucket import write_consistent_index
from kvorum._member.server.snapshots import db_chunk_sources, db_stream
from kvorum._member.server.snapshots.db_stream import DatabaseStream, open_database_stream
from kvorum._member.snap.bolt_export import BoltExporter
from kvorum._wire.bolt.reader import BoltFile

pytestmark = pytest.mark.slow  # exports run in subprocesses

SAMPLE_RECORDS = {i.to_bytes(8, "big") + b"_" + bytes(8): b"%d" % i * 40 for i in range(20_000)}


@pytest.fixture(params=["memory", "thread", "subprocess"])
def export_mode(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> str:
    """Whether the database is exported by a thread, at once or while it is sent, or by a
    subprocess."""
    if request.param == "thread":
        monkeypatch.setattr(db_chunk_sources, "MAX_KEPT_BYTES", 0)
    if request.param == "subprocess":
        monkeypatch.setattr(db_chunk_sources, "LARGE_DATABASE_BYTES", 0)
    return str(request.param)


@pytest.fixture
def short_read_deadline(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(db_stream, "EXPECTED_BYTES_PER_SECOND", 1 << 40)


def count_readers(backend: Backend) -> int:
    """Count the LMDB readers in all processes, excluding the backend's own reader."""
    lines = backend.database.env.readers().splitlines()[1:]
    return len(lines) - 1


@asynccontextmanager
async def open_populated_backend(directory: Path) -> AsyncIterator[Backend]:
    backend = Backend(directory / "kvorum.mdb", loop=asyncio.get_running_loop())
    try:
        for rev, record in SAMPLE_RECORDS.items():
            backend.put_revision(rev, record)
        write_consistent_index(backend, Index(77), Term(5))
        yield backend
    finally:
        backend.close()


def parse_bolt_records(directory: Path, data: bytes) -> dict[bytes, bytes]:
    path = directory / "db"
    path.write_bytes(data)
    with BoltFile(path) as file:
        return dict(file.items(b"key"))


async def read_remaining(database: DatabaseStream) -> bytes:
    return b"".join([chunk async for chunk in database.chunks])


@async_test
@pytest.mark.usefixtures("export_mode")
async def test_stream_contains_only_writes_made_before_opening(tmp_path: Path) -> None:
    """Earlier writes are included even if the backend had not committed them yet. The stream's
    index, term and metadata match the contents of the streamed file."""
    async with open_populated_backend(tmp_path) as backend:
        backend.put("members", b"abc", b"{}")
        async with open_database_stream(backend) as database:
            write_consistent_index(backend, Index(78), Term(6))
            for rev in list(SAMPLE_RECORDS)[::2]:
                backend.delete("key", rev)
            await backend.commit()
            assert (database.index, database.term) == (77, 5)
            assert database.metadata.get("members", b"abc") == b"{}"
            assert list(database.metadata.range("members", b"", None)) == [(b"abc", b"{}")]
            assert list(database.metadata.range("members", b"abd", None)) == []
            data = await read_remaining(database)
            assert len(data) == database.size
            assert parse_bolt_records(tmp_path, data) == SAMPLE_RECORDS


@async_test
@pytest.mark.usefixtures("export_mode")
async def test_image_stream_is_valid_lmdb_file(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The chunk size depends on the export mode, so the test covers both modes. A database that is
    big enough to be exported by a subprocess is sent in larger chunks."""
    monkeypatch.setattr(db_chunk_sources, "IMAGE_CHUNK_BYTES", 100_000)
    monkeypatch.setattr(db_chunk_sources, "MAX_SPARSE_RATIO", 1000)
    async with open_populated_backend(tmp_path) as backend:
        async with open_database_stream(backend, image=True) as database:
            data = await read_remaining(database)
        assert (database.image, database.size) == (True, len(data))
    (tmp_path / "copy.mdb").write_bytes(data)
    copy = Backend(tmp_path / "copy.mdb")
    try:
        assert dict(copy.range("key", b"", None)) == SAMPLE_RECORDS
    finally:
        copy.close()


@async_test
async def test_exporter_runs_one_chunk_ahead_off_event_loop(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    producer_threads: list[threading.Thread] = []

    class ThreadRecordingExporter(BoltExporter):
        def iter_chunks(self):
            for chunk in super().iter_chunks():
                producer_threads.append(threading.current_thread())
                yield chunk

    monkeypatch.setattr(db_chunk_sources, "BoltExporter", ThreadRecordingExporter)
    async with (
        open_populated_backend(tmp_path) as backend,
        open_database_stream(backend) as database,
    ):
        consumed = 0
        async for _ in database.chunks:
            consumed += 1
            await asyncio.sleep(0.002)
            assert len(producer_threads) <= consumed + 1
        assert len(producer_threads) == consumed > 5
    assert threading.main_thread() not in producer_threads


async def drain_chunks(chunks: AsyncIterator[bytes]) -> None:
    async for _ in chunks:
        pass


async def wait_for_no_readers(backend: Backend) -> None:
    await poll_until(lambda: not count_readers(backend))


@async_test
@pytest.mark.usefixtures("export_mode", "short_read_deadline")
async def test_slow_reader_is_served_from_temporary_file(tmp_path: Path) -> None:
    """The read view is released even if the reader stalls. The temporary file has no name in the
    file system."""
    async with (
        open_populated_backend(tmp_path) as backend,
        open_database_stream(backend, min_view_timeout=0.1) as database,
    ):
        chunks = aiter(database.chunks)
        data = [await anext(chunks) for _ in range(3)]
        await wait_for_no_readers(backend)
        assert set(os.listdir(tmp_path)) == {"kvorum.mdb", "kvorum.mdb-lock"}
        for rev in SAMPLE_RECORDS:
            backend.delete("key", rev)
        await backend.commit()
        data += [chunk async for chunk in chunks]
    assert parse_bolt_records(tmp_path, b"".join(data)) == SAMPLE_RECORDS


@async_test
@pytest.mark.usefixtures("short_read_deadline")
async def test_closing_while_spooling_releases_view(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    writing, resume = threading.Event(), threading.Event()

    class BlockingExporter(BoltExporter):
        def iter_chunks(self):
            for chunk in super().iter_chunks():
                writing.set()
                assert resume.wait(HANG_SECONDS)
                yield chunk

    monkeypatch.setattr(db_chunk_sources, "BoltExporter", BlockingExporter)
    async with open_populated_backend(tmp_path) as backend:
        async with open_database_stream(backend, min_view_timeout=0.0):
            await asyncio.to_thread(writing.wait, 20)
        assert count_readers(backend) == 0
        resume.set()


@async_test
async def test_view_lost_during_size_calculation_is_replaced(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    lost_views: list[ReadView] = []

    class ViewLosingExporter(BoltExporter):
        def __init__(self, view: ReadView, max_kept_bytes: int) -> None:
            if not lost_views:
                lost_views.append(view)
                raise ViewClosedError("the map has grown")
            super().__init__(view, max_kept_bytes=max_kept_bytes)

    monkeypatch.setattr(db_chunk_sources, "BoltExporter", ViewLosingExporter)
    async with (
        open_populated_backend(tmp_path) as backend,
        open_database_stream(backend) as database,
    ):
        assert count_readers(backend) == 1
        assert parse_bolt_records(tmp_path, await read_remaining(database)) == SAMPLE_RECORDS
    assert len(lost_views) == 1


# Export in a subprocess


class ExportSubprocessRecorder:
    """Records each worker that is created for an export."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self._workers: list[Worker] = []
        monkeypatch.setattr(db_chunk_sources, "LARGE_DATABASE_BYTES", 0)
        monkeypatch.setattr(db_chunk_sources, "Worker", self._create_worker)

    def _create_worker(self, **options: Any) -> Worker:
        self._workers.append(Worker(**options))
        return self._workers[-1]

    @property
    def processes(self) -> list[subprocess.Popen[bytes]]:
        return [worker.process for worker in self._workers if worker.process is not None]


@async_test
async def test_killed_subprocess_causes_error_not_eof(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Killing the subprocess also releases its read view."""
    recorder = ExportSubprocessRecorder(monkeypatch)
    async with open_populated_backend(tmp_path) as backend:
        async with open_database_stream(backend) as database:
            chunks = aiter(database.chunks)
            await anext(chunks)
            recorder.processes[0].kill()
            with pytest.raises(BackendError, match="has exited"):
                await drain_chunks(chunks)
        assert count_readers(backend) == 0


@async_test
async def test_export_falls_back_to_thread_if_subprocess_fails(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    recorder = ExportSubprocessRecorder(monkeypatch)
    monkeypatch.setattr(db_chunk_sources, "export_database", os.utime)
    async with (
        open_populated_backend(tmp_path) as backend,
        open_database_stream(backend) as database,
    ):
        assert recorder.processes[0].poll() is not None
        assert parse_bolt_records(tmp_path, await read_remaining(database)) == SAMPLE_RECORDS


@async_test
async def test_cancellation_does_not_leak_subprocess(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The task is canceled after various delays, so that some cancellations happen before the
    subprocess starts and some after."""

    async def keep_stream_open(backend: Backend) -> None:
        async with open_database_stream(backend):
            await asyncio.sleep(60)

    async with open_populated_backend(tmp_path) as backend:
        await backend.commit()
        recorder = ExportSubprocessRecorder(monkeypatch)
        for delay in (0.0, 0.001, 0.02, 0.05, 0.1, 0.3, 0.5):
            task = asyncio.create_task(keep_stream_open(backend))
            await asyncio.sleep(delay)
            task.cancel()
            await asyncio.gather(task, return_exceptions=True)
        await poll_until(
            lambda: all(process.returncode is not None for process in recorder.processes)
        )
        assert recorder.processes
        backend.clear_stale_readers()
        assert count_readers(backend) == 0
