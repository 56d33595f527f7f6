"""A cache backend for Django. ::

    CACHES = {
        "default": {
            "BACKEND": "kvorum.integrations.django.cache.KvorumCache",
            "LOCATION": "kvorum://a:2379,b:2379,c:2379/shop/",
        }
    }

This module only adapts Django's interface to `CacheStore`.
"""

from __future__ import annotations

from collections.abc import Callable, Coroutine, Iterable, Mapping
from functools import cache
from math import inf
from time import monotonic
from typing import Any, Final

from asgiref.sync import sync_to_async
from django.core.cache.backends.base import DEFAULT_TIMEOUT, MEMCACHE_MAX_KEY_LENGTH, BaseCache
from django.core.exceptions import ImproperlyConfigured

from kvorum._toolkit.layouts.cache import make_scope
from kvorum.client import OutcomeUnknown, Unavailable
from kvorum.integrations import stores
from kvorum.integrations.django.cache_entries import choose_mark, decode_value, encode_value
from kvorum.integrations.django.cache_options import (
    IGNORE_EXCEPTIONS,
    check_options,
    ignores_outages,
    join_locations,
)
from kvorum.integrations.django.cache_outages import OutageFilter
from kvorum.integrations.django.cache_store import CacheStore

_PREFIX: Final = "django/cache/"

_failed_at: Final[dict[stores.ResolvedStore, float]] = {}
"""When an async call last found each store unreachable, on the monotonic clock."""


@cache
def _resolve(location: stores.Store) -> stores.ResolvedStore:
    """Django creates a backend for each thread, perhaps after the directory has changed."""
    store = stores.resolve_store(location)
    stores.check_name(store)
    return store


def _make_async(name: str) -> Callable[..., Coroutine[Any, Any, Any]]:
    """Return the async form of a method. Django's own are neither atomic nor batched.

    It runs in the request's thread, because pickling a QuerySet queries the database.
    """

    async def method(self: KvorumCache, *args: Any, **kwargs: Any) -> Any:
        return await sync_to_async(self._run_queued)(monotonic(), name, args, kwargs)

    method.__name__, method.__doc__ = f"a{name}", f"Like `{name}`."
    return method


