"""Briefly caches the responses to serializable reads."""

from __future__ import annotations

import asyncio
from dataclasses import dataclass
from functools import partial
from itertools import islice
from typing import Any, Final

from google.protobuf.message import Message

from kvorum._common.futures import shield
from kvorum._operations.proxy.call_coalescing import RequestSender, create_shared_task
from kvorum._operations.proxy.incremental_rewriter import MAX_INLINE_MESSAGES, iter_nested_messages
from kvorum._wire.http2.client.connection import Metadata

TTL_SECONDS: Final = 1.0
"""Seconds until an entry expires. The proxy does not see writes that bypass it, expired leases or
revoked permissions, so these can take this long to become visible."""
MAX_ENTRIES: Final = 2048
MAX_BYTES: Final = 16 << 20
"""The maximum size of all requests and responses in the cache."""
_MAX_KEY: Final = b"\xff" * 4096
"""The upper bound of an open-ended range."""

_CacheKey = tuple[bytes, Metadata]


@dataclass(slots=True, eq=False)
class _CacheEntry:
    start: bytes
    end: bytes
    response: asyncio.Task[bytes]
    size: int
    timer: asyncio.TimerHandle


class RangeCache:
    """Caches range responses. ``size`` is in bytes.

    An entry is created when its read starts, so concurrent reads share it, and a write also
    invalidates responses that are still in flight.
    """

    def __init__(self) -> None:
        self.hits = self.misses = self.size = 0
        self.entries: dict[_CacheKey, _CacheEntry] = {}

    async def get_or_fetch(self, key: _CacheKey, request: Message, fetch: RequestSender) -> bytes:
        """Return the response to a request, from the cache or from ``fetch``. ``key`` is the
        encoded request with its metadata. Raises RpcError."""
        if (entry := self.entries.get(key)) is not None:
            self.hits += 1
            return await shield(entry.response)
        self.misses += 1
        size = len(key[0]) + sum(len(value) for _, value in key[1])
        if len(self.entries) >= MAX_ENTRIES or self.size + size > MAX_BYTES:
            return await fetch()
        timer = asyncio.get_running_loop().call_later(TTL_SECONDS, self._remove, key)
        entry = self.entries[key] = _CacheEntry(
            *_get_key_bounds(request), create_shared_task(fetch()), size, timer
        )
        self.size += size
        entry.response.add_done_callback(partial(self._on_response, key))
        return await shield(entry.response)

    def _on_response(self, key: _CacheKey, response: asyncio.Task[bytes]) -> None:
        entry = self.entries.get(key)
        if entry is None or entry.response is not response:
            return
        if response.cancelled() or response.exception():
            self._remove(key)
            return
        entry.size += len(response.result())
        self.size += len(response.result())
        if self.size > MAX_BYTES:
            self._remove(key)

    def _remove(self, key: _CacheKey) -> None:
        if (entry := self.entries.pop(key, None)) is not None:
            self.size -= entry.size
            entry.timer.cancel()

    def clear(self) -> None:
        for key in list(self.entries):
            self._remove(key)

    def invalidate(self, write: Message) -> None:
        """Remove the entries that a put, delete or transaction may change."""
        messages = (
            list(islice(iter_nested_messages(write), MAX_INLINE_MESSAGES)) if self.entries else []
        )
        spans = [_get_key_bounds(message) for message in messages if hasattr(message, "key")]
        if len(messages) == MAX_INLINE_MESSAGES:
            self.clear()
        elif spans:
            low, high = min(start for start, _ in spans), max(end for _, end in spans)
            for key, entry in list(self.entries.items()):
                if entry.start <= high and low <= entry.end:
                    self._remove(key)


def _get_key_bounds(request: Any) -> tuple[bytes, bytes]:
    """Return bounds that include all keys of a request. They are truncated to keep comparisons
    fast."""
    end = getattr(request, "range_end", b"") or request.key
    return request.key[: len(_MAX_KEY)], _MAX_KEY if end == b"\0" else end[: len(_MAX_KEY)]
