"""An application that uses Kvorum's client, aetcd and grpcio together.

test_client_coexistence.py installs these packages and runs this script with the server's port as
its argument.
"""

from __future__ import annotations

import asyncio
import sys

import aetcd
import grpc
from aetcd import rpc

from kvorum import AsyncClient, Client, Condition, Key, Put

PORT = int(sys.argv[1])
ENDPOINT = f"127.0.0.1:{PORT}"


def read_with_grpcio(key: bytes) -> bytes:
    """Read a key using aetcd's messages, which are in protobuf's default descriptor pool."""
    with grpc.insecure_channel(ENDPOINT) as channel:
        range_stub = channel.unary_unary(
            "/etcdserverpb.KV/Range",
            request_serializer=rpc.RangeRequest.SerializeToString,
            response_deserializer=rpc.RangeResponse.FromString,
        )
        return range_stub(rpc.RangeRequest(key=key), timeout=10).kvs[0].value


async def use_both_clients() -> None:
    async with (
        AsyncClient(ENDPOINT) as kvorum_client,
        aetcd.Client("127.0.0.1", PORT) as aetcd_client,
        kvorum_client.watch(prefix="by/") as changes,
    ):
        aetcd_events = aiter(await aetcd_client.watch_prefix(b"by/"))
        await kvorum_client.put("by/kvorum", "1")
        await aetcd_client.put(b"by/aetcd", b"2")
        assert (await aetcd_client.get(b"by/kvorum")).value == b"1"
        assert (await kvorum_client.get("by/aetcd", default="")).text == "2"
        for key in ("by/kvorum", "by/aetcd"):
            assert (await anext(changes)).key == key
            assert (await anext(aetcd_events)).kv.key == key.encode()


with Client(ENDPOINT) as db:
    db.delete(prefix="by/")
    # During the second pass, the threads that grpcio started in the first pass are still running.
    for _ in range(2):
        asyncio.run(use_both_clients())
        with db.lock("side by side") as lock:
            has_value: Condition = Key("by/kvorum").value == "1"
            assert db.commit(Put("by/lock", "3"), when=[has_value, lock])
        assert read_with_grpcio(b"by/lock") == b"3"
        assert [entry.text for entry in db.range(prefix="by/")] == ["2", "1", "3"]
print("all work")
