"""The method Snapshot of etcdserverpb.Maintenance, which sends the database as a file for
backups."""

from __future__ import annotations

import asyncio
import hashlib
from collections.abc import AsyncIterable, AsyncIterator
from datetime import timedelta
from typing import Final

from kvorum.common.errors import Code
from kvorum.common.fair_queue import identify_client
from kvorum.common.gocompat.text_format import format_byte_size
from kvorum.common.log import get_logger
from kvorum.http2.server import ServerCall
from kvorum.member.api.rpc.unary import expect_single_request, spawn_cancelable_handler
from kvorum.member.backend import Backend
from kvorum.member.server.apply.meta_bucket import read_storage_version
from kvorum.member.server.job_limiter import JobLimiter, make_budgeted_limiter
from kvorum.member.server.server import Server
from kvorum.member.server.snapshots.db_stream import DatabaseStream, open_database_stream
from kvorum.pb import etcdserverpb as pb

BLOCK_BYTES: Final = 32 << 10
"""Bytes of the file in each message, as in etcd."""
MAX_BACKLOG_BYTES: Final = 512 << 10
"""While more bytes than this are unsent, no more are read for the client."""
STALL_TIMEOUT_SECONDS: Final = 10.0
"""A snapshot is canceled if its client has not read that backlog in this many seconds, and another
snapshot is waiting."""
MAX_CONCURRENT_SNAPSHOTS: Final = 4
"""Maximum number of snapshots at the same time. Each can keep old pages of the database on disk, or
a copy of the database. Further snapshots wait."""

lg = get_logger()


class SnapshotService:
    """The method Snapshot."""

    def __init__(self, server: Server) -> None:
        self._server = server
        self._limiter = make_budgeted_limiter(MAX_CONCURRENT_SNAPSHOTS, server.config.memory_budget)

    def snapshot(self, call: ServerCall) -> None:
        def start(_: pb.SnapshotRequest) -> None:
            spawn_cancelable_handler(self._server.tasks, call, self._wait_and_send(call))

        expect_single_request(call, pb.SnapshotRequest, start)

    async def _wait_and_send(self, call: ServerCall) -> None:
        async with self._limiter.acquire_slot(identify_client(call)):
            await self._send_snapshot(call)

    async def _send_snapshot(self, call: ServerCall) -> None:
        server = self._server
        streamer = _SnapshotStreamer(call, server.state.backend, self._limiter)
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
                lg.warn("canceled a stalled database snapshot in favor of another client")
                call.fail(
                    Code.ABORTED,
                    "snapshot: canceled in favor of another client, because this one read almost"
                    f" nothing for {STALL_TIMEOUT_SECONDS:.0f} seconds",
                )
                return
        took = timedelta(seconds=server.loop.time() - started_at)
        lg.info("successfully sent database snapshot to client", **fields, took=took)
        call.finish()


class _SnapshotStreamer:
    """Sends a file to a client, as fast as the client reads."""

    def __init__(self, call: ServerCall, backend: Backend, limiter: JobLimiter) -> None:
        self.call = call
        self._backend = backend
        self._limiter = limiter
        self._version = ""
        self._writable = asyncio.Event()
        call.on_writable = self._writable.set

    async def send_file(self, database: DatabaseStream, version: str) -> bool:
        """Send the file in blocks, each with the number of remaining bytes, followed by its
        SHA-256. Return False if the client stalled while others were waiting."""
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
        self.call.send(message)
        while self.call.backlog >= MAX_BACKLOG_BYTES:
            try:
                async with asyncio.timeout(STALL_TIMEOUT_SECONDS):
                    await self._writable.wait()
                break
            except TimeoutError:
                if self._limiter.has_waiters:
                    return False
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
