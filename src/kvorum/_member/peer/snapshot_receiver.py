"""Receive a database from a peer: write it to disk as it arrives, then pass the file to the
host."""

from __future__ import annotations

import asyncio
import errno
import os
from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path
from typing import Final, TypeVar

from google_crc32c import extend as crc32c_extend

from kvorum._common.fsync import sync_file
from kvorum._common.gocompat.durations import format_duration as format_duration
from kvorum._common.gocompat.text_format import format_byte_size
from kvorum._common.thread_pool import ThreadPool
from kvorum._common.tuning import advise_cache
from kvorum._member.peer.frame_decoder import UINT64, check_frame_size
from kvorum._member.peer.transport_context import TransportContext
from kvorum._member.peer.transport_interface import SenderRemovedError, WrongRecipientError
from kvorum._member.raft.codec import decode_message
from kvorum._member.raft.errors import DecodeError
from kvorum._member.raft.types import Message, MsgType, Snapshot
from kvorum._member.snap.errors import SnapError
from kvorum._wire.http2.server.http_messages import HttpResponse, text_response

T = TypeVar("T")

MAX_SNAP_MESSAGE_BYTES: Final = 64 * 1024 * 1024
"""Maximum size of the raft message that precedes the database, as in etcd."""

MAX_INCOMING_SNAPSHOTS: Final = 8
"""Maximum number of incoming snapshots at the same time. A leader sends one at a time, and there is
one leader, or a few while leadership changes."""

UNKNOWN_SENDER: Final = "UNKNOWN_SNAPSHOT_SENDER"

_WRITE_BLOCK_BYTES: Final = 1024 * 1024
"""Bytes to collect before the thread writes them at once."""
_MAX_CHUNKS_PER_WRITE: Final = 1024
"""Maximum number of chunks to write at once, which is the limit of Linux's ``writev``."""
_LENGTH_PREFIX_BYTES: Final = 8
"""The size of the length that precedes the raft message."""
_CHECKSUM_BYTES: Final = 4
"""The size of the checksum that follows the database."""
_CRC_RESIDUE: Final = 0x48674BC7
"""The CRC-32C of any data followed by its own CRC-32C (little endian). So the checksum can be
verified without knowing where the database ends."""
assert crc32c_extend(0, bytes(_CHECKSUM_BYTES)) == _CRC_RESIDUE, (
    "no bytes, and their CRC-32C, which is 0"
)


class SnapshotReceiver:
    """Handles the bodies of ``POST /raft/snapshot`` and of the paths below it."""

    def __init__(self, ctx: TransportContext) -> None:
        self._ctx = ctx
        self._incoming = 0

    def count_failure(self, sender: str = UNKNOWN_SENDER) -> None:
        """Count a snapshot that was not received."""
        self._ctx.transfer_metrics.receive_failures.with_labels(sender).value += 1

    async def receive(
        self,
        chunks: AsyncIterator[bytes],
        address: str,
        *,
        raw: bool = False,
        is_index: bool = False,
    ) -> HttpResponse:
        """Receive a snapshot, and return the response to its sender.

        ``chunks`` is the request's body, and ``address`` is the sender's address, for the metrics.
        With ``raw``, the database is one of Kvorum's own files, followed by a checksum, instead
        of a bbolt file. With ``is_index``, it is the key index instead of the database. Raises
        ConnectionError if the sender disconnects while sending the database.
        """
        ctx = self._ctx
        try:
            message, first_chunk = await _read_snapshot_message(chunks)
        except (DecodeError, ConnectionError) as error:
            text = f"failed to decode raft message ({error})"
            ctx.lg.warn(
                "failed to decode Raft message", local_member_id=ctx.local_id_hex, error=error
            )
            ctx.metrics.received_failures.with_labels(address).value += 1
            # Id 0, as in etcd, because the sender's id is in the message that could not be decoded.
            self.count_failure(f"{0:x}")
            return text_response(400, text)
        transfer = _IncomingSnapshot(ctx, message, raw, is_index)
        if message.type is not MsgType.SNAP or message.snapshot is None:
            transfer.lg.warn("unexpected Raft message type", message_type=str(message.type))
            self.count_failure(transfer.sender)
            return text_response(400, "wrong raft message type")
        return await self._run_transfer(transfer, first_chunk, chunks)

    async def _run_transfer(
        self, transfer: _IncomingSnapshot, first_chunk: bytes, chunks: AsyncIterator[bytes]
    ) -> HttpResponse:
        receiving = self._ctx.transfer_metrics.receiving.with_labels(transfer.sender)
        receiving.value += 1
        self._incoming += 1
        succeeded = False
        try:
            if self._incoming > MAX_INCOMING_SNAPSHOTS:
                return transfer.report_save_error("too many snapshots at the same time")
            # The host would also reject it, but only after the whole database was stored.
            if transfer.message.to != self._ctx.identity.member_id:
                return transfer.report_processing_error("it is addressed to another member")
            response = await transfer.save_and_deliver(first_chunk, chunks)
            succeeded = response.status == 204
            return response
        finally:
            self._incoming -= 1
            receiving.value -= 1
            if not succeeded:
                self.count_failure(transfer.sender)


