"""Settings that follow a key, and keep their last valid value. See docs/guide/watches.md."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Callable
from contextlib import suppress
from typing import Any, Generic, TypeVar, overload

from kvorum._toolkit.lowlevel import check_callback, get_background, get_view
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
from kvorum.common.clocks import boottime
from kvorum.integrations._startup import (
    OUTAGE_ERRORS,
    RETRY_SECONDS,
    get_log_level,
    get_startup_timeout,
)
from kvorum.integrations._unknown_fields import find_unknown_fields

T = TypeVar("T")

_MAX_LOOKBACK_VERSIONS = 20  # earlier versions to try if the value is invalid at the start


class LiveSettings(Generic[T]):
    """The settings of an application. Any thread can read them, without a request."""

    def __init__(self, updater: _LiveSettingsUpdater, db: Client[Any] | AsyncClient[Any]) -> None:
        self._original, self._db, self._original_pid = updater, db, os.getpid()

    @property
    def value(self) -> T:
        """The last valid settings. A change replaces this object instead of modifying it."""
        value: T = self._get_updater().value
        return value

    @property
    def loaded(self) -> bool:
        """Whether this process has read the key, or found that it does not exist. Until then,
        `value` is the default or, after a fork, the parent's last value."""
        return self._get_updater().is_loaded

    @property
    def age(self) -> float:
        """Seconds since the key was last known to be up to date, as for a mirror. It is infinite
        until this process has reached the store."""
        return boottime() - self._get_updater().confirmed_at

    def _get_updater(self) -> _LiveSettingsUpdater:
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

    def __init__(self, db: Client[Any], parent: _LiveSettingsUpdater) -> None:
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


class _BlockingSettingsResource(ManagedResource[LiveSettings[Any]]):
    """Also releases the updater that a forked process has started."""

    def _pop_acquisition(self) -> Any:
        acquisition = super()._pop_acquisition()
        updater = acquisition.handle._resource
        assert isinstance(updater, _LiveSettingsUpdater)
        updater.is_released = True
        if fork := updater.forks.get(os.getpid()):
            fork.release()
        return acquisition


class _LiveSettingsUpdater(MirrorUpdater):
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
        self._default, self._on_valid, self._on_invalid = self._options = options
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

    def copy_for_fork(self, transport: Transport, timeout: float | None) -> _LiveSettingsUpdater:
        copy = _LiveSettingsUpdater(transport, self.cache.view, self._key, timeout, *self._options)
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
        return self._default if entry is None else _parse_settings(entry)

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


def _parse_settings(entry: Entry[Any]) -> Any:
    """Raise InvalidValue for a misspelled field, which would reset the real one to its default.
    Only log other unknown fields, because releases add and remove fields."""
    value = entry.value
    try:
        unknown = find_unknown_fields(entry.json(), value, entry.model)
    except (ValueError, RecursionError) as error:  # the model's parser has other limits
        raise InvalidValue(f"the value of {entry.key!r} cannot be checked: {error}") from None
    typos = [f"{path!r} (did you mean {intended!r}?)" for path, intended in unknown if intended]
    if typos:
        raise InvalidValue(
            f"the value of {entry.key!r} has a misspelled field: {', '.join(typos)}. If these are"
            " different fields, set both"
        )
    if unknown:
        paths = ", ".join(repr(field.path) for field in unknown)
        log.warning("ignoring unknown fields in the settings in %r: %s", entry.key, paths)
    return value


@overload
def live(
    db: Client[Any],
    key: str,
    model: type[T],
    *,
    default: T | None = None,
    on_change: Callable[[T], object] | None = None,
    on_invalid: Callable[[InvalidValue], object] | None = None,
) -> ManagedResource[LiveSettings[T]]: ...
@overload
def live(
    db: AsyncClient[Any],
    key: str,
    model: type[T],
    *,
    default: T | None = None,
    on_change: Callable[[T], object] | None = None,
    on_invalid: Callable[[InvalidValue], object] | None = None,
) -> AsyncManagedResource[LiveSettings[T]]: ...
def live(
    db: Any,
    key: str,
    model: Any,
    *,
    default: Any = None,
    on_change: Any = None,
    on_invalid: Any = None,
) -> Any:
    """Follow the JSON in `key` as a pydantic model, a msgspec struct or a dataclass.

    `default` applies while the key does not exist. `on_change` receives the new settings, and
    `on_invalid` the reason why a value was rejected. They work like the callbacks of a mirror.
    Entering the block raises InvalidValue if there is no valid value and no default.

    Without a default, deleting the key counts as an invalid value. If the value is invalid at the
    start, the last valid one of its 20 previous versions applies, so that a new instance matches
    those that are already running.

    A value is also rejected if an unknown field closely resembles a missing one, also in nested
    models. If they are different fields, such as ``http_port`` and ``https_port``, set both. Other
    unknown fields are only logged, because another release of the application may use them.

    If no server responds, settings with a default start anyway, and are ``loaded`` later. Without a
    default, entering the block raises Unavailable. The first attempt takes at most the client's
    timeout, or two seconds if an embedded store is not ``ready``. `on_change` is called if the
    stored value then differs from the default. Other errors, such as a wrong password, are raised,
    or logged if they occur in the background.

    With a blocking client, a forked process waits for the current value when it first reads the
    settings, and follows the key from then on. With an AsyncClient, call `live` in each process.
    """
    check_callback("on_change", on_change)
    check_callback("on_invalid", on_invalid)
    view, options = get_view(db.typed(model)), (default, on_change, on_invalid)
    manager_type: Any = (
        AsyncManagedResource if isinstance(db, AsyncClient) else _BlockingSettingsResource
    )
    return manage_resource(
        db,
        manager_type,
        lambda transport: _LiveSettingsUpdater(
            transport, view, key, get_startup_timeout(db), *options
        ),
        lambda updater, _: LiveSettings(updater, db),
    )
