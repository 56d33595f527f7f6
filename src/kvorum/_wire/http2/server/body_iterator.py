"""Read the body of a request as it arrives. This is a separate module, because mypyc does not
compile asynchronous generators."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator

from kvorum._wire.http2.server.http_messages import RequestBodyStream


async def iter_body_chunks(source: RequestBodyStream) -> AsyncIterator[bytes]:
    """Yield the pieces of a request's body. Raises ConnectionResetError if the client disconnects
    before the end of the body."""
    ready = asyncio.Event()
    source.on_ready = ready.set
    while True:
        # Cleared before reading, so that data that arrives between ``read`` and ``wait`` sets it
        # again, and is not missed.
        ready.clear()
        data = source.read()
        if data:
            yield data
        elif source.aborted:
            raise ConnectionResetError("the client disconnected before the end of its request")
        elif source.ended:
            return
        else:
            await ready.wait()
