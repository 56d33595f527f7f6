"""Driver for etcd3gw, a blocking client that uses the JSON gateway."""

from __future__ import annotations

from collections.abc import Iterator

import etcd3gw

from bench.drivers.driver_harness import BlockingClientDriver, KeyValue, run_blocking_benchmark


class Etcd3gwDriver(BlockingClientDriver):
    def __init__(self, port: int) -> None:
        self._client = etcd3gw.client("127.0.0.1", port)

    def put(self, key: str, value: bytes) -> object:
        return self._client.put(key, value)

    def get(self, key: str) -> bytes:
        value: bytes = self._client.get(key)[0]
        return value

    def watch_prefix(self, prefix: str, after: int) -> Iterator[KeyValue]:
        for event in self._client.watch_prefix(prefix, start_revision=after + 1)[0]:
            yield event["kv"]["key"], event["kv"]["value"]


run_blocking_benchmark(Etcd3gwDriver)
