"""Creates the chunks of a database file, in a thread of this process or in another process.

A thread can start immediately, but it shares the interpreter with the event loop. Another process
takes a moment to start, but does not slow down the member. So a small database is read by a thread,
and a large one by another process (`snap.export_subprocess`).
"""

from __future__ import annotations

import asyncio
from contextlib import AsyncExitStack
from functools import partial
from threading import Lock
from typing import Any, Final, Protocol

from kvorum._common.interpreter import can_spawn_python
from kvorum._common.log import get_logger
from kvorum._common.thread_pool import run_in_thread_to_completion
from kvorum._common.worker_processes import Worker
from kvorum._member.backend import Backend, BackendError, ReadView, ViewClosedError
from kvorum._member.backend.raw_file_copy import RAW_COPY_SUPPORTED, RawFileCopy
from kvorum._member.snap.bolt_export import BoltExporter
from kvorum._member.snap.export_subprocess import (
    BucketContents,
    export_database,
    read_metadata_buckets,
)

LARGE_DATABASE_BYTES: Final = 64 << 20
"""A database with at least this many bytes in use is read by another process."""
MAX_KEPT_BYTES: Final = 16 << 20
"""A bbolt file of up to this size is created at once and kept in memory, which halves the work."""
CHUNK_BYTES: Final = 256 << 10
"""Size of one chunk of a file that is read from the disk, in bytes."""
IMAGE_CHUNK_BYTES: Final = 1 << 20
"""Size of one chunk of a Kvorum file, in bytes. Such a file needs no conversion."""
IMAGE_CHUNKS_PER_READ: Final = 4
"""Number of chunks that a thread reads at once from a file of at least `LARGE_DATABASE_BYTES`
bytes. Reading is fast, but on a busy machine the thread has to wait for a processor each time."""
MAX_SPARSE_RATIO: Final = 2
"""A Kvorum file is sent only if it is at most this many times as large as its content. The rest are
free pages."""
NICENESS: Final = 5
"""Gives priority to the member's own process, but leaves some CPU time for the export."""

lg = get_logger()


class DatabaseChunkSource(Protocol):
    """A database file, read in chunks that total ``size`` bytes. ``metadata`` contains its metadata
    buckets."""

    size: int
    metadata: BucketContents

    async def read_chunk(self) -> bytes:
        """Return the next chunk, or b"" after the last one. Only one call may be in progress.

        Raises:
            BackendError: the database can no longer be read.
        """

    async def close(self) -> None:
        """Release the database. A call of `read_chunk` that is in progress may fail."""


async def open_bolt_source(backend: Backend) -> DatabaseChunkSource:
    """Open everything written so far as a bbolt file. Raises BackendError."""
    # The view and the other process see only committed data.
    await backend.commit()
    if backend.size_in_use() >= LARGE_DATABASE_BYTES and can_spawn_python():
        try:
            return await SubprocessBoltSource.open(backend)
        except OSError as error:
            lg.warn(
                "could not start a separate process; reading the database in this one",
                error=error,
            )
    return await ThreadedBoltSource.open(backend)


async def open_image_source(backend: Backend) -> DatabaseChunkSource | None:
    """Open the Kvorum file as it is, or return None if it has too many free pages to be sent.
    Raises BackendError."""
    if not RAW_COPY_SUPPORTED or backend.size() > MAX_SPARSE_RATIO * max(
        backend.size_in_use(), LARGE_DATABASE_BYTES
    ):
        return None
    image = await backend.open_raw_copy()
    try:
        metadata = await backend.run_in_thread(lambda: read_metadata_buckets(image.view))
    except BaseException:
        image.close()
        raise
    return LmdbImageSource(backend, image, metadata)


class LmdbImageSource:
    """A Kvorum LMDB file, for another member that runs Kvorum."""

    def __init__(self, backend: Backend, image: RawFileCopy[Any], metadata: BucketContents) -> None:
        self.size = image.size
        self.metadata = metadata
        self._backend = backend
        self._image = image
        self._read_lock = Lock()
        self._chunks_per_read = IMAGE_CHUNKS_PER_READ if image.size >= LARGE_DATABASE_BYTES else 1
        self._chunks: list[bytes] = []  # read ahead; the next chunk is last

    async def read_chunk(self) -> bytes:
        if not self._chunks:
            self._chunks = await self._backend.run_in_thread(self._read_ahead)
        return self._chunks.pop()

    def _read_ahead(self) -> list[bytes]:
        """Read some chunks. The next one is the last in the list."""
        with self._read_lock:
            return [self._image.read(IMAGE_CHUNK_BYTES) for _ in range(self._chunks_per_read)][::-1]

    async def close(self) -> None:
        # This makes a read in progress fail with ViewClosedError, and release the lock.
        self._image.view.close()
        await asyncio.get_running_loop().run_in_executor(None, self._close_image)

    def _close_image(self) -> None:
        with self._read_lock:
            self._image.close()


class ThreadedBoltSource:
    """A bbolt file that is created by a thread of the backend."""

    def __init__(self, backend: Backend, view: ReadView, max_kept_bytes: int) -> None:
        export = BoltExporter(view, max_kept_bytes=max_kept_bytes)
        self.size = export.size
        self.metadata = read_metadata_buckets(view)
        self._backend = backend
        self._view = view
        self._chunks = export.iter_chunks()

    @classmethod
    async def open(cls, backend: Backend) -> ThreadedBoltSource:
        """Start reading the current state. Raises BackendError."""
        while True:
            view = backend.read_view()
            max_kept_bytes = MAX_KEPT_BYTES if backend.size_in_use() < MAX_KEPT_BYTES else 0
            try:
                return await backend.run_in_thread(partial(cls, backend, view, max_kept_bytes))
            except ViewClosedError:
                # LMDB allows no view while its map grows. The map doubles each time, so this is
                # rare.
                view.close()
                await backend.commit()
            except BaseException:
                view.close()
                raise

    async def read_chunk(self) -> bytes:
        return await self._backend.run_in_thread(lambda: next(self._chunks, b""))

    async def close(self) -> None:
        """Close the view. If a thread is still reading, it gets ViewClosedError and stops."""
        self._view.close()


class SubprocessBoltSource:
    """A bbolt file that is created by another process. If it is not read, its pipe fills up and the
    process waits."""

    def __init__(self, backend: Backend) -> None:
        self.size = 0
        self.metadata: BucketContents = {}
        self._backend = backend
        self._worker = Worker(niceness=NICENESS)
        self._items = self._worker.iterate(export_database, backend.path, backend.database.map_size)

    @classmethod
    async def open(cls, backend: Backend) -> SubprocessBoltSource:
        """Start the subprocess. Raises `BackendError`, or OSError if the subprocess fails."""
        async with AsyncExitStack() as on_failure:
            async with backend.prevent_file_replacement():
                source = cls(backend)
                on_failure.push_async_callback(source.close)
                await source._read_item()  # the process has opened its view
            source.size, source.metadata = await source._read_item()
            on_failure.pop_all()
        return source

    async def _read_item(self) -> Any:
        return await self._backend.run_in_thread(lambda: next(self._items, b""))

    async def read_chunk(self) -> bytes:
        try:
            chunk: bytes = await self._read_item()
        except OSError as error:
            raise BackendError(f"cannot read {self._backend.path}: {error}") from error
        return chunk

    async def close(self) -> None:
        self._worker.kill()
        await run_in_thread_to_completion(self._worker.close)
        # Otherwise, LMDB would keep the pages of the killed process's view forever.
        self._backend.clear_stale_readers()
