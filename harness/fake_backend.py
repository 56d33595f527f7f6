"""An in-memory backend for testing components that store only a few records, such as the member
list or the active alarms."""

from __future__ import annotations


class InMemoryBackend:
    """A fake backend that stores each bucket in a dict."""

    def __init__(self) -> None:
        self.data: dict[str, dict[bytes, bytes]] = {}

    def put(self, bucket: str, key: bytes, value: bytes) -> None:
        self.data.setdefault(bucket, {})[key] = value

    def delete(self, bucket: str, key: bytes) -> None:
        self.data.get(bucket, {}).pop(key, None)

    def get(self, bucket: str, key: bytes) -> bytes | None:
        return self.data.get(bucket, {}).get(key)

    def range(self, bucket: str, lo: bytes, hi: bytes | None) -> list[tuple[bytes, bytes]]:
        items = sorted(self.data.get(bucket, {}).items())
        return [(k, v) for k, v in items if k >= lo and (hi is None or k < hi)]
