"""django-redis's ``IGNORE_EXCEPTIONS``: the application carries on while the store is unreachable.

A read gives up quickly, because the application can compute the value. A write keeps its timeout,
so that a logout survives an election, unless waiting would hold up every request. Caches without
the option never run this code.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import cache, partial
from time import monotonic
from typing import Any, Final

from asgiref.sync import sync_to_async
from django.core.cache.backends.base import BaseCache

from kvorum._toolkit.lowlevel import get_view
from kvorum.client import Client, OutcomeUnknown, QuotaExceeded, Unavailable
from kvorum.integrations import stores
from kvorum.integrations.django.cache_entries import PAGE, choose_mark

log: Final = logging.getLogger("kvorum.django")

_READ_TIMEOUT_SECONDS: Final = 0.5
_PAUSE_SECONDS: Final = 1.0
"""After a call has failed, reads are misses without a request for this long."""

_READS: Final[dict[str, Callable[..., Any]]] = {
    "get": lambda key, default=None, version=None: default,
    "get_many": lambda *_, **__: {},
    "has_key": lambda *_, **__: False,
}
_RESULTS: Final[dict[str, Callable[..., Any]]] = {
    **_READS,
    "set_many": lambda data, *_, **__: list(data),
    **dict.fromkeys(("add", "touch", "delete"), lambda *_, **__: False),
    **dict.fromkeys(("set", "incr", "delete_many", "clear"), lambda *_, **__: None),
}
"""What each method returns in an outage, given its arguments."""

_paused_until: Final[dict[stores.ResolvedStore, float]] = {}
"""For each store whose last call has failed, when to read again, on the monotonic clock."""
_add_paused_until: Final[dict[stores.ResolvedStore, float]] = {}
"""The same for `add`, once it has used up its own timeout. To create a session, Django tries it
10,000 times."""


@cache
def _connect_for_reads(store: stores.ResolvedStore) -> Client:
    db = stores.connect(store, "")
    return db.with_options(timeout=min(get_view(db).timeout, _READ_TIMEOUT_SECONDS))


def _log_failure(name: str, error: Exception) -> None:
    log.warning("cache.%s has failed, and IGNORE_EXCEPTIONS is set: %s", name, error)


class OutageFilter:
    """Passes calls on to backends that raise errors, which ``make_backend`` creates for a store."""

    def __init__(
        self, store: stores.ResolvedStore, make_backend: Callable[[stores.ResolvedStore], BaseCache]
    ) -> None:
        self._store, self._make_backend = store, make_backend
        self._backends: dict[bool, BaseCache] = {}
        """By whether they are for reads."""

    def install(self, backend: BaseCache) -> None:
        """Take over the methods on which a backend's others are built."""
        for name in _RESULTS:
            setattr(backend, name, partial(self._call, name))
            setattr(backend, f"a{name}", partial(self._call_async, name))

    def _call(self, name: str, /, *args: Any, **kwargs: Any) -> Any:
        if self._may_try(name, *args[:1]):
            with self._log_outage(name):
                backend = self._backends.get(name in _READS) or self._open(name)
                return getattr(backend, name)(*args, **kwargs)
        return _RESULTS[name](*args, **kwargs)

    async def _call_async(self, name: str, /, *args: Any, **kwargs: Any) -> Any:
        if self._may_try(name, *args[:1]):
            with self._log_outage(name):
                # The first connection may start a member, which must not block the event loop.
                backend = self._backends.get(name in _READS) or await sync_to_async(self._open)(
                    name
                )
                return await getattr(backend, f"a{name}")(*args, **kwargs)
        return _RESULTS[name](*args, **kwargs)

    def _open(self, name: str) -> BaseCache:
        store = _connect_for_reads(self._store) if name in _READS else self._store
        return self._backends.setdefault(name in _READS, self._make_backend(store))

    def _may_try(self, name: str, key: object = None) -> bool:
        if name == "set" and choose_mark(key) == PAGE:  # it only follows a miss
            return self._store not in _paused_until
        if name == "add":
            return monotonic() >= _add_paused_until.get(self._store, 0.0)
        if name not in _READS or (paused_until := _paused_until.get(self._store)) is None:
            return True
        if monotonic() < paused_until:
            return False
        _paused_until[self._store] = monotonic() + _PAUSE_SECONDS  # one thread tries for all
        return True

    @contextmanager
    def _log_outage(self, name: str) -> Iterator[None]:
        try:
            yield
        except (Unavailable, OutcomeUnknown) as error:
            if name not in _READS or self._store not in _paused_until:
                _log_failure(name, error)
            _paused_until[self._store] = monotonic() + _PAUSE_SECONDS
            if name == "add":
                _add_paused_until[self._store] = monotonic() + _PAUSE_SECONDS
        except QuotaExceeded as error:  # django-redis ignores a full Redis, too
            _log_failure(name, error)
        else:
            _paused_until.pop(self._store, None)
            _add_paused_until.pop(self._store, None)
