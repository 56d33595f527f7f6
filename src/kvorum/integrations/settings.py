"""Settings that follow a key, and keep their last valid value. See docs/guide/watches.md."""

from __future__ import annotations

import logging
from collections.abc import Callable
from typing import Any, Generic, TypeVar, overload

from kvorum._common.clocks import boottime
from kvorum._toolkit.live_value import LiveValue, follow
from kvorum._toolkit.lowlevel import check_callback
from kvorum.client import (
    AsyncClient,
    AsyncManagedResource,
    Client,
    Entry,
    InvalidValue,
    ManagedResource,
)
from kvorum.integrations._unknown_fields import find_unknown_fields

T = TypeVar("T")

log = logging.getLogger("kvorum.client")


class LiveSettings(Generic[T]):
    """The settings of an application. Any thread can read them, without a request."""

    def __init__(self, source: LiveValue) -> None:
        self._get_updater = source.get_updater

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
    return follow(db, key, model, LiveSettings, _parse_settings, default, on_change, on_invalid)
