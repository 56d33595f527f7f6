"""Keeps the responses to serializable reads for a moment."""

from __future__ import annotations

import asyncio
from collections.abc import Hashable
from typing import Any, Final

from google.protobuf.message import Message

from kvorum.common.h2.core.status import RpcError
from kvorum.proxy.namespace import parts
from kvorum.proxy.upstream import Ask, shared

LIFETIME: Final = 1.0
"""Seconds until an entry expires. The proxy does not see writes that take another way, expired
leases or revoked permissions, so they take this long to show."""
MAX_ENTRIES: Final = 2048
_BEYOND: Final = b"\xff" * 4096  # the end of a range without one


class Cache:
    """An entry is created when its read starts. So concurrent reads share it, and a write also
    removes the responses that are still on their way."""

    def __init__(self) -> None:
        self.hits = self.misses = 0
        self.entries: dict[Hashable, tuple[bytes, bytes, asyncio.Task[bytes]]] = {}

    async def read(self, key: Hashable, request: Message, ask: Ask) -> bytes:
        """Return the response that is stored as ``key``, or ``ask`` for it. Raises RpcError."""
        self.hits += key in self.entries
        if key not in self.entries:
            self.misses += 1
            if len(self.entries) >= MAX_ENTRIES:
                return await ask()
            self.entries[key] = (*_span(request), shared(ask()))
            asyncio.get_running_loop().call_later(LIFETIME, self.entries.pop, key, None)
        try:
            return await asyncio.shield(self.entries[key][2])
        except RpcError:
            self.entries.pop(key, None)
            raise

    def forget(self, request: Message | None) -> None:
        """Remove the entries that a put, delete or transaction may change. None means all."""
        if request is None or not self.entries:
            self.entries.clear()
            return
        spans = [_span(part) for part in parts(request) if hasattr(part, "key")] or [(b"", b"")]
        low, high = min(start for start, _ in spans), max(end for _, end in spans)
        for key, (start, end, _) in list(self.entries.items()):
            if start <= high and low <= end:
                del self.entries[key]


def _span(request: Any) -> tuple[bytes, bytes]:
    """Return bounds that include all keys of a request. They are cut, to keep comparisons fast."""
    end = getattr(request, "range_end", b"") or request.key
    return request.key[: len(_BEYOND)], _BEYOND if end == b"\0" else end[: len(_BEYOND)]