class _IncomingSnapshot:
    """One incoming snapshot."""

    def __init__(self, ctx: TransportContext, message: Message, raw: bool, is_index: bool) -> None:
        self.message = message
        self._raw = raw
        self._is_index = is_index
        self.sender = f"{message.from_:x}"
        self._ctx = ctx
        self._started_at = ctx.loop.time()
        self._snapshot = message.snapshot or Snapshot()
        self.lg = ctx.lg.bind(
            local_member_id=ctx.local_id_hex, remote_snapshot_sender_id=self.sender
        )
        self._index_lg = self.lg.bind(incoming_snapshot_index=self._snapshot.metadata.index)

    def report_save_error(self, error: object) -> HttpResponse:
        self._index_lg.warn("failed to save incoming database snapshot", error=error)
        return text_response(500, f"failed to save KV snapshot ({error})")

    def report_processing_error(self, error: object) -> HttpResponse:
        self.lg.warn("failed to process Raft message", error=error)
        return text_response(500, f"failed to process raft message ({error})")

    async def save_and_deliver(
        self, first_chunk: bytes, chunks: AsyncIterator[bytes]
    ) -> HttpResponse:
        """Store the database, which consists of ``first_chunk`` and then ``chunks``, and pass it to
        the host."""
        ctx = self._ctx
        if not self._is_index:
            self._log_start()
        file = _SnapshotTempFile(ctx, ctx.host.snapshot_directory(), has_checksum=self._raw)
        try:
            path = await file.save(first_chunk, chunks)
        except ConnectionError as error:
            # Only for the log, because the sender has disconnected.
            self.report_save_error(error)
            raise
        except OSError as error:
            return self.report_save_error(error)
        finally:
            file.close()
        if self._is_index:
            self.lg.info("received the key index", bytes=file.size)
            return await self._deliver_to_host(ctx.host.receive_key_index, path)
        self._log_saved(path, file.size)
        response = await self._deliver_to_host(ctx.host.receive_snapshot, path)
        if response.status == 204:
            ctx.transfer_metrics.received.with_labels(self.sender).value += 1
            histogram = ctx.transfer_metrics.receive_seconds.with_labels(self.sender)
            histogram.observe(ctx.loop.time() - self._started_at)
        return response

    async def _deliver_to_host(
        self, receive: Callable[[Message, Path], Awaitable[None]], path: Path
    ) -> HttpResponse:
        """Pass a complete file to the host."""
        try:
            await receive(self.message, path)
        except (SnapError, OSError) as error:
            _delete_file(path)
            return self.report_save_error(error)
        except (SenderRemovedError, WrongRecipientError) as error:
            _delete_file(path)
            return self.report_processing_error(str(error) or type(error).__name__)
        return HttpResponse(204)

    def _log_start(self) -> None:
        message_size = len(self._snapshot.data)
        self._index_lg.info(
            "receiving database snapshot",
            incoming_snapshot_message_size_bytes=message_size,
            incoming_snapshot_message_size=format_byte_size(message_size),
        )

    def _log_saved(self, path: Path, size: int) -> None:
        ctx = self._ctx
        elapsed = ctx.loop.time() - self._started_at
        ctx.metrics.received_bytes.with_labels(self.sender).value += size
        ctx.snap_metrics.db_save.observe(elapsed)
        text = format_byte_size(size)
        ctx.lg.info("saved database snapshot to disk", path=str(path), bytes=size, size=text)
        self._index_lg.info(
            "received and saved database snapshot",
            incoming_snapshot_size_bytes=size,
            incoming_snapshot_size=text,
            download_took=format_duration(int(elapsed * 1e9)),
        )


