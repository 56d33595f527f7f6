"""Settings that follow a key, and keep their last valid value. See docs/guide/live-settings.md."""

from __future__ import annotations

import os
from collections.abc import Callable
from contextlib import suppress
from typing import Any, Generic, TypeVar, overload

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
from kvorum.client.aio.retry_tasks import log
from kvorum.client.aio.transport import Transport
from kvorum.client.lease import boottime
from kvorum.client.operations.kv import SessionWithOptions, get
from kvorum.client.validation import check_callback

T = TypeVar("T")

_MAX_LOOKBACK_VERSIONS = 20  # earlier versions to try if the value is invalid at the start


class LiveSettings(Generic[T]):
    """The settings of an application. Any thread can read them, without a request."""

    def __init__(self, updater: _LiveSettingsUpdater, _: object) -> None:
        self._updater, self._owner_pid = updater, os.getpid()

    @property
    def value(self) -> T:
        """The last valid settings. A change replaces this object instead of modifying it."""
        if self._owner_pid != os.getpid():
            raise RuntimeError("live settings are not updated after a fork: call live() again")
        value: T = self._updater.value
        return value

    @property
    def age(self) -> float:
        """Seconds since the key was last known to be up to date, as for a mirror."""
        return boottime() - self._updater.confirmed_at


class _LiveSettingsUpdater(MirrorUpdater):
    def __init__(
        self, transport: Transport, view: SessionWithOptions, key: str, *options: Any
    ) -> None:
        super().__init__(
            RangeCache(transport, view, view.namespace.resolve_range(key)), self._on_key_changed
        )
        self._run = transport.run
        self._default, self._on_valid, self._on_invalid = options
        self._key = key
        self.value: Any = None

    async def acquire(self) -> MirrorUpdater:
        await super().acquire()  # changes are only handled once this waits again
        entry = self.cache.entries.get(self._key)
        try:
            self.value = self._parse_entry(entry)
        except InvalidValue as error:
            # An instance that restarts must get the same value as those still running.
            previous = await self._find_last_valid_value(entry)
            if self.value is None:  # no valid change has arrived in the meantime
                self.value = self._default if previous is None else previous
            if self.value is None:
                raise
            self._report_invalid_value(error)
        return self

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
        return entry.value if entry else self._default

    def _on_key_changed(self, change: WatchEvent[Any]) -> None:
        try:
            previous, self.value = self.value, self._parse_entry(change.entry)
        except InvalidValue as error:
            self._report_invalid_value(error)
        else:
            if self.value != previous:
                self._invoke_callback(self._on_valid, self.value)

    def _report_invalid_value(self, error: InvalidValue) -> None:
        log.warning("keeping the previous settings: %s", error)
        self._invoke_callback(self._on_invalid, error)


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
    `on_invalid` the reason why a value was rejected. Both must return quickly, and must not wait
    for the client. Entering the block raises InvalidValue if there is no valid value and no
    default.
    """
    check_callback("on_change", on_change)
    check_callback("on_invalid", on_invalid)
    view, options = db.typed(model)._view, (default, on_change, on_invalid)
    manager_type: Any = AsyncManagedResource if isinstance(db, AsyncClient) else ManagedResource
    return manager_type(
        db._transport,
        lambda transport: _LiveSettingsUpdater(transport, view, key, *options),
        LiveSettings,
    )
