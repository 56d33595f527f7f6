"""Keeps a mirror up to date, for both the async and the blocking client."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable
from contextlib import suppress
from typing import Any, Final

from kvorum._common.clocks import boottime
from kvorum.client.aio.keeper import Resource
from kvorum.client.aio.range_cache import RangeCache
from kvorum.client.aio.retry_tasks import cancel_and_wait, log, start_background_task
from kvorum.client.errors import RESTORED_MESSAGE, Error, Restored
from kvorum.client.results import WatchEvent
from kvorum.client.validation import check_callback, check_has_run, check_seconds

_FRESHNESS_CHECK_SECONDS: Final = 5.0
"""How often to check that the cache is up to date."""
_CHECKS_PER_MAX_AGE: Final = 4
"""The minimum number of checks per ``max_age``, if that is set."""
_MIN_PROGRESS_WAIT_SECONDS: Final = 0.05
"""The initial wait for a change before requesting a progress notification."""
_MAX_PROGRESS_WAIT_SECONDS: Final = 1.0
"""The maximum wait for a change before requesting a progress notification."""
_MIN_TIMER_SECONDS: Final = 0.001
"""The shortest delay of a timer, in seconds."""

_SLOW_CALLBACK_SECONDS: Final = 1.0


class MirrorUpdater(Resource["MirrorUpdater"]):
    """A `RangeCache` and the tasks that keep it up to date."""

    def __init__(
        self,
        cache: RangeCache,
        on_change: Callable[[Any], object] | None,
        *,
        max_age: float | None = None,
        on_stale: Callable[[], object] | None = None,
        on_fresh: Callable[[], object] | None = None,
    ) -> None:
        if max_age is None and (on_stale or on_fresh):
            raise ValueError("on_stale= and on_fresh= require max_age=")
        if max_age is not None:
            check_seconds("max_age", max_age, positive=True)
        check_callback("on_change", on_change)
        check_callback("on_stale", on_stale)
        check_callback("on_fresh", on_fresh)
        self.cache = cache
        self._reported = cache.timeline, 0
        """``on_change`` has been called for all changes up to this revision of this timeline."""
        self.max_age = max_age
        self.confirmed_at = -math.inf
        """When the cache was last known to be up to date, by the clock of `boottime`."""
        self.failure: Exception | None = None
        """The error that stopped the updates, if any."""
        self._on_change = on_change
        self._on_stale = on_stale
        self._on_fresh = on_fresh
        self._is_stale = False
        self._stale_timer: asyncio.TimerHandle | None = None
        self._advanced = asyncio.Event()
        self._tasks: list[asyncio.Task[None]] = []

    def __str__(self) -> str:
        return "a mirror"

    async def acquire(self) -> MirrorUpdater:
        requested_at = boottime()
        await self.cache.start()
        self._reported = self.cache.timeline, self.cache.revision
        if not self.cache.view.serializable:  # a majority has confirmed it
            self._mark_fresh(requested_at)
        # Record each task as it starts, so that `close` finds it even after an interrupt.
        self._tasks.append(start_background_task(self._apply_changes_loop()))
        self._tasks.append(start_background_task(self._check_freshness_loop()))
        return self

    async def close(self) -> None:
        if self._stale_timer is not None:
            self._stale_timer.cancel()
        await cancel_and_wait(self._tasks)
        self.cache.stream.close()

    async def _apply_changes_loop(self) -> None:
        while self.failure is None:
            changes: list[WatchEvent] = []
            try:
                changes = await self.cache.apply_next_revision()
            except Exception as error:
                log.error("a mirror is no longer kept up to date: %r", error)
                self.failure = error
            for change in changes:
                self._invoke_callback(self._on_change, change)
            self._reported = self.cache.timeline, self.cache.revision
            self._advanced.set()
            self._advanced = asyncio.Event()

    async def _check_freshness_loop(self) -> None:
        """Fetch the cluster's current revision periodically. This needs a majority: the member that
        serves the watch may be partitioned from the others, and report that nothing has changed.
        Once the cache has reached that revision, it is known to have been up to date when the
        request was sent."""
        interval = min(_FRESHNESS_CHECK_SECONDS, (self.max_age or math.inf) / _CHECKS_PER_MAX_AGE)
        while self.failure is None:
            await asyncio.sleep(interval)
            requested_at = boottime()
            with suppress(Error):  # failures show up as a growing age
                await self._catch_up()
                self._mark_fresh(requested_at)

    async def _catch_up(self) -> None:
        """Wait for the store's current revision. Raises Restored if it will never come."""
        timeline = self.cache.view.session.timeline
        revision = await self.cache.fetch_current_revision()
        while not timeline.has_ended:
            with suppress(TimeoutError):
                return await self.wait_for_revision(revision, _MAX_PROGRESS_WAIT_SECONDS)
            await self.cache.fetch_current_revision()  # only a read can show a restore
        raise Restored(RESTORED_MESSAGE)

    def _mark_fresh(self, requested_at: float) -> None:
        self.confirmed_at = requested_at
        if self._is_stale and boottime() - requested_at > (self.max_age or math.inf):
            return
        if self._is_stale:
            self._is_stale = False
            self._invoke_callback(self._on_fresh)
        if self.max_age is not None:
            if self._stale_timer is not None:
                self._stale_timer.cancel()
            self._schedule_stale_timer(requested_at + self.max_age)

    def _schedule_stale_timer(self, stale_at: float) -> None:
        delay = max(stale_at - boottime(), _MIN_TIMER_SECONDS)
        self._stale_timer = asyncio.get_running_loop().call_later(
            delay, self._on_stale_timer, stale_at
        )

    def _on_stale_timer(self, stale_at: float) -> None:
        # A timer can be early, by 16 ms on Windows. Reads must already fail when this is reported.
        if boottime() <= stale_at:
            self._schedule_stale_timer(stale_at)
            return
        self._is_stale = True
        self._invoke_callback(self._on_stale)

    def _invoke_callback(self, callback: Callable[..., object] | None, *args: object) -> None:
        if callback is not None:
            started_at = boottime()
            try:
                check_has_run("the callback", callback(*args))
            except Exception:
                log.exception("a callback of a mirror has failed: %r", callback)
            if (seconds := boottime() - started_at) > _SLOW_CALLBACK_SECONDS:
                log.warning(
                    "%r has kept the client from renewing leases for %.0f s", callback, seconds
                )

    def has_reached(self, revision: int) -> bool:
        timeline, reported = self._reported
        return reported >= revision and not timeline.has_ended

    async def wait_for_revision(self, revision: int, timeout: float | None) -> None:  # noqa: ASYNC109
        """Wait until the cache has reached ``revision``. Raises TimeoutError and Restored."""
        timeline = self.cache.view.session.timeline
        interval = _MIN_PROGRESS_WAIT_SECONDS
        async with asyncio.timeout(timeout):
            while not self.has_reached(revision):
                if timeline.has_ended:
                    raise Restored(RESTORED_MESSAGE)
                if self.failure is not None:
                    raise self.failure
                try:
                    async with asyncio.timeout(interval):
                        await self._advanced.wait()
                except TimeoutError:
                    # The revision may only have changed other keys. The watch then reports it only
                    # on request.
                    await self.cache.stream.request_progress()
                    interval = min(2 * interval, _MAX_PROGRESS_WAIT_SECONDS)
