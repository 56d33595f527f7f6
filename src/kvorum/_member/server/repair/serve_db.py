"""Sends this member's database to one that has lost its own.

The response has a Raft snapshot, preceded by its length in 8 bytes, and then the file.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from dataclasses import dataclass
from functools import partial
from typing import Any, Final

from kvorum._common.request_error_log import log_request_error
from kvorum._member.backend.raw_file_copy import RAW_COPY_FORMAT
from kvorum._member.peer.handshake import DB_FORMAT_HEADER
from kvorum._member.peer.transport_interface import OutgoingSnapshot
from kvorum._member.raft.codec import encode_snapshot
from kvorum._member.raft.types import Message, MsgType, Snapshot
from kvorum._member.server.cluster.transport_callbacks import TransportCallbacks
from kvorum._wire.http2.server.http_messages import (
    HttpRequest,
    HttpResponse,
    ResponseWriter,
    text_response,
)

DATABASE_PATH: Final = "/kvorum/database"
LENGTH_BYTES: Final = 8
"""The size of the snapshot's length in bytes."""
MAX_BACKLOG_BYTES: Final = 4 << 20
"""Maximum number of unsent bytes buffered for a receiver."""
MAX_RECEIVERS: Final = 2
"""How many members receive the database at the same time. Others try again later."""


@dataclass(eq=False, repr=False)
class DatabaseSender:
    """Streams the database to peers that request it. ``spawn`` starts a task that is canceled when
    the member stops."""

    host: TransportCallbacks
    spawn: Callable[[Coroutine[Any, Any, None]], asyncio.Task[None]]
    _receivers: int = 0

    def handle_request(self, request: HttpRequest) -> HttpResponse:
        """Handle a peer's request for the database."""
        if self._receivers >= MAX_RECEIVERS:
            return text_response(503, "other members are receiving the database")
        return HttpResponse(
            200,
            partial(
                self._start_transfer, request.header(DB_FORMAT_HEADER.lower()) == RAW_COPY_FORMAT
            ),
        )

    def _start_transfer(self, image: bool, writer: ResponseWriter) -> None:
        self._receivers += 1
        task = self.spawn(self._send_database(writer, image))
        task.add_done_callback(self._on_transfer_done)

        def cancel_transfer() -> None:
            task.cancel()

        # As long as the file is open for a receiver, LMDB cannot reuse any pages.
        writer.on_cancel = cancel_transfer

    def _on_transfer_done(self, task: asyncio.Task[None]) -> None:
        self._receivers -= 1

    async def _send_database(self, writer: ResponseWriter, image: bool) -> None:
        writable = asyncio.Event()
        writer.on_writable = writable.set
        local = self.host.cluster.local
        message = Message(MsgType.SNAP, local, local, snapshot=Snapshot())
        try:
            async with self.host.open_snapshot(message, raw=image) as snapshot:
                await self._write_snapshot(writer, snapshot, writable)
            writer.end()
        except Exception as error:
            log_request_error("sending the database", error)
            writer.abort()

    async def _write_snapshot(
        self, writer: ResponseWriter, snapshot: OutgoingSnapshot, writable: asyncio.Event
    ) -> None:
        assert snapshot.message.snapshot is not None
        header = encode_snapshot(snapshot.message.snapshot)
        writer.write(len(header).to_bytes(LENGTH_BYTES, "big") + header)
        async for chunk in snapshot.chunks:
            writer.write(chunk)
            while writer.backlog > MAX_BACKLOG_BYTES:
                writable.clear()
                await writable.wait()
