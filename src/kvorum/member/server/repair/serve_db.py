"""Sends this member's database to one that has lost its own.

The response has a Raft snapshot, preceded by its length in 8 bytes, and then the file.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from dataclasses import dataclass
from functools import partial
from typing import Any, Final

from kvorum.common.failures import log_failure
from kvorum.common.h2.server.http import HttpRequest, HttpResponse, ResponseWriter, text_response
from kvorum.member.backend.image import FORMAT
from kvorum.member.peer.handshake import IMAGES
from kvorum.member.peer.interface import OutgoingSnapshot
from kvorum.member.raft.codec import encode_snapshot
from kvorum.member.raft.types import Message, MsgType, Snapshot
from kvorum.member.server.cluster.host import PeerHost

PATH: Final = "/kvorum/database"
LENGTH_BYTES: Final = 8
"""The size of the snapshot's length in bytes."""
MAX_BACKLOG: Final = 4 << 20
"""Bytes that may wait for the receiver."""
MAX_RECEIVERS: Final = 2
"""How many members receive the database at the same time. Others try again later."""


@dataclass(eq=False, repr=False)
class DatabaseServer:
    """``spawn`` starts a task that ends with the member."""

    host: PeerHost
    spawn: Callable[[Coroutine[Any, Any, None]], asyncio.Task[None]]
    _receivers: int = 0

    def handle(self, request: HttpRequest) -> HttpResponse:
        """Handle a request of another member."""
        if self._receivers >= MAX_RECEIVERS:
            return text_response(503, "other members are receiving the database")
        return HttpResponse(200, partial(self._begin, request.header(IMAGES.lower()) == FORMAT))

    def _begin(self, image: bool, writer: ResponseWriter) -> None:
        self._receivers += 1
        task = self.spawn(self._send(writer, image))
        task.add_done_callback(self._end)

        def cancel() -> None:
            task.cancel()

        # As long as the file is open for a receiver, LMDB cannot reuse any pages.
        writer.on_cancel = cancel

    def _end(self, task: asyncio.Task[None]) -> None:
        self._receivers -= 1

    async def _send(self, writer: ResponseWriter, image: bool) -> None:
        changed = asyncio.Event()
        writer.on_writable = changed.set
        local = self.host.cluster.local
        asked = Message(MsgType.SNAP, local, local, snapshot=Snapshot())
        try:
            async with self.host.open_snapshot(asked, image=image) as found:
                await self._write(writer, found, changed)
            writer.end()
        except Exception as error:
            log_failure("sending the database", error)
            writer.abort()

    async def _write(
        self, writer: ResponseWriter, found: OutgoingSnapshot, changed: asyncio.Event
    ) -> None:
        assert found.message.snapshot is not None
        head = encode_snapshot(found.message.snapshot)
        writer.write(len(head).to_bytes(LENGTH_BYTES, "big") + head)
        async for chunk in found.chunks:
            writer.write(chunk)
            while writer.backlog > MAX_BACKLOG:
                changed.clear()
                await changed.wait()
