"""Receive a database from a peer: write it to disk as it arrives, then pass the file to the
host."""

from __future__ import annotations

import asyncio
import errno
import os
import sys
from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path
from typing import Final, TypeVar

from google_crc32c import extend as crc32c_extend

from kvorum.common.directories import sync_file
from kvorum.common.durations import render as duration
from kvorum.common.gotext import size_text
from kvorum.common.h2.server.http import HttpResponse, text_response
from kvorum.common.threads import ThreadPool
from kvorum.member.peer.context import Context
from kvorum.member.peer.framing import UINT64, checked_size
from kvorum.member.peer.interface import RemovedMember, WrongMember
from kvorum.member.raft.codec import decode_message
from kvorum.member.raft.errors import DecodeError
from kvorum.member.raft.types import Message, MsgType, Snapshot
from kvorum.member.snap.errors import SnapError

T = TypeVar("T")

MAX_HEAD: Final = 64 * 1024 * 1024
"""Maximum size of the raft message that precedes the database, as in etcd."""

MAX_INCOMING: Final = 8
"""Maximum number of incoming snapshots at the same time. A leader sends one at a time, and there is
one leader, or a few while leadership changes."""

UNKNOWN_SENDER: Final = "UNKNOWN_SNAPSHOT_SENDER"

_BLOCK: Final = 1024 * 1024
"""Bytes to collect before the thread writes them at once."""
_PIECES: Final = 1024
"""Maximum number of pieces to write at once, which is the limit of Linux's ``writev``."""
_HEAD: Final = 8
"""The size of the length that precedes the raft message."""
_SUM: Final = 4
"""The size of the checksum that follows the database."""
_RESIDUE: Final = 0x48674BC7
"""The CRC-32C of any data followed by its own CRC-32C (little endian). So the checksum can be
verified without knowing where the database ends."""
assert crc32c_extend(0, bytes(_SUM)) == _RESIDUE, "no bytes, and their CRC-32C, which is 0"


class SnapshotReceiver:
    """Handles the bodies of ``POST /raft/snapshot`` and of the paths below it."""

    def __init__(self, ctx: Context) -> None:
        self._ctx = ctx
        self._incoming = 0

    def refused(self, sender: str = UNKNOWN_SENDER) -> None:
        """Count a snapshot that was not received."""
        self._ctx.transfer.receive_failures.with_labels(sender).value += 1

    async def receive(
        self,
        pieces: AsyncIterator[bytes],
        address: str,
        *,
        image: bool = False,
        index: bool = False,
    ) -> HttpResponse:
        """Receive a snapshot, and return the response to its sender.

        ``pieces`` is the request's body, and ``address`` is the sender's address, for the metrics.
        With ``image``, the database is one of Kvorum's own files, followed by a checksum, instead
        of a bbolt file. With ``index``, it is the key index instead of the database. Raises
        ConnectionError if the sender disconnects while sending the database.
        """
        ctx = self._ctx
        try:
            message, rest = await _read_head(pieces)
        except (DecodeError, ConnectionError) as error:
            text = f"failed to decode raft message ({error})"
            ctx.lg.warn(
                "failed to decode Raft message", local_member_id=ctx.local_name, error=error
            )
            ctx.metrics.received_failures.with_labels(address).value += 1
            # Id 0, as in etcd, because the sender's id is in the message that could not be decoded.
            self.refused(f"{0:x}")
            return text_response(400, text)
        transfer = _Transfer(ctx, message, image, index)
        if message.type is not MsgType.SNAP or message.snapshot is None:
            transfer.lg.warn("unexpected Raft message type", message_type=str(message.type))
            self.refused(transfer.sender)
            return text_response(400, "wrong raft message type")
        return await self._receive(transfer, rest, pieces)

    async def _receive(
        self, transfer: _Transfer, rest: bytes, pieces: AsyncIterator[bytes]
    ) -> HttpResponse:
        receiving = self._ctx.transfer.receiving.with_labels(transfer.sender)
        receiving.value += 1
        self._incoming += 1
        arrived = False
        try:
            if self._incoming > MAX_INCOMING:
                return transfer.not_saved("too many snapshots at the same time")
            # The host would also reject it, but only after the whole database was stored.
            if transfer.message.to != self._ctx.us.local:
                return transfer.not_processed("it is addressed to another member")
            answer = await transfer.run(rest, pieces)
            arrived = answer.status == 204
            return answer
        finally:
            self._incoming -= 1
            receiving.value -= 1
            if not arrived:
                self.refused(transfer.sender)


