"""Follows the value of one key, and keeps the last valid one, also in forked processes."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Callable
from contextlib import suppress
from typing import Any

from kvorum._toolkit.lowlevel import get_background, get_view
from kvorum._toolkit.startup import (
    OUTAGE_ERRORS,
    RETRY_SECONDS,
    get_log_level,
    get_startup_timeout,
)
from kvorum.client import (
    AsyncClient,
    AsyncManagedResource,
    Client,
    Compacted,
    Entry,
    InvalidValue,
    ManagedResource,
    WatchEvent,
)
from kvorum.client.aio.range_cache import RangeCache
from kvorum.client.aio.range_cache_updater import MirrorUpdater
from kvorum.client.aio.resource_lifecycle import ResourceHandle
from kvorum.client.aio.retry_tasks import log, start_background_task
from kvorum.client.aio.transport import Transport
from kvorum.client.internal import manage_resource
from kvorum.client.operations.kv import SessionWithOptions, get

_MAX_LOOKBACK_VERSIONS = 20  # earlier versions to try if the value is invalid at the start


def follow(
    db: Any, key: str, model: Any, wrap: Callable[[LiveValue], object], *options: Any
) -> Any:
    """Return a managed resource of the client's form. ``options`` are the function that parses an
    entry or raises InvalidValue, the default, and the callbacks for valid and invalid values."""
    view = get_view(db.typed(model))
    kind: Any = AsyncManagedResource if isinstance(db, AsyncClient) else _BlockingResource
    return manage_resource(
        db,
        kind,
        lambda transport: _Updater(transport, view, key, get_startup_timeout(db), *options),
        lambda updater, _: wrap(LiveValue(updater, db)),
    )


class LiveValue:
    def __init__(self, updater: _Updater, db: Client[Any] | AsyncClient[Any]) -> None:
        self._original, self._db, self._original_pid = updater, db, os.getpid()

    def get_updater(self) -> _Updater:
        """Return the updater of this process. In a fork, the first call starts one."""
        pid, original = os.getpid(), self._original
        if pid == self._original_pid:
            return original
        if pid not in original.forks:
            if isinstance(self._db, AsyncClient) or original.is_released:
                raise RuntimeError(
                    "live settings that were released, or that use an AsyncClient, are not updated"
                    " after a fork: call live() again"
                )
            ancestors = [original, *(fork.updater for fork in original.forks.copy().values())]
            # If several threads get here, they all use the first object.
            original.forks.setdefault(pid, _ForkedUpdater(self._db, ancestors[-1]))
        fork = original.forks[pid]
        fork.ensure_started()
        return fork.updater


class _ForkedUpdater:
    """Runs an updater in a forked process. It starts in the client's thread instead of under a
    lock, because callbacks in that thread may read the settings, too."""

    def __init__(self, db: Client[Any], parent: _Updater) -> None:
        self._background = get_background(db)
        transport = self._background.transport
        self.updater = parent.copy_for_fork(transport, get_startup_timeout(db))
        self._handle = ResourceHandle(transport, self.updater)
        self._start_task: asyncio.Task[None] | None = None

    def ensure_started(self) -> None:
        if self._start_task is not None and self._start_task.done():
            return
        if not self._background.can_wait:  # a callback cannot wait
            self._start_once()
        else:
            self._background.run(lambda: asyncio.wait([self._start_once()]))

    def release(self) -> None:
        if self._background.is_in_original_process:
            self._background.run(self._handle.release)

    def _start_once(self) -> asyncio.Task[None]:
        if self._start_task is None:
            self._start_task = start_background_task(self._acquire())
        return self._start_task

    async def _acquire(self) -> None:
        await self._handle.acquire(on_lost=lambda: None)


class _BlockingResource(ManagedResource[Any]):
    """Also releases the updater that a forked process has started."""

    def _pop_acquisition(self) -> Any:
        acquisition = super()._pop_acquisition()
        updater = acquisition.handle._resource
        assert isinstance(updater, _Updater)
        updater.is_released = True
        if fork := updater.forks.get(os.getpid()):
            fork.release()
        return acquisition


class _Updater(MirrorUpdater):
    def __init__(
        self,
        transport: Transport,
        view: SessionWithOptions,
        key: str,
        startup_timeout: float | None,
        *options: Any,
    ) -> None:
        super().__init__(
            RangeCache(transport, view, view.namespace.resolve_range(key)), self._on_key_changed
        )
        self._run = transport.run
        self._parse, self._default, self._on_valid, self._on_invalid = self._options = options
        self._key = key
        self._startup_timeout = startup_timeout
        self._is_watching = False
        self._is_in_use = False
        """Whether the application has the settings. From then on, errors are logged instead of
        raised, and a new value counts as a change."""
        self.value: Any = self._default
        self.is_loaded = False
        self.is_released = False
        self.forks: dict[int, _ForkedUpdater] = {}
        """The successors of this updater by process ID, oldest first."""

    def copy_for_fork(self, transport: Transport, timeout: float | None) -> _Updater:
        copy = _Updater(transport, self.cache.view, self._key, timeout, *self._options)
        copy.value, copy._is_in_use = self.value, True
        return copy

    async def acquire(self) -> MirrorUpdater:
        if self.value is None:  # there is nothing to use in the meantime
            await self._load()
        else:
            await self._start_loading()
        self._is_in_use = True
        return self

    async def _start_loading(self) -> None:
        """Load the value in the background, and wait for the first attempt."""
        attempt = start_background_task(self._load())
        self._tasks.append(attempt)
        await asyncio.wait([attempt], timeout=self._startup_timeout)
        if not attempt.done():
            log.warning(
                "the settings in %r are not loaded yet: the cluster is not ready", self._key
            )
        elif not self._is_in_use:
            with suppress(*OUTAGE_ERRORS):
                attempt.result()
        self._tasks.append(start_background_task(self._retry_until_loaded(attempt)))

    async def _retry_until_loaded(self, first_attempt: asyncio.Task[None]) -> None:
        last_error: Exception | None = None
        while not self.is_loaded:
            try:
                await (self._load() if last_error else first_attempt)
            except Exception as error:
                if type(error) is not type(last_error):
                    message = "the settings in %r are not loaded yet, will keep trying: %s"
                    log.log(get_log_level(error), message, self._key, error)
                last_error = error
                await asyncio.sleep(RETRY_SECONDS)

    async def _load(self) -> None:
        if not self._is_watching:
            await super().acquire()  # changes are only handled once this waits again
            self._is_watching = True
        entry = self.cache.entries.get(self._key)
        try:
            self._set_value(self._parse_entry(entry))
        except InvalidValue as error:
            # An instance that restarts must get the same value as those still running.
            previous = await self._find_last_valid_value(entry)
            if not self.is_loaded:  # no valid change has arrived in the meantime
                self._set_value(self.value if previous is None else previous)
            if self.value is None:
                raise
            self._report_invalid_value(error)

    async def _find_last_valid_value(self, entry: Entry[Any] | None) -> Any:
        with suppress(Compacted):
            for _ in range(_MAX_LOOKBACK_VERSIONS):
                if entry is None or entry.version == 1:
                    break
                entry = await self._run(
                    get(self.cache.view, self._key, None, entry.mod_revision - 1)
                )
                with suppress(InvalidValue):
                    return self._parse_entry(entry)
        return None

    def _parse_entry(self, entry: Entry[Any] | None) -> Any:
        if entry is None and self._default is None:
            raise InvalidValue(f"{self._key!r} does not exist, and there is no default")
        return self._default if entry is None else self._parse(entry)

    def _on_key_changed(self, change: WatchEvent[Any]) -> None:
        try:
            self._set_value(self._parse_entry(change.entry))
        except InvalidValue as error:
            self._report_invalid_value(error)

    def _set_value(self, value: Any) -> None:
        previous, self.value = self.value, value
        is_change = (self._is_in_use or self.is_loaded) and value != previous
        self.is_loaded = True
        if is_change:
            self._invoke_callback(self._on_valid, value)

    def _report_invalid_value(self, error: InvalidValue) -> None:
        log.warning("keeping the previous settings: %s", error)
        self._invoke_callback(self._on_invalid, error)
