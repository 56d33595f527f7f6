"""The method Snapshot of etcdserverpb.Maintenance, which sends the database as a file for
backups."""

from __future__ import annotations

import asyncio
import hashlib
from collections.abc import AsyncIterable, AsyncIterator, Callable
from datetime import timedelta
from math import inf
from typing import Final

from kvorum.common import errors
from kvorum.common.errors import Code
from kvorum.common.gocompat.text_format import format_byte_size
from kvorum.common.log import get_logger
from kvorum.http2.server import ServerCall
from kvorum.member.api.rpc.unary import expect_single_request, spawn_cancelable_handler
from kvorum.member.backend import Backend
from kvorum.member.server.apply.meta_bucket import read_storage_version
from kvorum.member.server.server import Server
from kvorum.member.server.snapshots.db_stream import DatabaseStream, open_database_stream
from kvorum.pb import etcdserverpb as pb

BLOCK_BYTES: Final = 32 << 10
"""Bytes of the file in each message, as in etcd."""
MAX_BACKLOG_BYTES: Final = 512 << 10
"""While more bytes than this are unsent, no more are read for the client."""
STALL_TIMEOUT_SECONDS: Final = 300.0
"""Seconds after which a snapshot is canceled if the client does not read any data."""
MAX_CONCURRENT_SNAPSHOTS: Final = 4
"""Maximum number of snapshots at the same time. Each can keep old pages of the database on disk, or
a copy of the database."""
SLOW_CLIENT_GRACE_SECONDS: Final = 0.5
"""A client counts as slow only after the server has waited for it for this many seconds in
total."""
MIN_BYTES_PER_SECOND: Final = 1 << 20
"""Bytes per second. If the maximum number of snapshots is reached and another client requests one,
a client that reads more slowly than this is disconnected."""

lg = get_logger()


class SnapshotService:
    """The method Snapshot."""

    def __init__(self, server: Server) -> None:
        self._server = server
        self._running: dict[_SnapshotStreamer, asyncio.Task[None]] = {}

    def snapshot(self, call: ServerCall) -> None:
        expect_single_request(call, pb.SnapshotRequest, lambda _: self._start_transfer(call))

    def _start_transfer(self, call: ServerCall) -> None:
        if len(self._running) >= MAX_CONCURRENT_SNAPSHOTS and not self._cancel_slowest_transfer():
            raise errors.RequestTooManyRequests
        streamer = _SnapshotStreamer(call, self._server.state.backend, self._server.loop.time)
        task = spawn_cancelable_handler(
            self._server.tasks, call, self._send_snapshot(call, streamer)
        )
        self._running[streamer] = task
        task.add_done_callback(lambda _: self._running.pop(streamer, None))

    def _cancel_slowest_transfer(self) -> bool:
        """Cancel the slowest snapshot, if it is slow enough, so that another client can start.
        Return whether this was possible."""
        slowest = min(self._running, key=_SnapshotStreamer.bytes_per_second)
        rate = slowest.bytes_per_second()
        if rate >= MIN_BYTES_PER_SECOND:
            return False
        self._running.pop(slowest).cancel()
        reason = (
            "snapshot: canceled in favor of another client, because this one read only"
            f" {rate:.0f} bytes per second"
        )
        lg.warn(
            "canceled a slow database snapshot in favor of another client",
            bytes_per_second=int(rate),
        )
        slowest.call.fail(Code.ABORTED, reason)
        return True

    async def _send_snapshot(self, call: ServerCall, streamer: _SnapshotStreamer) -> None:
        server = self._server
        started_at = server.loop.time()
        async with open_database_stream(server.state.backend) as database:
            version = read_storage_version(database.metadata)
            fields = {
                "total_bytes": database.size,
                "size": format_byte_size(database.size),
                "storage_version": version,
            }
            lg.info("sending database snapshot to client", **fields)
            if not await streamer.send_file(database, version):
                call.fail(
                    Code.ABORTED,
                    "snapshot: canceled because the client read no data for"
                    f" {STALL_TIMEOUT_SECONDS:.0f} seconds",
                )
                return
        took = timedelta(seconds=server.loop.time() - started_at)
        lg.info("successfully sent database snapshot to client", **fields, took=took)
        call.finish()


class _SnapshotStreamer:
    """Sends a file to a client, as fast as the client reads."""

    def __init__(self, call: ServerCall, backend: Backend, clock: Callable[[], float]) -> None:
        self.call = call
        self._backend = backend
        self._clock = clock
        self._version = ""
        self._writable = asyncio.Event()
        self._sent_bytes = 0
        # How long the server has waited for the client in total, up to the last time that the
        # client read something.
        self._waited_seconds = 0.0
        self._waiting_since: float | None = None
        call.on_writable = self._writable.set

    def bytes_per_second(self) -> float:
        """Return the bytes per second that the client read while the server waited for it. Infinite
        until the server has waited for `SLOW_CLIENT_GRACE_SECONDS` seconds, so that a client does
        not count as slow when the server's disk is."""
        waited = self._waited_seconds
        if self._waiting_since is not None:
            waited += self._clock() - self._waiting_since
        return (
            (self._sent_bytes - self.call.backlog) / waited
            if waited > SLOW_CLIENT_GRACE_SECONDS
            else inf
        )

    async def send_file(self, database: DatabaseStream, version: str) -> bool:
        """Send the file in blocks, each with the number of remaining bytes, followed by its
        SHA-256. Return False if the client read no data for too long."""
        self._version = version
        digest = hashlib.sha256()
        remaining = database.size
        async for blocks in _split_into_blocks(database.chunks):
            # hashlib releases the GIL, so the event loop keeps running in the meantime.
            await self._backend.run_in_thread(lambda blocks=blocks: _update_digest(digest, blocks))  # type: ignore[misc]
            for block in blocks:
                remaining -= len(block)
                if not await self._send_block(remaining, block):
                    return False
        assert remaining == 0, f"{remaining} bytes of {database.size} were never sent"
        lg.info(
            "sending database sha256 checksum to client",
            total_bytes=database.size,
            checksum_size=digest.digest_size,
        )
        return await self._send_block(0, digest.digest())

    async def _send_block(self, remaining: int, blob: bytes) -> bool:
        response = pb.SnapshotResponse(remaining_bytes=remaining, blob=blob, version=self._version)
        message = response.SerializeToString()
        # Clear this before sending, because the client may read the message immediately.
        self._writable.clear()
        self._sent_bytes += len(message)
        self.call.send(message)
        if self.call.backlog < MAX_BACKLOG_BYTES:
            return True
        self._waiting_since = self._clock()
        try:
            async with asyncio.timeout(STALL_TIMEOUT_SECONDS):
                await self._writable.wait()
        except TimeoutError:
            return False
        self._waited_seconds += self._clock() - self._waiting_since
        self._waiting_since = None
        return True


def _update_digest(digest: hashlib._Hash, blocks: list[bytes]) -> None:
    for block in blocks:
        digest.update(block)


async def _split_into_blocks(chunks: AsyncIterable[bytes]) -> AsyncIterator[list[bytes]]:
    """Cut the data into blocks of `BLOCK_BYTES` bytes, and yield several at a time. The last block
    may be shorter."""
    remainder = b""
    async for chunk in chunks:
        data = remainder + chunk
        aligned_size = len(data) // BLOCK_BYTES * BLOCK_BYTES
        yield [data[start : start + BLOCK_BYTES] for start in range(0, aligned_size, BLOCK_BYTES)]
        remainder = data[aligned_size:]
    if remainder:
        yield [remainder]
