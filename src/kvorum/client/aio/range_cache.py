"""A local cache of a key range, kept current by a watch."""

from __future__ import annotations

from collections import deque
from contextlib import suppress
from threading import Lock
from time import monotonic
from typing import Any

from kvorum.client.aio.retry_tasks import log, retry_while_unavailable
from kvorum.client.aio.transport import Transport
from kvorum.client.aio.watch_stream import WatchStream
from kvorum.client.errors import Compacted, Unavailable
from kvorum.client.namespace import RequestRange
from kvorum.client.operations.kv import SessionWithOptions
from kvorum.client.operations.ranges import RangePaginator
from kvorum.client.operations.watch import PROGRESS_MARKER
from kvorum.client.plan import DeadlineExceeded, Plan
from kvorum.client.results import Entry, WatchEvent
from kvorum.client.timeline import Timeline


class RangeCache:
    """All entries of a range of keys, advanced one revision at a time.

    If the server has compacted the changes that come next, or the store was restored, the cache
    reads all entries again and reports the differences as changes. Keys that are missing count as
    deleted at the revision that was read.
    """

    def __init__(
        self, transport: Transport, view: SessionWithOptions, key_range: RequestRange
    ) -> None:
        self.entries: dict[str, Entry[Any]] = {}
        self.revision = 0
        self.timeline = view.session.timeline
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
        await self._load(self.view)
        with suppress(Compacted):  # `apply_next_revision` reads everything again
            await self.stream.start()

    def _create_watch(self) -> None:
        """Watch for changes after the current revision of the cache."""
        self._needs_reload = False
        self.stream = WatchStream(
            self._transport, self.view, self._key_range, after=self.revision, timeline=self.timeline
        )

    async def fetch_current_revision(self) -> int:
        """Return the store's current revision, as confirmed by a majority."""
        return await self._transport.run(self.view.fetch_revision(self._key_range[0]))

    async def apply_next_revision(self, deadline: float | None = None) -> list[WatchEvent]:
        """Apply the changes of the next revision, or advance to the newest revision known to have
        none. Wait if necessary, even during an outage. Raises DeadlineExceeded at ``deadline``
        (monotonic clock)."""
        if self._needs_reload:
            return await self._reload(deadline)
        if not self._pending:
            try:
                self._pending.extend(await self.stream.read(deadline))
            except Compacted as error:
                log.warning("a mirror is reading all keys again: %s", error)
                self._needs_reload = True
                # Reconnecting may have used up the caller's time.
                if deadline is not None and monotonic() >= deadline:
                    raise DeadlineExceeded from None
                return await self._reload(deadline)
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

    async def _reload(self, deadline: float | None) -> list[WatchEvent]:
        before = self.entries
        # A serializable read could be older than what the cache has already shown.
        view = self.view.replace(serializable=False, deadline=deadline)
        try:
            await retry_while_unavailable(lambda: self._load(view), "a mirror", deadline)
        except Unavailable:
            raise DeadlineExceeded from None
        return _diff_entries(before, self.entries, self.revision)

    async def _load(self, view: SessionWithOptions) -> None:
        loaded = await self._transport.run(self._fetch_all(view))
        with self.lock:
            self.entries, self.revision, self.timeline = loaded
        self._create_watch()

    def _fetch_all(
        self, view: SessionWithOptions
    ) -> Plan[tuple[dict[str, Entry[Any]], int, Timeline]]:
        while True:
            timeline = view.session.timeline
            paginator = RangePaginator(
                view, self._key_range, revision=None, limit=None, reverse=False
            )
            entries: dict[str, Entry[Any]] = {}
            try:
                while not paginator.is_done:
                    entries.update(
                        (entry.key, entry) for entry in (yield from paginator.fetch_page())
                    )
            except Compacted:
                continue  # reading took longer than the history is kept: try a newer revision
            if not timeline.has_ended:
                return entries, paginator.revision, timeline


def _diff_entries(
    before: dict[str, Entry[Any]], after: dict[str, Entry[Any]], revision: int
) -> list[WatchEvent]:
    deleted = [WatchEvent(key, revision, None, None) for key in before if key not in after]
    written = [
        WatchEvent(key, entry.mod_revision, entry, None)
        for key, entry in after.items()
        if before.get(key) != entry
    ]
    return deleted + written