class _SnapshotTempFile:
    """A temporary file that is written by a separate thread, so that a slow disk does not block the
    event loop. The thread runs one job at a time, so the file is never closed during a write."""

    def __init__(self, ctx: TransportContext, directory: Path, *, has_checksum: bool) -> None:
        """With ``has_checksum``, the last 4 bytes are the CRC-32C of all bytes before them. They
        are verified and removed."""
        self.size = 0
        """The current size of the file."""
        self._has_checksum = has_checksum
        self._checksum = 0
        """The CRC-32C of the bytes written so far, if ``has_checksum`` is set."""
        self._ctx = ctx
        self._directory = directory
        self._thread = ThreadPool(1, "kvorum-receive-snapshot")
        self._path: Path | None = None
        self._fd = -1
        self._pending_write: asyncio.Future[None] | None = None
        """The current or next write of the thread. There is at most one."""
        self._saved = False
        """Set when the file is complete and synced. Otherwise, `close` deletes the file."""

    async def save(self, first_chunk: bytes, chunks: AsyncIterator[bytes]) -> Path:
        """Write and sync everything. Afterwards, the file belongs to the caller.

        Raises OSError, including for a wrong checksum, and ConnectionError if the sender
        disconnects.
        """
        await self._run_in_thread(self._open)
        block, buffered = [first_chunk], len(first_chunk)
        async for chunk in chunks:
            block.append(chunk)
            buffered += len(chunk)
            if buffered >= _WRITE_BLOCK_BYTES or len(block) >= _MAX_CHUNKS_PER_WRITE:
                full_block, block, buffered = block, [], 0
                await self._write_in_background(full_block)
        if block:
            await self._write_in_background(block)
        await self._wait_for_write()
        await self._run_in_thread(self._verify_and_strip_checksum)
        started_at = self._ctx.perf_counter()
        await self._run_in_thread(lambda: sync_file(self._fd))
        self._ctx.snap_metrics.db_fsync.observe(self._ctx.perf_counter() - started_at)
        self._saved = True
        assert self._path is not None
        return self._path

    async def _write_in_background(self, block: list[bytes]) -> None:
        """Write a block in the thread while the next block is being received."""
        # At most one block is written while another is being collected. So a slow disk slows down
        # the sender instead of filling the memory.
        assert len(block) <= _MAX_CHUNKS_PER_WRITE, len(block)
        await self._wait_for_write()
        self._pending_write = self._ctx.loop.run_in_executor(
            self._thread, lambda: self._write_block(block)
        )

    async def _wait_for_write(self) -> None:
        """Wait until the last block is written. Raises its OSError."""
        pending, self._pending_write = self._pending_write, None
        if pending is not None:
            await pending

    def close(self) -> None:
        """Close the file, and delete it unless it was saved completely."""
        if self._pending_write is not None:
            self._pending_write.add_done_callback(_ignore_result)
        self._thread.submit(self._close)
        # The event loop must not wait for the disk.
        self._thread.shutdown(wait=False)

    async def _run_in_thread(self, job: Callable[[], T]) -> T:
        return await self._ctx.loop.run_in_executor(self._thread, job)

    # --- in the thread --------------------------------------------------------------------------

    def _open(self) -> None:
        # Imported here and not at every start, because it takes as long as ten of Kvorum's own
        # modules.
        import tempfile

        self._fd, name = tempfile.mkstemp(prefix="tmp", dir=self._directory)
        self._path = Path(name)

    def _write_block(self, block: list[bytes]) -> None:
        size = sum(map(len, block))
        written = os.writev(self._fd, block)
        # A full disk or a signal can cut a write short. Write the rest piece by piece.
        if written < size:
            remaining = memoryview(b"".join(block))[written:]
            while remaining:
                remaining = remaining[os.write(self._fd, remaining) :]
        if self._has_checksum:
            for chunk in block:
                self._checksum = crc32c_extend(self._checksum, chunk)
        _start_writeback(self._fd, self.size, size)
        self.size += size

    def _verify_and_strip_checksum(self) -> None:
        if not self._has_checksum:
            return
        if self._checksum != _CRC_RESIDUE:
            raise OSError(errno.EIO, "the database was damaged in transit: its checksum is wrong")
        # Shorter data cannot have this CRC-32C.
        assert self.size >= _CHECKSUM_BYTES, self.size
        self.size -= _CHECKSUM_BYTES
        os.ftruncate(self._fd, self.size)

    def _close(self) -> None:
        if self._path is None:
            return
        try:
            os.close(self._fd)
            if not self._saved:
                self._path.unlink(missing_ok=True)
        except OSError as error:  # nothing waits for this job
            self._ctx.lg.warn(
                "failed to clean up a received snapshot", path=str(self._path), error=error
            )


async def _read_snapshot_message(chunks: AsyncIterator[bytes]) -> tuple[Message, bytes]:
    """Return the raft message at the start of the body, and the bytes of the database that arrived
    in the same chunks.

    Raises DecodeError, and ConnectionError if the sender disconnects.
    """
    parts: list[bytes] = []
    buffered, needed = 0, _LENGTH_PREFIX_BYTES
    async for chunk in chunks:
        parts.append(chunk)
        buffered += len(chunk)
        if buffered < needed:
            continue
        data = b"".join(parts)
        length = check_frame_size(UINT64.unpack_from(data)[0], MAX_SNAP_MESSAGE_BYTES)
        needed = _LENGTH_PREFIX_BYTES + length
        if buffered >= needed:
            return decode_message(data, _LENGTH_PREFIX_BYTES, needed), data[needed:]
        parts = [data]
    raise DecodeError("unexpected EOF")


def _delete_file(path: Path) -> None:
    """Delete a file that the host has rejected. The host may already have moved it."""
    path.unlink(missing_ok=True)


def _ignore_result(future: asyncio.Future[None]) -> None:
    """Retrieve the exception, so that the event loop does not report it as never retrieved."""
    if not future.cancelled():
        future.exception()


def _start_writeback(fd: int, start: int, length: int) -> None:
    """Start writing these bytes to disk now. Otherwise, the final sync would write the whole file
    at once, and delay other users of the disk. On Linux, the call returns immediately."""
    advise_cache(fd, start, length, "DONTNEED")
