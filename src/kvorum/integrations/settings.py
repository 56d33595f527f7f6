"""Settings that follow a key, and keep their last valid value. See docs/settings.md."""

from __future__ import annotations

import os
from collections.abc import Callable
from contextlib import suppress
from typing import Any, Generic, TypeVar, overload

from kvorum.client import AsyncClient, AsyncHeld, Change, Client, Compacted, Entry, Held, Unfit
from kvorum.client.aio.copy import Copy
from kvorum.client.aio.lasting import log
from kvorum.client.aio.mirror import Following
from kvorum.client.aio.transport import Transport
from kvorum.client.arguments import function
from kvorum.client.lease import now
from kvorum.client.plans.keys import View, get

T = TypeVar("T")

_LOOK_BACK = 20  # earlier versions to try if the value is invalid at the start


class Live(Generic[T]):
    """The settings of a program. Any thread can read them, without a request."""

    def __init__(self, source: _Source, _: object) -> None:
        self._source, self._process = source, os.getpid()

    @property
    def value(self) -> T:
        """The last valid settings. A change replaces this object instead of modifying it."""
        if self._process != os.getpid():
            raise RuntimeError("live settings are not updated after a fork: call live() again")
        value: T = self._source.value
        return value

    @property
    def age(self) -> float:
        """Seconds since the key was last known to be up to date, as for a mirror."""
        return now() - self._source.proved


class _Source(Following):
    def __init__(self, transport: Transport, view: View, key: str, *options: Any) -> None:
        super().__init__(Copy(transport, view, view.space.span(key)), self._changed)
        self._run = transport.run
        self._default, self._on_valid, self._on_invalid = options
        self._key = key
        self.value: Any = None

    async def take(self) -> Following:
        await super().take()  # changes are only handled once this waits again
        entry = self.copy.entries.get(self._key)
        try:
            self.value = self._parse(entry)
        except Unfit as error:
            # A copy of the program that restarts must get the same value as those still running.
            earlier = await self._earlier(entry)
            if self.value is None:  # no valid change has arrived in the meantime
                self.value = self._default if earlier is None else earlier
            if self.value is None:
                raise
            self._reject(error)
        return self

    async def _earlier(self, entry: Entry[Any] | None) -> Any:
        with suppress(Compacted):
            for _ in range(_LOOK_BACK):
                if entry is None or entry.version == 1:
                    break
                entry = await self._run(
                    get(self.copy.view, self._key, None, entry.mod_revision - 1)
                )
                with suppress(Unfit):
                    return self._parse(entry)
        return None

    def _parse(self, entry: Entry[Any] | None) -> Any:
        if entry is None and self._default is None:
            raise Unfit(f"{self._key!r} does not exist, and there is no default")
        return entry.value if entry else self._default

    def _changed(self, change: Change[Any]) -> None:
        try:
            before, self.value = self.value, self._parse(change.entry)
        except Unfit as error:
            self._reject(error)
        else:
            if self.value != before:
                self._tell(self._on_valid, self.value)

    def _reject(self, error: Unfit) -> None:
        log.warning("keeping the previous settings: %s", error)
        self._tell(self._on_invalid, error)


@overload
def live(
    db: Client[Any],
    key: str,
    model: type[T],
    *,
    default: T | None = None,
    on_change: Callable[[T], object] | None = None,
    on_invalid: Callable[[Unfit], object] | None = None,
) -> Held[Live[T]]: ...
@overload
def live(
    db: AsyncClient[Any],
    key: str,
    model: type[T],
    *,
    default: T | None = None,
    on_change: Callable[[T], object] | None = None,
    on_invalid: Callable[[Unfit], object] | None = None,
) -> AsyncHeld[Live[T]]: ...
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
    for the client. Entering the block raises Unfit if there is no valid value and no default.
    """
    function("on_change", on_change)
    function("on_invalid", on_invalid)
    view, options = db.typed(model)._view, (default, on_change, on_invalid)
    held: Any = AsyncHeld if isinstance(db, AsyncClient) else Held
    return held(db._transport, lambda transport: _Source(transport, view, key, *options), Live)
