"""Sends this member's database to one that has lost its own.

The response has a Raft snapshot, preceded by its length in 8 bytes, and then the file.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from dataclasses import dataclass
from typing import Any, Final

from kvorum.common.failures import log_failure
from kvorum.common.h2.server.http import HttpRequest, HttpResponse, ResponseWriter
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


@dataclass(eq=False, repr=False)
class DatabaseServer:
    """``spawn`` starts a task that ends with the member."""

    host: PeerHost
    spawn: Callable[[Coroutine[Any, Any, None]], Any]

    def handle(self, request: HttpRequest) -> HttpResponse:
        """Handle a request of another member."""
        image = request.header(IMAGES.lower()) == FORMAT
        return HttpResponse(200, lambda writer: self.spawn(self._send(writer, image)) and None)

    async def _send(self, writer: ResponseWriter, image: bool) -> None:
        changed, task = asyncio.Event(), asyncio.current_task()
        assert task is not None
        writer.on_writable = changed.set

        def stop() -> None:
            task.cancel()

        # As long as the file is open for a receiver, LMDB cannot reuse any pages.
        writer.on_cancel = stop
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
