"""Driver for Kvorum's blocking client."""

from __future__ import annotations

from collections.abc import Iterator

from bench.drivers.driver_harness import BlockingClientDriver, KeyValue, run_blocking_benchmark
from kvorum import Client


class KvorumBlockingDriver(BlockingClientDriver):
    def __init__(self, port: int) -> None:
        self._client = Client(f"127.0.0.1:{port}")

    def put(self, key: str, value: bytes) -> object:
        return self._client.put(key, value)

    def get(self, key: str) -> bytes:
        return self._client.get(key, default="").value

    def watch_prefix(self, prefix: str, after: int) -> Iterator[KeyValue]:
        for change in self._client.watch(prefix=prefix, after=after):
            assert change.entry is not None
            yield change.key, change.entry.value


run_blocking_benchmark(KvorumBlockingDriver)
