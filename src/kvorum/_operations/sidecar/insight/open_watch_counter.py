"""Counts open watches by user, address and prefix."""

from __future__ import annotations

from typing import Final

from kvorum._member.ipc import to_server
from kvorum._member.ipc.key_truncation import truncate_key, truncate_label
from kvorum._operations.sidecar.insight.sidecar_context import SidecarContext
from kvorum._operations.sidecar.insight.traffic_history import (
    MAX_SENDERS,
    TrafficCostTotals,
    TrafficGroupKey,
    UsageBySender,
    merge_smallest_senders,
)

CACHE_TTL_SECONDS: Final = 10.0
"""Seconds for which the last result is reused, because some clients have very many watches."""


class OpenWatchCounter:
    """Queries the server for the open watches."""

    def __init__(self, context: SidecarContext) -> None:
        self._context = context
        self._counted_at = -CACHE_TTL_SECONDS
        self._cached: UsageBySender = {}

    async def count(self) -> UsageBySender:
        """Return the number of open watches by user, address and prefix."""
        now = self._context.loop.time()
        if now >= self._counted_at + CACHE_TTL_SECONDS:
            # Set this before counting, so that concurrent requests get the last result instead of
            # starting a second count.
            self._counted_at = now
            self._cached = await self._fetch_counts()
        return self._cached

    async def _fetch_counts(self) -> UsageBySender:
        usages: UsageBySender = {}
        total, sampled, rows = await self._context.server.request(to_server.WATCHES)
        for (user, address, key), watches in rows:
            sender = TrafficGroupKey(
                truncate_label(user), truncate_label(address), "Watch", truncate_key(key)
            )
            usages.setdefault(sender, TrafficCostTotals()).watches += watches * total / sampled
            if len(usages) > 4 * MAX_SENDERS:
                merge_smallest_senders(usages, MAX_SENDERS)
        merge_smallest_senders(usages, MAX_SENDERS)
        return usages
