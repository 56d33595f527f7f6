"""The method Snapshot of etcdserverpb.Maintenance, which sends the database as a file for
backups."""

from __future__ import annotations

import asyncio
import hashlib
from datetime import timedelta
from functools import partial
from typing import Final

from kvorum._common.errors import Code
from kvorum._common.fair_queue import identify_client
from kvorum._common.gocompat.text_format import format_byte_size
from kvorum._common.log import get_logger
from kvorum._member.api.rpc.unary import expect_single_request, spawn_cancelable_handler
from kvorum._member.backend import Backend
from kvorum._member.server.apply.meta_bucket import read_storage_version
from kvorum._member.server.authn.revocation import CallAccess
from kvorum._member.server.job_limiter import JobLimiter, make_budgeted_limiter
from kvorum._member.server.server import Server
from kvorum._member.server.snapshots.db_stream import DatabaseStream, open_database_stream
from kvorum._wire.http2.server import ServerCall
from kvorum._wire.pb import etcdserverpb as pb
from kvorum._wire.pb.wire_encoding import (
    encode_delimited,
    encode_delimited_header,
    encode_int64_field,
)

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
        access = CallAccess(self._server.authn.authenticator, call)
        access.check_root()  # before the wait, during which the token may expire
        async with self._limiter.acquire_slot(identify_client(call)):
            await self._send_snapshot(call, access)

    async def _send_snapshot(self, call: ServerCall, access: CallAccess) -> None:
        server = self._server
        streamer = _SnapshotStreamer(call, access, server.state.backend, self._limiter)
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
    """Sends a file to a client, as fast as the client reads, while it has the root role."""

    def __init__(
        self, call: ServerCall, access: CallAccess, backend: Backend, limiter: JobLimiter
    ) -> None:
        self.call = call
        self._access = access
        self._backend = backend
        self._limiter = limiter
        self._writable = asyncio.Event()
        call.on_writable = self._writable.set

    async def send_file(self, database: DatabaseStream, version: str) -> bool:
        """Send the file in blocks, each with the number of remaining bytes, followed by its
        SHA-256. Return False if the client stalled while others were waiting."""
        encoder = _SnapshotEncoder(database.size, version)
        async for chunk in database.chunks:
            # hashlib releases the GIL, so the event loop keeps running in the meantime.
            for message in await self._backend.run_in_thread(partial(encoder.encode_chunk, chunk)):
                if not await self._send_message(message):
                    return False
        lg.info(
            "sending database sha256 checksum to client",
            total_bytes=database.size,
            checksum_size=encoder.digest.digest_size,
        )
        return await self._send_message(encoder.encode_checksum())

    async def _send_message(self, message: bytes) -> bool:
        self._access.check_root()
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


class _SnapshotEncoder:
    """Turns a file of ``size`` bytes into SnapshotResponse messages. It copies each byte once,
    whereas a message object would copy it three times."""

    def __init__(self, size: int, version: str) -> None:
        self.digest = hashlib.sha256()
        self._remaining_bytes = size
        self._version_field = encode_delimited(4, version.encode()) if version else b""
        self._partial_block = b""

    def encode_chunk(self, chunk: bytes) -> list[bytes]:
        """Return a message for each block that the next part of the file completes. Only the last
        block of the file is shorter than `BLOCK_BYTES`."""
        self.digest.update(chunk)
        messages: list[bytes] = []
        data = memoryview(chunk)
        while data:
            missing = min(BLOCK_BYTES, self._remaining_bytes) - len(self._partial_block)
            assert missing > 0, f"the file has {len(data)} bytes too many"
            if len(data) < missing:
                self._partial_block += data
                break
            self._remaining_bytes -= len(self._partial_block) + missing
            messages.append(self._encode_message(self._partial_block, data[:missing]))
            self._partial_block, data = b"", data[missing:]
        return messages

    def encode_checksum(self) -> bytes:
        """Return the last message, which has the SHA-256 of the file."""
        assert self._remaining_bytes == 0, f"{self._remaining_bytes} bytes were never sent"
        return self._encode_message(self.digest.digest())

    def _encode_message(self, *blob: bytes | memoryview) -> bytes:
        remaining_field = encode_int64_field(2, self._remaining_bytes)
        blob_header = encode_delimited_header(3, sum(map(len, blob)))
        return b"".join((remaining_field, blob_header, *blob, self._version_field))