class _Transfer:
    """One incoming snapshot."""

    def __init__(self, ctx: Context, message: Message, image: bool, index: bool) -> None:
        self.message = message
        self._image = image
        self._is_index = index
        self.sender = f"{message.from_:x}"
        self._ctx = ctx
        self._started = ctx.loop.time()
        self._snapshot = message.snapshot or Snapshot()
        self.lg = ctx.lg.bind(local_member_id=ctx.local_name, remote_snapshot_sender_id=self.sender)
        self._index_lg = self.lg.bind(incoming_snapshot_index=self._snapshot.metadata.index)

    def not_saved(self, error: object) -> HttpResponse:
        self._index_lg.warn("failed to save incoming database snapshot", error=error)
        return text_response(500, f"failed to save KV snapshot ({error})")

    def not_processed(self, error: object) -> HttpResponse:
        self.lg.warn("failed to process Raft message", error=error)
        return text_response(500, f"failed to process raft message ({error})")

    async def run(self, rest: bytes, pieces: AsyncIterator[bytes]) -> HttpResponse:
        """Store the database, which consists of ``rest`` and then ``pieces``, and pass it to the
        host."""
        ctx = self._ctx
        if not self._is_index:
            self._log_begin()
        file = _File(ctx, ctx.host.snapshot_directory(), summed=self._image)
        try:
            path = await file.save(rest, pieces)
        except ConnectionError as error:
            # Only for the log, because the sender has disconnected.
            self.not_saved(error)
            raise
        except OSError as error:
            return self.not_saved(error)
        finally:
            file.close()
        if self._is_index:
            self.lg.info("received the key index", bytes=file.size)
            return await self._give(ctx.host.receive_index, path)
        self._log_saved(path, file.size)
        answer = await self._give(ctx.host.receive_snapshot, path)
        if answer.status == 204:
            ctx.transfer.received.with_labels(self.sender).value += 1
            seconds = ctx.transfer.receive_seconds.with_labels(self.sender)
            seconds.observe(ctx.loop.time() - self._started)
        return answer

    async def _give(
        self, take: Callable[[Message, Path], Awaitable[None]], path: Path
    ) -> HttpResponse:
        """Pass a complete file to the host."""
        try:
            await take(self.message, path)
        except (RemovedMember, WrongMember, SnapError, OSError) as error:
            _discard(path)
            return self.not_processed(str(error) or type(error).__name__)
        return HttpResponse(204)

    def _log_begin(self) -> None:
        head = len(self._snapshot.data)
        self._index_lg.info(
            "receiving database snapshot",
            incoming_snapshot_message_size_bytes=head,
            incoming_snapshot_message_size=size_text(head),
        )

    def _log_saved(self, path: Path, size: int) -> None:
        ctx = self._ctx
        took = ctx.loop.time() - self._started
        ctx.metrics.received_bytes.with_labels(self.sender).value += size
        ctx.snap.db_save.observe(took)
        text = size_text(size)
        ctx.lg.info("saved database snapshot to disk", path=str(path), bytes=size, size=text)
        self._index_lg.info(
            "received and saved database snapshot",
            incoming_snapshot_size_bytes=size,
            incoming_snapshot_size=text,
            download_took=duration(int(took * 1e9)),
        )


