"""The write-ahead log, which puts entries, terms and votes on disk before they are acknowledged.

Encoding and writing are separate. The event loop encodes batches. Any thread can write them, one
after another, in the order in which they were encoded::

    batch = log.encode(hard_state, entries)     # on the event loop, 1 us per entry
    written, synced = log.write(batch)          # in the log's thread

If the caller has a better way to sync a file, such as the kernel's asynchronous I/O, it can do so
itself::

    fd = log.begin_external_sync([batch])
    ...                                         # call fdatasync(fd) and measure the time
    written, synced = log.finish_external_sync(seconds, None)

Responses and messages that depend on a batch must wait until ``write`` or ``finish_external_sync``
has returned.
"""

from __future__ import annotations

import os
import threading
import time
from collections.abc import Callable, Iterable, Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from datetime import timedelta
from pathlib import Path
from typing import Final, NamedTuple, Self

from kvorum._common import failpoint
from kvorum._common.fsync import fsync_directory, sync_data, sync_file
from kvorum._common.log import get_logger
from kvorum._member.raft.types import Entry, HardState
from kvorum._member.wal import segment_names
from kvorum._member.wal.create import create_first_segment, fsync_directory_and_parent
from kvorum._member.wal.decoder import open_segment_for_reading
from kvorum._member.wal.encoder import SEGMENT_SIZE, Encoder, SegmentCut, WriteBatch
from kvorum._member.wal.errors import UnexpectedEOFError, WALError, WALWriteError
from kvorum._member.wal.fileutil import (
    open_locked,
    purge_oldest_files,
    rewrite_to_mark_dirty,
    zero_to_end,
)
from kvorum._member.wal.preallocator import Preallocator
from kvorum._member.wal.reader import INITIAL_SNAPSHOT, ReadResult, ReadResultBuilder
from kvorum._member.wal.repair import repair_torn_tail
from kvorum._member.wal.segment_names import SegmentName
from kvorum._member.wal.snapshot_record import SnapshotRecord

MAX_BUFFERED_BYTES: Final = 128 * 1024
"""How many bytes can wait in memory for the next batch that needs a sync, as in etcd.

Only batches that need no sync can wait. They contain only commit indexes, which a member can lose
without harm.
"""

SLOW_SYNC_SECONDS: Final = 1.0
"""Syncs that take longer than this, in seconds, are logged as slow."""

lg = get_logger(__name__)


class WriteSyncDurations(NamedTuple):
    """The time that the system needed for writes, and the time for syncs, in seconds."""

    write: float
    sync: float


@dataclass(slots=True, eq=False, repr=False)
class Segment:
    """An open segment. Its file is locked until ``fd`` is closed."""

    name: SegmentName
    fd: int