class KvorumCache(BaseCache):
    """A cache whose `add` and `incr` are atomic across processes and machines.

    ``LOCATION`` is the name of a store, as in Celery's ``broker_url``, or a list of a cluster's
    members. If the store is unreachable, the methods raise Unavailable or OutcomeUnknown after five
    seconds. To change that, add ``?timeout=1`` to a cluster's URL. A value of more than 32 MiB
    raises InvalidRequest.

    The first call of a process waits until a directory's member has started, without a limit.

    ``OPTIONS`` for Redis's pools and sockets are ignored. With django-redis's
    ``IGNORE_EXCEPTIONS``, a read in an outage is a miss after half a second, and a write logs its
    error after the usual timeout. Other options raise ImproperlyConfigured.

    A call takes effect once, even if a response is lost. Only after OutcomeUnknown can it still do
    so later. Timeouts are as exact as the machines' clocks. `clear` deletes only the entries with
    the same ``KEY_PREFIX``.

    Entries may take 23% of the store's quota, and beyond that, each write evicts the oldest writes.
    Small entries and large ones can each keep half of that share. Entries of up to 1,800 bytes are
    small, and so are the throttles of Django REST framework and allauth. Cached pages and fragments
    always count as large. While the whole store with its history is 73% full, large writes are
    dropped, and from 78% small ones too.

    Any entry can be evicted, with any ``KEY_PREFIX`` or timeout, so use `Client.lock` for locks.
    Each prefix in ``LOCATION`` has its own 23%. A dropped `set` or `touch` deletes the key, `add`
    returns False, and `incr` raises QuotaExceeded. Unless other data fills the store, that ends
    when the autopilot compacts history that is five minutes old.

    After a restore or a recovery, the cache starts empty, so invalidated entries stay invalid. Call
    `clear` yourself only if you copy files back, or use etcdutl with the old cluster token.
    """

    def __init__(self, location: Any, params: dict[str, Any]) -> None:
        super().__init__(params)
        options = params.get("OPTIONS") or {}
        check_options(options)
        try:
            self._location = _resolve(join_locations(location))
        except (TypeError, ValueError) as error:
            raise ImproperlyConfigured(
                f"the LOCATION of KvorumCache must be a directory or a kvorum:// URL: {error}"
            ) from None
        self._scope = make_scope(str(self.key_prefix))
        if ignores_outages(options):
            strict = {**params, "OPTIONS": {IGNORE_EXCEPTIONS: False}}
            OutageFilter(self._location, lambda store: type(self)(store, strict)).install(self)

    @property
    def _store(self) -> CacheStore:
        """All threads share its connections, so Django's `close` has nothing to do."""
        return CacheStore(stores.connect_shared(self._location, _PREFIX), self._scope)

    def _get_deadline(self, timeout: Any) -> float:
        if timeout is not DEFAULT_TIMEOUT and timeout is not None:
            timeout = float(timeout)  # Redis's backend also accepts text and a Decimal
        deadline = self.get_backend_timeout(timeout)
        return inf if deadline is None else float(deadline)

    def validate_key(self, key: Any) -> None:
        """Django's check takes a fifth of a read, so most keys get a quicker one."""
        if len(key) > MEMCACHE_MAX_KEY_LENGTH or " " in key or not key.isprintable():
            super().validate_key(key)

    def get(self, key: Any, default: Any = None, version: int | None = None) -> Any:
        """Return the key's value, or `default` if it is missing or has expired."""
        name = self.make_and_validate_key(key, version)
        found = self._store.get_many([name])
        return decode_value(found[name]) if found else default

    def get_many(self, keys: Iterable[Any], version: int | None = None) -> dict[Any, Any]:
        """Return the values of those keys that exist."""
        names = {key: self.make_and_validate_key(key, version) for key in keys}
        found = self._store.get_many(names.values())
        return {key: decode_value(found[name]) for key, name in names.items() if name in found}

    def has_key(self, key: Any, version: int | None = None) -> bool:
        """Return whether the key exists."""
        return self._store.contains(self.make_and_validate_key(key, version))

    def set(
        self, key: Any, value: Any, timeout: Any = DEFAULT_TIMEOUT, version: int | None = None
    ) -> None:
        """Store a value for `timeout` seconds. If space is short, delete the key instead."""
        name = self.make_and_validate_key(key, version)
        marks = {name: choose_mark(key)}
        self._store.set_many({name: encode_value(value)}, self._get_deadline(timeout), marks)

    def set_many(
        self, data: Mapping[Any, Any], timeout: Any = DEFAULT_TIMEOUT, version: int | None = None
    ) -> list[Any]:
        """Like `set`, and return the keys for which there was no space. More than about 40 keys or
        1 MiB take several transactions, so a reader may see only some of them."""
        names = {key: self.make_and_validate_key(key, version) for key in data or ()}
        values = {name: encode_value(data[key]) for key, name in names.items()}
        marks = {name: choose_mark(key) for key, name in names.items()}
        dropped = self._store.set_many(values, self._get_deadline(timeout), marks)
        return [key for key, name in names.items() if name in dropped]

    def add(
        self, key: Any, value: Any, timeout: Any = DEFAULT_TIMEOUT, version: int | None = None
    ) -> bool:
        """Store a value unless the key exists or space is short. Return whether it was stored."""
        name, deadline = self.make_and_validate_key(key, version), self._get_deadline(timeout)
        return self._store.add(name, encode_value(value), deadline, choose_mark(key))

    def incr(self, key: Any, delta: Any = 1, version: int | None = None) -> Any:
        """Add `delta` exactly once, keep the key's timeout, and return the new value.

        Raises ValueError if the key does not exist, and QuotaExceeded if the store is nearly full.
        """
        name = self.make_and_validate_key(key, version)
        total = self._store.incr(name, int(delta) if isinstance(delta, str | bytes) else delta)
        if total is None:
            raise ValueError(f"Key '{key}' not found")
        return decode_value(total)

    def touch(self, key: Any, timeout: Any = DEFAULT_TIMEOUT, version: int | None = None) -> bool:
        """Give the key a new timeout, and return whether it has one now. If space is short, delete
        the key instead."""
        name = self.make_and_validate_key(key, version)
        return self._store.touch(name, self._get_deadline(timeout))

    def delete(self, key: Any, version: int | None = None) -> bool:
        """Delete the key, and return whether it existed. If a response is lost while another
        process deletes the same key, both calls can return True."""
        return self._store.delete(self.make_and_validate_key(key, version))

    def delete_many(self, keys: Iterable[Any], version: int | None = None) -> None:
        """Delete the keys."""
        self._store.delete_many([self.make_and_validate_key(key, version) for key in keys or ()])

    def clear(self) -> None:
        """Delete all entries with this cache's ``KEY_PREFIX``, except perhaps those that are added
        during the call. Other calls continue meanwhile, and may see that only some are deleted."""
        self._store.clear()

    def _run_queued(
        self, queued_at: float, name: str, args: tuple[Any, ...], kwargs: dict[str, Any]
    ) -> Any:
        """Calls wait for each other's thread. In an outage, their timeouts must not add up."""
        if queued_at < _failed_at.get(self._location, -inf):
            raise Unavailable("the store did not respond while this call waited for its turn")
        try:
            return getattr(self, name)(*args, **kwargs)
        except (Unavailable, OutcomeUnknown):
            _failed_at[self._location] = monotonic()
            raise

    aget = _make_async("get")
    aget_many = _make_async("get_many")
    ahas_key = _make_async("has_key")
    aset = _make_async("set")
    aset_many = _make_async("set_many")
    aadd = _make_async("add")
    aincr = _make_async("incr")
    atouch = _make_async("touch")
    adelete = _make_async("delete")
    adelete_many = _make_async("delete_many")
    aclear = _make_async("clear")
