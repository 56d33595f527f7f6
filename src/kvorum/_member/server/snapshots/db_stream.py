"""Reads the whole database as one file, in chunks, while the member keeps running.

The chunks come from a point-in-time view of the state, and are created when the reader requests
them, so there is no copy on disk. But LMDB cannot reuse pages that an open view can see, so each
commit makes the database file larger, under load by about a megabyte per second. This does not
matter for a fast reader. For a slow one, the rest of the file is written to a temporary file, and
the view is closed.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Iterable
from contextlib import asynccontextmanager
from typing import IO, Final, NamedTuple

from kvorum._common.log import get_logger
from kvorum._common.supervision import BackgroundTasks, keep_running
from kvorum._common.types import Index, Term
from kvorum._member.backend import Backend
from kvorum._member.backend.raw_file_copy import RAW_COPY_SUPPORTED
from kvorum._member.peer.transport_interface import OutgoingSnapshot
from kvorum._member.raft.types import Message
from kvorum._member.server.apply.meta_bucket import read_consistent_index
from kvorum._member.server.snapshots.db_chunk_sources import (
    CHUNK_BYTES,
    DatabaseChunkSource,
    LmdbImageSource,
    open_bolt_source,
    open_image_source,
)
from kvorum._member.snap.export_subprocess import BucketContents

MIN_VIEW_TIMEOUT_SECONDS: Final = 30.0
"""Minimum time in seconds that the view may stay open, even for a small database."""
EXPECTED_BYTES_PER_SECOND: Final = 32 << 20
"""Bytes per second. The view may stay open as long as a reader of this speed needs, plus
`MIN_VIEW_TIMEOUT_SECONDS` seconds."""


lg = get_logger()


class MetadataBucketReader:
    """Read-only access to a snapshot's metadata buckets, which contain its index, the members and
    the cluster version. It has the same read methods as a backend."""

    def __init__(self, content: BucketContents) -> None:
        self._content = content

    def get(self, bucket: str, key: bytes) -> bytes | None:
        return self._content[bucket].get(key)

    def range(self, bucket: str, lo: bytes, hi: bytes | None) -> Iterable[tuple[bytes, bytes]]:
        """Return the pairs with lo <= key < hi, in order. If hi is None, there is no upper
        limit."""
        items = sorted(self._content[bucket].items())
        return [item for item in items if item[0] >= lo and (hi is None or item[0] < hi)]

    def put(self, bucket: str, key: bytes, value: bytes) -> None:
        raise NotImplementedError("a snapshot cannot be written to")

    def delete(self, bucket: str, key: bytes) -> None:
        raise NotImplementedError("a snapshot cannot be written to")


class DatabaseStream(NamedTuple):
    """A point-in-time copy of the state, as a file that is read in chunks. It is a bbolt file, or a
    Kvorum LMDB file if ``image`` is set.

    ``size`` is the size of the file in bytes. ``index`` and ``term`` are those of the last entry
    whose result it contains. ``metadata`` contains its metadata buckets. ``chunks`` can be iterated
    only once.
    """

    size: int
    index: Index  # type: ignore[assignment]  # hides tuple.index, which is not used
    term: Term
    metadata: MetadataBucketReader
    chunks: AsyncIterator[bytes]
    image: bool = False


@asynccontextmanager
async def open_database_stream(
    backend: Backend, *, min_view_timeout: float = MIN_VIEW_TIMEOUT_SECONDS, image: bool = False
) -> AsyncIterator[DatabaseStream]:
    """Open everything applied so far as a bbolt file. With ``image``, open it as a Kvorum LMDB
    file, unless that consists mostly of free pages.

    The database is released at the end of the ``with`` block, even if it was not read completely.
    It takes little memory: a few chunks of about a megabyte, or of the size of the longest value;
    the whole of a bbolt file of up to 16 MiB; for a Kvorum file about 8 MiB.

    Raises:
        BackendError: the database cannot be read. ``chunks`` also raises ViewClosedError if the
            backend had to close the view, and OSError if there is not enough space for the
            temporary file.
    """
    loop = asyncio.get_running_loop()
    started_at = loop.time()
    image_source = await open_image_source(backend) if image else None
    source = image_source or await open_bolt_source(backend)
    try:
        async with _open_chunk_stream(backend, source, min_view_timeout) as chunks:
            metadata = MetadataBucketReader(source.metadata)
            index, term = read_consistent_index(metadata)
            is_image = image_source is not None
            yield DatabaseStream(source.size, index, term, metadata, chunks, is_image)
    finally:
        backend.observer.record_backend_latency("snapshot", loop.time() - started_at)


@asynccontextmanager
async def open_index_stream(
    backend: Backend, message: Message
) -> AsyncIterator[OutgoingSnapshot | None]:
    """Open the file with the key index for the receiver of the MsgSnap ``message``. Return None if
    there is no such file yet. Raises BackendError, and the errors of `open_database_stream`."""
    image = await backend.index_file.open_raw_copy() if RAW_COPY_SUPPORTED else None
    if image is None:
        yield None
        return
    async with _open_chunk_stream(
        backend, LmdbImageSource(backend, image, {}), MIN_VIEW_TIMEOUT_SECONDS
    ) as chunks:
        lg.info("sending the key index", to=f"{message.to:x}", bytes=image.size)
        yield OutgoingSnapshot(message, image.size, chunks, raw=True)


@asynccontextmanager
async def _open_chunk_stream(
    backend: Backend, source: DatabaseChunkSource, min_view_timeout: float
) -> AsyncIterator[AsyncIterator[bytes]]:
    """Return the chunks of a source, which is closed at the end."""
    stream = _SpillingChunkStream(backend, source)
    view_timeout = min_view_timeout + source.size / EXPECTED_BYTES_PER_SECOND
    timer = asyncio.get_running_loop().call_later(view_timeout, stream.start_spill_to_file)
    try:
        yield stream.iter_chunks()
    finally:
        timer.cancel()
        await stream.close()


class _SpillingChunkStream:
    """Yields the chunks of ``source``, prefetching one at a time. After `start_spill_to_file`, the
    remaining chunks come from a temporary file."""

    def __init__(self, backend: Backend, source: DatabaseChunkSource) -> None:
        self._backend = backend
        self._source = source
        self._lock = asyncio.Lock()  # held while a chunk is created, or the rest is copied
        self._spill_file: IO[bytes] | None = None  # the temporary file
        self._failure: BaseException | None = None  # why the rest could not be copied
        self._tasks = BackgroundTasks(on_failure=keep_running)

    async def iter_chunks(self) -> AsyncIterator[bytes]:
        sent_bytes = 0
        chunk = await self._start_read()
        while chunk:
            # This comes before the yield, so that the next chunk is created while this one is being
            # sent.
            prefetch = self._start_read()
            sent_bytes += len(chunk)
            yield chunk
            chunk = await prefetch
        # The size was announced to the receiver at the start. A shorter file would be a corrupt
        # database.
        assert sent_bytes == self._source.size, (sent_bytes, self._source.size)

    async def _read_chunk(self) -> bytes:
        async with self._lock:
            if self._failure is not None:
                raise self._failure
            spill_file = self._spill_file
            if spill_file is not None:
                return await self._backend.run_in_thread(lambda: spill_file.read(CHUNK_BYTES))
            return await self._source.read_chunk()

    def start_spill_to_file(self) -> None:
        """Copy the rest to a temporary file and close the view, because the reader is too slow."""
        self._tasks.spawn(self._spill_to_file())

    async def _spill_to_file(self) -> None:
        async with self._lock:
            lg.warn(
                "the reader of a database snapshot is slow; writing the rest to a temporary file,"
                " so that the database can reuse old pages",
                total_bytes=self._source.size,
            )
            try:
                self._spill_file = await self._write_spill_file()
            except Exception as error:
                # There is not enough space for the rest. The reader gets the error when it requests
                # the next chunk.
                self._failure = error
            await self._source.close()

    async def _write_spill_file(self) -> IO[bytes]:
        from tempfile import TemporaryFile  # rarely needed, and slow to load

        spill_file = TemporaryFile(dir=self._backend.path.parent, prefix="tmp-")  # noqa: SIM115
        try:
            while chunk := await self._source.read_chunk():
                await self._backend.run_in_thread(lambda chunk=chunk: spill_file.write(chunk))  # type: ignore[misc]
            spill_file.seek(0)
        except BaseException:
            spill_file.close()
            raise
        return spill_file

    def _start_read(self) -> asyncio.Task[bytes]:
        task = self._tasks.spawn_for_result(self._read_chunk())
        task.add_done_callback(self._on_read_done)
        return task

    def _on_read_done(self, task: asyncio.Task[bytes]) -> None:
        if not task.cancelled():
            # If the reader has stopped, nothing awaits the last chunk, and Python would warn about
            # its exception.
            task.exception()

    async def close(self) -> None:
        self._tasks.cancel()
        if self._spill_file is not None:
            # This deletes the file, which takes a while if it is large.
            await asyncio.to_thread(self._spill_file.close)
        await self._source.close()