class WAL:
    """The write-ahead log of one member.

    It is open for appending or, between `open` and `read_all`, for reading. `encode` and
    `encode_snapshot` must be called from a single thread. The methods that write can be called from
    any thread, but only one at a time. `release_locks_to` and `purge` can be called at any time.
    ``unsafe_no_fsync`` disables syncs, so a power failure may lose data that the member has
    acknowledged.
    """

    def __init__(
        self,
        directory: Path,
        segments: list[Segment],
        *,
        start: SnapshotRecord = INITIAL_SNAPSHOT,
        segment_size: int = SEGMENT_SIZE,
        unsafe_no_fsync: bool = False,
    ) -> None:
        """Do not call this directly: use `create` or `open`. The segments must be locked.

        The log closes them.
        """
        assert segments, "a log has at least one segment"
        self.directory = directory
        self.encoder: Encoder | None = None
        """Set once `read_all` has found the end of the log."""
        self.write_error: WALError | None = None
        """The first error of a write. All later calls that encode or write raise it again."""
        self._start_snapshot = start
        self._segments = segments
        """Oldest first, with consecutive sequence numbers.

        Only the last one, the tail, is written.
        """
        # `release_locks_to` runs on the event loop while a cut may add a segment in the log's
        # thread.
        self._segments_lock = threading.Lock()
        self._segment_size = segment_size
        self._no_fsync = unsafe_no_fsync
        self._directory_fd = os.open(directory, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
        self._preallocator: Preallocator | None = None
        self._closed = False
        # Only the thread that writes uses these. The tail is written up to `_offset`. The chunks in
        # `_pending`, with a total of `_pending_size` bytes, come next and are not in the file yet.
        self._offset = 0
        self._pending: list[bytes] = []
        self._pending_size = 0
        self._write_seconds = 0.0
        self._sync_seconds = 0.0

    @classmethod
    def create(
        cls,
        directory: Path,
        metadata: bytes,
        *,
        segment_size: int = SEGMENT_SIZE,
        unsafe_no_fsync: bool = False,
    ) -> Self:
        """Create a log that is ready for appending.

        A rename makes it visible only when it is complete. ``metadata`` is repeated in every
        segment. ``segment_size`` is in bytes. Raises `LogExistsError`, or `WALWriteError` if the
        disk reports an error.
        """
        encoder = Encoder(metadata, segment_size=segment_size)
        # As in etcd, every log starts with the record of a snapshot at index 0.
        header = encoder.encode_segment_header() + b"".join(
            encoder.encode_snapshot(INITIAL_SNAPSHOT).chunks
        )
        try:
            fd = create_first_segment(directory, header, segment_size)
            log = cls(
                directory,
                [Segment(SegmentName(0, 0), fd)],
                segment_size=segment_size,
                unsafe_no_fsync=unsafe_no_fsync,
            )
            try:
                fsync_directory_and_parent(directory)
            except OSError:
                log.discard_new_log()
                raise
        except OSError as error:
            raise WALWriteError(directory, f"cannot create the log: {error}") from error
        log._begin_appending(encoder, len(header))
        return log

    @classmethod
    def open(
        cls,
        directory: Path,
        snapshot: SnapshotRecord = INITIAL_SNAPSHOT,
        *,
        segment_size: int = SEGMENT_SIZE,
        unsafe_no_fsync: bool = False,
    ) -> Self:
        """Open and lock the segments that follow ``snapshot``. Call `read_all` next.

        Raises `LogNotFoundError`, `MissingSegmentError` or `SegmentLockedError`.
        """
        return cls(
            directory,
            _lock_segments(
                directory, segment_names.select_segments_after(directory, snapshot.index)
            ),
            start=snapshot,
            segment_size=segment_size,
            unsafe_no_fsync=unsafe_no_fsync,
        )

    def read_all(self) -> ReadResult:
        """Read the log to its end, and make it ready for appending.

        Raises `UnexpectedEOFError` for a torn record at the end, which `repair_torn_tail` removes,
        and other kinds of `WALError` for corruption that must not be repaired. Everything after the
        last record is overwritten with zeros.

        When this returns, everything that was read is on disk. That may not have been the case
        before, because the previous process may have stopped between a write and its sync. Without
        this sync, the member could act on a vote that it has read, lose it in a power failure, and
        vote again in the same term.
        """
        assert self.encoder is None, "a log is read once"
        sources = [
            open_segment_for_reading(self._segment_path(segment), segment.fd)
            for segment in self._segments
        ]
        try:
            collector = ReadResultBuilder(sources, self._start_snapshot)
            collector.collect()
            result = collector.build_result()
        finally:
            for source in sources:
                source.file.close()
        decoder = collector.decoder
        tail = self._segments[-1]
        assert decoder.path == sources[-1].path, (decoder.path, sources[-1].path)
        # An interrupted write may have left intact records after a length word of 0. Once new
        # records have filled the gap, the next start would read the old ones as if they came next.
        try:
            zero_to_end(tail.fd, decoder.offset)
            if not self._no_fsync:
                # Only the tail needs this, because the earlier segments were synced when they
                # ended.
                rewrite_to_mark_dirty(tail.fd, decoder.offset)
                sync_data(tail.fd)
                fsync_directory(self.directory)
                fsync_directory(self.directory.parent)
        except OSError as error:
            raise WALWriteError(
                self._segment_path(tail), f"cannot prepare the segment for writing: {error}"
            ) from error
        # The encoder continues where the decoder stopped, in the same file and with the same
        # checksum.
        encoder = Encoder(
            result.metadata,
            sequence=tail.name.sequence,
            offset=decoder.offset,
            crc=decoder.crc,
            last_index=collector.last_index,
            state=result.hard_state,
            segment_size=self._segment_size,
        )
        self._begin_appending(encoder, decoder.offset)
        return result

    def encode(self, hard_state: HardState | None, entries: Sequence[Entry]) -> WriteBatch:
        """See `Encoder.encode`. Batches must be written in the order in which they were encoded.

        The indexes of the entries must be consecutive. The first entry either follows the last one
        in the log, or has a lower index because a new leader replaces entries.
        """
        if self.write_error is not None:
            raise self.write_error
        encoder = self.encoder
        assert encoder is not None, "read_all comes first"
        if entries:
            # With a gap, the log could not be read after a restart.
            first, last = entries[0].index, entries[-1].index
            assert first <= encoder.last_index + 1, (first, encoder.last_index)
            assert last - first == len(entries) - 1, (first, last, len(entries))
        return encoder.encode(hard_state, entries)

    def encode_snapshot(self, snapshot: SnapshotRecord) -> WriteBatch:
        """See `Encoder.encode_snapshot`.

        Write the batch only after the snapshot's file has been synced. After a restart, the record
        is taken as proof that the snapshot exists.
        """
        if self.write_error is not None:
            raise self.write_error
        assert self.encoder is not None, "read_all comes first"
        return self.encoder.encode_snapshot(snapshot)

    def write(self, batch: WriteBatch) -> WriteSyncDurations:
        """Write a batch, and sync it if `WriteBatch.sync` is set. See `write_all`."""
        return self.write_all((batch,))

    def write_all(self, batches: Iterable[WriteBatch]) -> WriteSyncDurations:
        """Write batches in the given order, with a single write and a single sync if there is no
        cut.

        Raises `WALWriteError`. After that, the log refuses all writes, because it is unknown how
        much of the failed write is on disk. A new process must read the log again.
        """
        return self._run_write_operation(lambda: self._write_batches(batches))

    def begin_external_sync(self, batches: Iterable[WriteBatch]) -> int:
        """Write batches, and leave the sync to the caller.

        At least one batch must need a sync, and none may contain a cut. Returns the file descriptor
        to sync. The next call that writes must be `finish_external_sync`. Raises `WALWriteError`,
        like `write_all`.
        """
        self._run_write_operation(lambda: self._write_unsynced(batches))
        return self._segments[-1].fd

    def finish_external_sync(self, seconds: float, error: OSError | None) -> WriteSyncDurations:
        """Record that the sync requested by `begin_external_sync` took ``seconds``, or failed with
        ``error``.

        Raises `WALWriteError`, like `write_all`.
        """
        assert not self._pending, f"{len(self._pending)} chunks came after `begin_external_sync`"
        if self.write_error is not None:
            raise self.write_error
        if error is not None:
            raise self._mark_failed(error) from error
        self._record_sync_duration(seconds)
        return WriteSyncDurations(self._write_seconds, self._sync_seconds)

    def sync(self) -> WriteSyncDurations:
        """Write and sync the buffered batches (see `MAX_BUFFERED_BYTES`).

        Raises `WALWriteError`.
        """
        return self._run_write_operation(self._flush_and_sync)

    @property
    def locked_bytes(self) -> int:
        """The size of the full segments that a restart from the last snapshot needs."""
        return (len(self._segments) - 1) * self._segment_size

    def release_locks_to(self, index: int) -> None:
        """Unlock the segments that are not needed for a restart from the snapshot at ``index``.

        `purge` can then delete them. The last segment that starts below ``index``, and all later
        ones, stay locked.
        """
        # The locks tell `purge` and etcd's tools which segments are still needed.
        with self._segments_lock:
            segments = self._segments
            first_needed = len(segments) - 1
            for position, segment in enumerate(segments):
                if segment.name.first_index >= index:
                    # The entries from ``index`` on may start in the previous segment.
                    first_needed = position - 1
                    break
            for segment in segments[: max(0, first_needed)]:
                os.close(segment.fd)
            del segments[: max(0, first_needed)]
            assert segments, "the tail is never released"

    def purge(self, max_wals: int, limit: int | None = None) -> list[Path]:
        """Delete the oldest unlocked segments until ``max_wals`` are left or ``limit`` are deleted.

        Returns the deleted files. This call blocks.
        """
        return purge_oldest_files(self.directory, ".wal", max_wals, limit)

    def close(self) -> None:
        """Write and sync all buffered data, unless the log has failed, and close the
        files.

        No other thread may be writing at this point. Raises `WALWriteError`.
        """
        if self._closed:
            return
        self._closed = True
        try:
            # A log that was not read to its end has nothing to write.
            if self.write_error is None and self.encoder is not None:
                self.sync()
        finally:
            self._close_files()

    def _begin_appending(self, encoder: Encoder, offset: int) -> None:
        """Make the log ready for `encode` and `write`. ``offset`` is the end of the tail."""
        assert encoder.offset == offset, (encoder.offset, offset)
        self.encoder = encoder
        self._offset = offset
        self._preallocator = Preallocator(self.directory, self._segment_size)
        if offset == 0:
            # `repair_torn_tail` has truncated the tail completely. Every segment needs its header,
            # because a later start may read the log from here.
            self._buffer_chunks([header := encoder.encode_segment_header()], len(header))

    def _run_write_operation(self, operation: Callable[[], None]) -> WriteSyncDurations:
        """Run ``operation``, which writes. If it fails, the log refuses all later writes."""
        if self.write_error is not None:
            raise self.write_error
        # The times are measured by the functions that write and sync, and returned for the metrics.
        self._write_seconds = self._sync_seconds = 0.0
        try:
            operation()
        except Exception as error:
            raise self._mark_failed(error) from error
        return WriteSyncDurations(self._write_seconds, self._sync_seconds)

    def _write_unsynced(self, batches: Iterable[WriteBatch]) -> None:
        must_sync = False
        for batch in batches:
            assert batch.cut is None, "a cut takes more than one sync"
            must_sync = must_sync or batch.sync
            self._buffer_batch(batch)
        assert must_sync, "nothing is to be synced"
        self._flush()

    def _write_batches(self, batches: Iterable[WriteBatch]) -> None:
        """Write ``batches`` with their cuts, and sync them if at least one of them needs it."""
        must_sync = False
        for batch in batches:
            self._buffer_batch(batch)
            must_sync = must_sync or batch.sync
            if batch.cut is not None:
                self._cut_segment(batch.cut)  # this syncs everything before it
                must_sync = False
        if must_sync:
            if failpoint.active:
                started_at = time.perf_counter()
                failpoint.hit("walBeforeSync")
                # Include delays from the failpoint in the measured time.
                self._sync_seconds += time.perf_counter() - started_at
            self._flush_and_sync()
            if failpoint.active:
                failpoint.hit("walAfterSync")
        elif self._pending_size > MAX_BUFFERED_BYTES:
            self._flush()  # without a sync, because this only needs to free memory

    def _buffer_batch(self, batch: WriteBatch) -> None:
        """Check that a batch continues the log, and keep it in memory."""
        end = (self._segments[-1].name.sequence, self._offset + self._pending_size)
        position = (batch.sequence, batch.offset)
        # After a restart, a batch at the wrong offset would look like corruption.
        assert position == end, f"batches are written out of order: one for {position} at {end}"
        self._buffer_chunks(batch.chunks, batch.size)

    def _buffer_chunks(self, chunks: list[bytes], size: int) -> None:
        self._pending.extend(chunks)
        self._pending_size += size

    def _flush(self) -> None:
        """Write all buffered data, without a sync."""
        if not self._pending:
            return
        data = b"".join(self._pending)
        assert len(data) == self._pending_size, (len(data), self._pending_size)
        self._pwrite(self._segments[-1], data, self._offset)
        self._offset += len(data)
        self._pending.clear()
        self._pending_size = 0

    def _flush_and_sync(self) -> None:
        self._flush()
        self._fdatasync(self._segments[-1])

    def _cut_segment(self, cut: SegmentCut) -> None:
        """End the tail and start the next segment.

        Each step is synced before the next one. Wherever this is interrupted, every file with the
        name of a segment has its header, and all segments except the last are complete.
        """
        assert self._preallocator is not None
        self._flush()
        tail = self._segments[-1]
        assert self._offset == cut.size, (self._offset, cut.size)
        assert cut.name.sequence == tail.name.sequence + 1, (cut.name, tail.name)
        # As in etcd, a finished segment ends with its last record.
        os.ftruncate(tail.fd, cut.size)
        # The old segment must be complete on disk before a new one exists, because
        # `repair_torn_tail` only repairs the end of the last one.
        self._fdatasync(tail)
        temp_path, fd = self._preallocator.take_file()
        segment = Segment(cut.name, fd)
        # Add the segment before anything can fail, so that its descriptor is closed with the log.
        with self._segments_lock:
            self._segments.append(segment)
        self._pwrite(segment, cut.header, 0)
        self._offset = len(cut.header)
        self._fdatasync(segment)
        path = self._segment_path(segment)
        # The header is on disk, so the file can now become part of the log.
        os.rename(temp_path, path)
        # Sync the new name. Otherwise, a power failure could lose the file and the entries in it.
        sync_file(self._directory_fd)
        lg.info("created a new WAL segment", path=str(path))

    def _pwrite(self, segment: Segment, data: bytes, offset: int) -> None:
        """Write ``data`` at ``offset``, and measure the time.

        Raises WALWriteError if some of the data was not written.
        """
        started_at = time.perf_counter()
        written = os.pwrite(segment.fd, data, offset)
        self._write_seconds += time.perf_counter() - started_at
        # On a full disk, a write can be incomplete without raising an error.
        if written != len(data):
            reason = f"only {written} of {len(data)} bytes were written"
            raise WALWriteError(self._segment_path(segment), reason, offset=offset)

    def _fdatasync(self, segment: Segment) -> None:
        """Sync a segment, unless syncs are disabled, and measure the time."""
        if self._no_fsync:
            return
        started_at = time.perf_counter()
        sync_data(segment.fd)
        self._record_sync_duration(time.perf_counter() - started_at)

    def _record_sync_duration(self, seconds: float) -> None:
        """Add the duration of a sync to the total, and log it if the sync was slow."""
        self._sync_seconds += seconds
        if seconds > SLOW_SYNC_SECONDS:
            expected = timedelta(seconds=SLOW_SYNC_SECONDS)
            lg.warn("slow fdatasync", took=timedelta(seconds=seconds), expected_duration=expected)

    def _mark_failed(self, error: Exception) -> WALError:
        """Refuse all later writes, and return ``error`` as the `WALError` to raise."""
        if not isinstance(error, WALError):
            path = self._segment_path(self._segments[-1])
            error = WALWriteError(path, f"{type(error).__name__}: {error}", offset=self._offset)
        self.write_error = error
        return error

    def _close_files(self) -> None:
        """Close all files, which also releases the locks."""
        if self._preallocator is not None:
            self._preallocator.close()
        with self._segments_lock:
            for segment in self._segments:
                os.close(segment.fd)
            self._segments.clear()
        os.close(self._directory_fd)

    def discard_new_log(self) -> None:
        """Delete a new log whose name could not be synced, because it might disappear in a power
        failure."""
        path = self._segment_path(self._segments[0])
        self._closed = True
        self._close_files()
        path.unlink()

    def _segment_path(self, segment: Segment) -> Path:
        return self.directory / str(segment.name)


def open_log(
    directory: Path,
    snapshot: SnapshotRecord = INITIAL_SNAPSHOT,
    *,
    segment_size: int = SEGMENT_SIZE,
    unsafe_no_fsync: bool = False,
) -> tuple[WAL, ReadResult]:
    """Open the log after ``snapshot``, read it, and make it ready for appending.

    If the last record is torn, it is repaired once. Raises `WALError`, like `WAL.open` and
    `WAL.read_all`.
    """
    for may_repair in (True, False):
        log = WAL.open(
            directory, snapshot, segment_size=segment_size, unsafe_no_fsync=unsafe_no_fsync
        )
        try:
            return log, log.read_all()
        except UnexpectedEOFError as error:
            log.close()
            # The log must be closed first, because `repair_torn_tail` locks the last segment.
            if not may_repair:
                raise
            lg.warn("failed to read WAL, trying to repair", error=str(error))
            repair_torn_tail(directory)
        except BaseException:
            log.close()
            raise
    raise AssertionError("unreachable")


def _lock_segments(directory: Path, selected: list[SegmentName]) -> list[Segment]:
    """Open and lock the ``selected`` segments. Raises `SegmentLockedError` if one is already
    locked."""
    segments: list[Segment] = []
    with ExitStack() as stack:
        for name in selected:
            path = directory / str(name)
            try:
                fd = open_locked(path, os.O_RDWR)
            except OSError as error:
                raise WALError(path, error.strerror or str(error)) from error
            stack.callback(os.close, fd)
            segments.append(Segment(name, fd))
        # All segments are locked and stay open. If there was an error before this line, the stack
        # closes them.
        stack.pop_all()
    return segments