class _File:
    """A temporary file that is written by a separate thread, so that a slow disk does not block the
    event loop. The thread runs one job at a time, so the file is never closed during a write."""

    def __init__(self, ctx: Context, folder: Path, *, summed: bool) -> None:
        """With ``summed``, the last 4 bytes are the CRC-32C of all bytes before them. They are
        verified and removed."""
        self.size = 0
        """The current size of the file."""
        self._summed = summed
        self._sum = 0
        """The CRC-32C of these bytes, if ``summed``."""
        self._ctx = ctx
        self._folder = folder
        self._thread = ThreadPool(1, "kvorum-receive-snapshot")
        self._path: Path | None = None
        self._fd = -1
        self._writing: asyncio.Future[None] | None = None
        """The current or next write of the thread. There is at most one."""
        self._kept = False
        """Set when the file is complete and synced. Otherwise, `close` deletes the file."""

    async def save(self, first: bytes, pieces: AsyncIterator[bytes]) -> Path:
        """Write and sync everything. Afterwards, the file belongs to the caller.

        Raises OSError, including for a wrong checksum, and ConnectionError if the sender
        disconnects.
        """
        await self._do(self._open)
        block, held = [first], len(first)
        async for piece in pieces:
            block.append(piece)
            held += len(piece)
            if held >= _BLOCK or len(block) >= _PIECES:
                full, block, held = block, [], 0
                await self._write_behind(full)
        if block:
            await self._write_behind(block)
        await self._written()
        await self._do(self._check_sum)
        started = self._ctx.timer()
        await self._do(lambda: sync_file(self._fd))
        self._ctx.snap.db_fsync.observe(self._ctx.timer() - started)
        self._kept = True
        assert self._path is not None
        return self._path

    async def _write_behind(self, block: list[bytes]) -> None:
        """Have the thread write a block while the next one is being received."""
        # At most one block is written while another is being collected. So a slow disk slows down
        # the sender instead of filling the memory.
        assert len(block) <= _PIECES, len(block)
        await self._written()
        self._writing = self._ctx.loop.run_in_executor(self._thread, lambda: self._write(block))

    async def _written(self) -> None:
        """Wait until the last block is written. Raises its OSError."""
        writing, self._writing = self._writing, None
        if writing is not None:
            await writing

    def close(self) -> None:
        """Close the file, and delete it unless it was saved completely."""
        if self._writing is not None:
            self._writing.add_done_callback(_ignore_result)
        self._thread.submit(self._close)
        # The event loop must not wait for the disk.
        self._thread.shutdown(wait=False)

    async def _do(self, job: Callable[[], T]) -> T:
        return await self._ctx.loop.run_in_executor(self._thread, job)

    # --- in the thread --------------------------------------------------------------------------

    def _open(self) -> None:
        # Imported here and not at every start, because it takes as long as ten of Kvorum's own
        # modules.
        import tempfile

        self._fd, name = tempfile.mkstemp(prefix="tmp", dir=self._folder)
        self._path = Path(name)

    def _write(self, block: list[bytes]) -> None:
        size = sum(map(len, block))
        written = os.writev(self._fd, block)
        # A full disk or a signal can cut a write short. Write the rest piece by piece.
        if written < size:
            left = memoryview(b"".join(block))[written:]
            while left:
                left = left[os.write(self._fd, left) :]
        if self._summed:
            for piece in block:
                self._sum = crc32c_extend(self._sum, piece)
        _write_back(self._fd, self.size, size)
        self.size += size

    def _check_sum(self) -> None:
        if not self._summed:
            return
        if self._sum != _RESIDUE:
            raise OSError(errno.EIO, "the database was damaged in transit: its checksum is wrong")
        # Shorter data cannot have this CRC-32C.
        assert self.size >= _SUM, self.size
        self.size -= _SUM
        os.ftruncate(self._fd, self.size)

    def _close(self) -> None:
        if self._path is None:
            return
        os.close(self._fd)
        if not self._kept:
            self._path.unlink(missing_ok=True)


async def _read_head(pieces: AsyncIterator[bytes]) -> tuple[Message, bytes]:
    """Return the raft message at the start of the body, and the bytes of the database that arrived
    in the same pieces.

    Raises DecodeError, and ConnectionError if the sender disconnects.
    """
    parts: list[bytes] = []
    held, need = 0, _HEAD
    async for piece in pieces:
        parts.append(piece)
        held += len(piece)
        if held < need:
            continue
        data = b"".join(parts)
        length = checked_size(UINT64.unpack_from(data)[0], MAX_HEAD)
        need = _HEAD + length
        if held >= need:
            return decode_message(data, _HEAD, need), data[need:]
        parts = [data]
    raise DecodeError("unexpected EOF")


def _discard(path: Path) -> None:
    """Delete a file that the host has rejected. The host may already have moved it."""
    path.unlink(missing_ok=True)


def _ignore_result(future: asyncio.Future[None]) -> None:
    """Retrieve the exception, so that the event loop does not report it as never retrieved."""
    if not future.cancelled():
        future.exception()


def _write_back(fd: int, start: int, length: int) -> None:
    """Start writing these bytes to disk now. Otherwise, the final sync would write the whole file
    at once, and delay other users of the disk. On Linux, the call returns immediately."""
    if sys.platform == "linux":
        os.posix_fadvise(fd, start, length, os.POSIX_FADV_DONTNEED)
