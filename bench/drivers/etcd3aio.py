"""Driver for etcd3aio, an asyncio client based on grpcio."""

from __future__ import annotations

from collections.abc import AsyncIterator

import etcd3aio
from etcd3aio.kv import prefix_range_end

from bench.drivers.driver_harness import AsyncClientDriver, KeyValue, run_async_benchmark


class Etcd3aioDriver(AsyncClientDriver):
    def __init__(self, port: int) -> None:
        self._client = etcd3aio.Etcd3Client([f"127.0.0.1:{port}"])
        self._connected = False

    async def _ensure_connected(self) -> None:
        if not self._connected:
            self._connected = True
            await self._client.connect()

    async def put(self, key: str, value: bytes) -> object:
        await self._ensure_connected()
        return await self._client.kv.put(key, value)

    async def get(self, key: str) -> bytes:
        value: bytes = (await self._client.kv.get(key)).kvs[0].value
        return value

    async def watch_prefix(self, prefix: str, after: int) -> AsyncIterator[KeyValue]:
        await self._ensure_connected()
        end = prefix_range_end(prefix)
        async for response in self._client.watch.watch(prefix, end, start_revision=after + 1):
            for event in response.events:
                yield event.kv.key, event.kv.value


run_async_benchmark(Etcd3aioDriver)
