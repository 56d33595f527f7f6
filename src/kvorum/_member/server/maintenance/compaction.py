"""Deletes the revisions that a compaction has made unreadable.

An applied compaction takes effect immediately: older revisions can no longer be read. Removing them
from the index and the database takes longer, and is done here, in small steps between requests.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from datetime import timedelta
from typing import Final

from kvorum._common.current_process import release_memory_to_os
from kvorum._common.log import get_logger
from kvorum._common.metrics.definitions import MvccMetrics
from kvorum._common.request_error_log import log_request_error
from kvorum._member.mvcc.compaction import Compaction
from kvorum._member.mvcc.store import Store
from kvorum._member.mvcc.watch.hub import WatchHub
from kvorum._member.server.consensus.applied_feed import AppliedBatch
from kvorum._member.server.responses.chunked_reads import COMPACTION_WAIT_SECONDS
from kvorum._member.server.task_manager import TaskCoroutine

lg = get_logger()

WATCH_CLIENT_WAIT_SECONDS: Final = 2.0
"""How long, in total, a compaction waits for the clients of postponed watchers. One large response
fills a stream for a moment, even if its client reads at once."""
_WATCH_POLL_SECONDS: Final = 0.05


@dataclass(eq=False, repr=False)
class CompactionRunner:
    """Runs the deletions of the store's compactions, one at a time.

    ``batch_limit`` and ``sleep_interval`` (seconds) are ``--compaction-batch-limit`` and
    ``--compaction-sleep-interval``.
    """

    store: Store
    hub: WatchHub
    batch_limit: int
    sleep_interval: float
    loop: asyncio.AbstractEventLoop
    spawn: Callable[[TaskCoroutine], asyncio.Task[None]]
    """Runs a coroutine until it finishes or the server stops. A failure must stop the member."""
    spawn_optional: Callable[[TaskCoroutine], asyncio.Task[None]]
    """Like ``spawn``, for work whose failure does not stop the member."""
    metrics: MvccMetrics
    before_delete: Callable[[int], Awaitable[None]]
    """Called with the revision of a compaction before anything is deleted."""
    always_hash: bool = False
    """Whether the feature gate CompactHashCheck needs the hashes."""

    def __post_init__(self) -> None:
        self._task: asyncio.Task[None] | None = None
        self._callbacks: list[Callable[[], None]] = []  # the callbacks of `call_when_finished`

    @property
    def is_running(self) -> bool:
        """Whether revisions are being deleted."""
        return self._task is not None and not self._task.done()

    def on_applied(self, batch: AppliedBatch) -> None:
        """Start if an entry in the batch was a compaction."""
        if self.store.compactions:
            self.start()

    def reload_state(self) -> None:
        """Start if the database contains an unfinished compaction."""
        if self.store.compactions:
            self.start()

    def start(self) -> None:
        """Run the store's compactions. If they are already running, new ones are included."""
        if not self.is_running:
            self._task = self.spawn(self._run_queued_compactions())

    def call_when_finished(self, callback: Callable[[], None]) -> None:
        """Call ``callback`` once all current compactions have deleted their revisions on disk. This
        is for requests with CompactionRequest.physical."""
        self._callbacks.append(callback)
        self.start()

    async def _run_queued_compactions(self) -> None:
        store = self.store
        # A caller may wait for a compaction that has already finished, which then needs only the
        # commit.
        while store.compactions or self._callbacks:
            # A snapshot from the leader replaces the store's queue, so this one may be outdated by
            # the end.
            queue = store.compactions
            if queue:
                await self._run_compaction(queue[0])
                queue.popleft()
            # The callbacks come after a commit. Otherwise, a crash could bring back data that a
            # client was told is deleted.
            await store.backend.commit()
            if not store.compactions:
                callbacks, self._callbacks = self._callbacks, []
                for callback in callbacks:
                    try:
                        callback()
                    except Exception as error:
                        # A failure to respond to one client must not affect the others.
                        log_request_error("a physical compaction", error)
                # The compacted data has passed through memory. Long keys and values leave gaps
                # there, which the C library would keep.
                self.spawn_optional(asyncio.to_thread(release_memory_to_os))

    @contextmanager
    def _measure_batch(self) -> Iterator[None]:
        """Measure one batch of deletions, until it is on disk."""
        started_at = self.loop.time()
        yield
        self.metrics.compaction_pause.observe((self.loop.time() - started_at) * 1000)

    async def _wait_for_watchers(self, rev: int) -> None:
        """Give the `PostponedWatchers` a limited time to get past ``rev``."""
        deadline = self.loop.time() + COMPACTION_WAIT_SECONDS
        client_seconds = 0.0
        while self.loop.time() < deadline and client_seconds < WATCH_CLIENT_WAIT_SECONDS:
            if self.hub.rev >= rev:  # otherwise, it may still postpone some
                watchers = self.hub.postponed.find_needing(rev)
                if not watchers:
                    return
                if all(watcher.is_waiting_for_client for watcher in watchers):
                    client_seconds += _WATCH_POLL_SECONDS
            await asyncio.sleep(_WATCH_POLL_SECONDS)

    async def _run_compaction(self, job: Compaction) -> None:
        clock, metrics = self.loop.time, self.metrics
        # Large responses may still be reading old revisions (`responses.chunked_reads`).
        await job.wait_for_reads()
        await self._wait_for_watchers(job.rev)
        await self.before_delete(job.rev)
        started_at = clock()
        await job.find_superseded()
        indexed_at = clock()
        await job.hash_and_delete(
            self.batch_limit, self.sleep_interval, self._measure_batch, always_hash=self.always_hash
        )
        assert job.done or job.abandoned, job.rev
        metrics.index_compaction_pause.observe((indexed_at - started_at) * 1000)
        metrics.compaction_total.observe((clock() - indexed_at) * 1000)
        metrics.compaction_keys.value += job.deleted
        metrics.compaction_last.value = int(time.time())
        lg.info(
            "finished scheduled compaction",
            compact_revision=job.rev,
            took=timedelta(seconds=clock() - started_at),
            number_of_keys_compacted=job.deleted,
        )
