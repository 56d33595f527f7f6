"""Driver for aetcd, an asyncio client based on grpcio."""

from __future__ import annotations

from collections.abc import AsyncIterator

import aetcd

from bench.drivers.driver_harness import AsyncClientDriver, KeyValue, run_async_benchmark


class AetcdDriver(AsyncClientDriver):
    def __init__(self, port: int) -> None:
        self._client = aetcd.Client("127.0.0.1", port)

    async def put(self, key: str, value: bytes) -> object:
        return await self._client.put(key.encode(), value)

    async def get(self, key: str) -> bytes:
        value: bytes = (await self._client.get(key.encode())).value
        return value

    async def watch_prefix(self, prefix: str, after: int) -> AsyncIterator[KeyValue]:
        async for event in await self._client.watch_prefix(
            prefix.encode(), start_revision=after + 1
        ):
            yield event.kv.key, event.kv.value


run_async_benchmark(AetcdDriver)
