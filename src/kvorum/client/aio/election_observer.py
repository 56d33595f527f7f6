"""Observes leader changes in an election."""

from __future__ import annotations

from kvorum.client.aio.range_cache import RangeCache
from kvorum.client.aio.transport import Transport
from kvorum.client.lock_keys import belongs_to_other_name, check_has_lease
from kvorum.client.operations.kv import SessionWithOptions
from kvorum.client.operations.watch import PROGRESS_MARKER, WatchBatch
from kvorum.client.results import Entry, StrOrBytes


class ElectionObserver:
    """Yields the leader's entry after each change. The leader is the candidate whose key is the
    oldest. Raises InvalidRequest if that key has no lease."""

    def __init__(self, transport: Transport, view: SessionWithOptions, name: StrOrBytes) -> None:
        self._name = name
        self._cache = RangeCache(transport, view, view.namespace.lock_queue_range(name))
        self._last_reported: Entry | None = None
        self.force_report = True
        """Whether to report the leader even if it has not changed."""

    async def start(self) -> int:
        await self._cache.start()
        return 0

    async def read(self, deadline: float | None) -> WatchBatch[Entry | None]:
        if not self.force_report:
            await self._cache.apply_next_revision(deadline)
        entries = self._cache.entries.values()
        candidates = (entry for entry in entries if not belongs_to_other_name(entry, self._name))
        leader = min(candidates, key=lambda entry: entry.create_revision, default=None)
        if leader is not None:
            check_has_lease(leader, self._name)
        if leader == self._last_reported and not self.force_report:
            return [(PROGRESS_MARKER, self._cache.revision)]
        self.force_report = False
        self._last_reported = leader
        return [(leader, self._cache.revision)]

    def resume_after(self, position: int) -> None:
        """Do nothing: no change is lost if `read` is cancelled."""

    def close(self) -> None:
        self._cache.stream.close()
