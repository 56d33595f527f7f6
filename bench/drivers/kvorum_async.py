"""Driver for Kvorum's asyncio client."""

from __future__ import annotations

from collections.abc import AsyncIterator

from bench.drivers.driver_harness import AsyncClientDriver, KeyValue, run_async_benchmark
from kvorum import AsyncClient


class KvorumAsyncDriver(AsyncClientDriver):
    def __init__(self, port: int) -> None:
        self._client = AsyncClient(f"127.0.0.1:{port}")

    async def put(self, key: str, value: bytes) -> object:
        return await self._client.put(key, value)

    async def get(self, key: str) -> bytes:
        return (await self._client.get(key, default="")).value

    async def watch_prefix(self, prefix: str, after: int) -> AsyncIterator[KeyValue]:
        async for change in self._client.watch(prefix=prefix, after=after):
            assert change.entry is not None
            yield change.key, change.entry.value


run_async_benchmark(KvorumAsyncDriver)
