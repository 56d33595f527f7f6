"""A local cache of a key range, kept current by a watch."""

from __future__ import annotations

from collections import deque
from contextlib import suppress
from threading import Lock
from typing import Any

from kvorum.client.aio.retry_tasks import log, run_plan_with_retries
from kvorum.client.aio.transport import Transport
from kvorum.client.aio.watch_stream import WatchStream
from kvorum.client.errors import Compacted
from kvorum.client.namespace import RequestRange
from kvorum.client.operations.kv import RangePaginator, SessionWithOptions
from kvorum.client.operations.watch import PROGRESS_MARKER
from kvorum.client.results import Entry, WatchEvent
from kvorum.client.rpc_methods import RANGE
from kvorum.client.session import Plan
from kvorum.pb import etcdserverpb as pb


class RangeCache:
    """All entries of a range of keys, advanced one revision at a time.

    If the server has compacted the changes that come next, the cache reads all entries again and
    reports the differences as changes. Keys that are missing count as deleted at the revision that
    was read.
    """

    def __init__(
        self, transport: Transport, view: SessionWithOptions, key_range: RequestRange
    ) -> None:
        self.entries: dict[str, Entry[Any]] = {}
        self.revision = 0
        self.lock = Lock()
        """Held while the entries advance to the next revision, because other threads of a blocking
        client may be reading them."""
        self._transport = transport
        self.view = view
        self._key_range = key_range
        self._pending: deque[tuple[WatchEvent, int]] = deque()
        self._create_watch()

    async def start(self) -> None:
        """Read all entries and start watching them. `apply_next_revision` applies the changes that
        follow."""
        self.entries, self.revision = await self._transport.run(self._fetch_all())
        self._create_watch()
        with suppress(Compacted):  # `apply_next_revision` reads everything again
            await self.stream.start()

    def _create_watch(self) -> None:
        """Watch for changes after the current revision of the cache."""
        self.stream = WatchStream(self._transport, self.view, self._key_range, after=self.revision)

    async def fetch_current_revision(self) -> int:
        """Return the store's current revision, as confirmed by a majority."""
        request = pb.RangeRequest(key=self._key_range[0], count_only=True)
        response = await self._transport.run(self.view.call(RANGE, request))
        return response.header.revision

    async def apply_next_revision(self, deadline: float | None = None) -> list[WatchEvent]:
        """Apply the changes of the next revision, or advance to the newest revision known to have
        none. Wait if necessary, even during an outage. Raises DeadlineExceeded at ``deadline``
        (monotonic clock)."""
        if not self._pending:
            try:
                self._pending.extend(await self.stream.read(deadline))
            except Compacted:
                return await self._resync()
            if not self._pending:
                return []  # the stream was closed
        changes: list[WatchEvent] = []
        while self._pending:
            change, position = self._pending[0]
            if changes and (change is PROGRESS_MARKER or change.revision != changes[0].revision):
                break
            self._pending.popleft()
            if change is PROGRESS_MARKER:
                break
            changes.append(change)
        with self.lock:
            for change in changes:
                if change.entry is None:
                    self.entries.pop(change.key, None)
                else:
                    self.entries[change.key] = change.entry
            self.revision = changes[0].revision if changes else max(self.revision, position)
            if not self._pending:
                self.revision = max(self.revision, self.stream.received_revision)
        return changes

    async def _resync(self) -> list[WatchEvent]:
        log.warning("a mirror missed changes that were compacted, and is reading all keys again")
        before = self.entries
        entries, revision = await run_plan_with_retries(
            self._transport, self._fetch_all, "a mirror"
        )
        with self.lock:
            self.entries, self.revision = entries, revision
        self._create_watch()
        return _diff_entries(before, entries, revision)

    def _fetch_all(self) -> Plan[tuple[dict[str, Entry[Any]], int]]:
        while True:
            paginator = RangePaginator(
                self.view, self._key_range, revision=None, limit=None, reverse=False
            )
            entries: dict[str, Entry[Any]] = {}
            try:
                while not paginator.is_done:
                    entries.update(
                        (entry.key, entry) for entry in (yield from paginator.fetch_page())
                    )
            except Compacted:
                continue  # reading took longer than the history is kept: try a newer revision
            return entries, paginator.revision


def _diff_entries(
    before: dict[str, Entry[Any]], after: dict[str, Entry[Any]], revision: int
) -> list[WatchEvent]:
    deleted = [WatchEvent(key, revision, None, None) for key in before if key not in after]
    written = [
        WatchEvent(key, entry.mod_revision, entry, None)
        for key, entry in after.items()
        if (old := before.get(key)) is None or old.mod_revision != entry.mod_revision
    ]
    return deleted + written
