"""Check what the server receives when the client cancels a transaction."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import pytest

from kvorum import AsyncClient, Get
from kvorum._wire.http2.server import GrpcMethod, GrpcServer, ServerCall
from kvorum._wire.pb import etcdserverpb as pb


@asynccontextmanager
async def serve_kv_methods(**methods: GrpcMethod) -> AsyncIterator[str]:
    """Start a gRPC server with these KV service methods, and yield its address."""
    server = GrpcServer({f"/etcdserverpb.KV/{name}": method for name, method in methods.items()})
    listener = socket.create_server(("127.0.0.1", 0))
    await server.listen(listener)
    try:
        yield f"127.0.0.1:{listener.getsockname()[1]}"
    finally:
        server.close()


@pytest.mark.realtime
def test_canceled_transaction_is_not_canceled_on_server() -> None:
    """Canceling the client task must not cancel the RPC. This is checked on a new connection, then
    on an established one."""

    async def scenario() -> None:
        arrived: asyncio.Queue[ServerCall] = asyncio.Queue()
        cancellations: list[str] = []

        def handle_txn(call: ServerCall, _: bytes) -> None:
            call.on_cancel = lambda: cancellations.append("cancelled")
            arrived.put_nowait(call)

        def handle_range(call: ServerCall, _: bytes) -> None:
            call.reply(pb.RangeResponse().SerializeToString())

        async with (
            serve_kv_methods(
                Txn=GrpcMethod(handle_txn), Range=GrpcMethod(handle_range)
            ) as endpoint,
            AsyncClient(endpoint) as db,
        ):
            for _ in range(2):
                commit_task = asyncio.create_task(db.commit(Get("a")))
                pending_call = await arrived.get()
                commit_task.cancel()
                with pytest.raises(asyncio.CancelledError):
                    await commit_task
                # This call uses the same connection, so any cancellation would reach the server
                # before it.
                await db.get("a")
                assert not cancellations
                pending_call.reply(pb.TxnResponse().SerializeToString())

    asyncio.run(scenario())
