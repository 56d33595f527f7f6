"""What a server sees of the client."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import pytest

from kvorum import AsyncClient, Get
from kvorum.common.h2.server import Call, GrpcServer, Method
from kvorum.common.pb import etcdserverpb as pb


@asynccontextmanager
async def serving(**methods: Method) -> AsyncIterator[str]:
    """The address of a server with these methods of the service for keys."""
    server = GrpcServer({f"/etcdserverpb.KV/{name}": method for name, method in methods.items()})
    listening = socket.create_server(("127.0.0.1", 0))
    await server.listen(listening)
    try:
        yield f"127.0.0.1:{listening.getsockname()[1]}"
    finally:
        server.close()


def test_a_cancelled_transaction_goes_on_at_the_server() -> None:
    """Also the first call on a connection."""

    async def story() -> None:
        arrived: asyncio.Queue[Call] = asyncio.Queue()
        ended: list[str] = []

        def hold(call: Call, _: bytes) -> None:
            call.on_cancel = lambda: ended.append("cancelled")
            arrived.put_nowait(call)

        def answer(call: Call, _: bytes) -> None:
            call.reply(pb.RangeResponse().SerializeToString())

        async with (
            serving(Txn=Method(hold), Range=Method(answer)) as endpoint,
            AsyncClient(endpoint) as db,
        ):
            for _ in range(2):
                committing = asyncio.create_task(db.commit(Get("a")))
                held = await arrived.get()
                committing.cancel()
                with pytest.raises(asyncio.CancelledError):
                    await committing
                await db.get("a")  # on the same connection: the server reads this later
                assert not ended
                held.reply(pb.TxnResponse().SerializeToString())

    asyncio.run(story())
