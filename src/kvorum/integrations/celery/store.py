"""The client and the settings that Celery's broker, result backend and scheduler share."""

from __future__ import annotations

import logging
import os
import time
from collections.abc import Callable
from typing import Any, Final, TypeVar
from weakref import WeakKeyDictionary

from celery._state import _get_active_apps
from celery.exceptions import ImproperlyConfigured

from kvorum._toolkit.lowlevel import FORMAT_KEY, refuse_if_later
from kvorum._toolkit.task_queue.tickets import STORED_TASKS
from kvorum.client import Client, Error, OutcomeUnknown, Unavailable
from kvorum.client.backoff import OutageBackoff
from kvorum.integrations.celery.conf import override
from kvorum.integrations.celery.store_url import StoreUrl
from kvorum.integrations.stores import (
    UNNAMED,
    ResolvedStore,
    check_name,
    connect,
    connect_shared,
    is_kvorum_url,
    resolve_store,
)

T = TypeVar("T")

log: Final = logging.getLogger("kvorum.integrations.celery")

DEFAULT_WORKER_TTL: Final = 60
"""In seconds. A task may block the interpreter, and with it the lease's renewal, for half a minute.
A renewal is due after a third of the TTL, which leaves 40 seconds."""
_DEFAULT_BEAT_TTL: Final = 10

BROKER_URLS: Final = ("broker_url", "broker_read_url", "broker_write_url")
_KEY_PREFIX: Final = "celery/"
_FORMAT_VALID_SECONDS: Final = 10.0
"""How long `check_format` relies on its last answer, so that a task needs no further request."""

_format_valid_until: Final[WeakKeyDictionary[Client, float]] = WeakKeyDictionary()


def read_store(value: Any) -> ResolvedStore:
    """Return the store that a setting names. Raises ImproperlyConfigured, and the errors of
    `resolve_store`."""
    if not isinstance(value, StoreUrl):
        return resolve_store(value)
    return _find_client(value) if value.store is None else value.store


def _find_client(url: StoreUrl) -> ResolvedStore:
    """A spawned process gets a copy of the application without its client. It then imports the
    tasks, which creates the original again."""
    for app in list(_get_active_apps()):
        original = app.conf.get("kvorum_url")
        if isinstance(original, StoreUrl) and str(original) == url and original.store is not None:
            return original.store
    raise ImproperlyConfigured(
        f"the client for {url} cannot be sent to this process: call configure() in a module that"
        " the worker imports, or name the store by its URL"
    )


def _list_store_settings(app: Any) -> dict[str, Any]:
    urls = {name: getattr(app.conf, name) for name in (*BROKER_URLS, "result_backend")}
    ours = {name: url for name, url in urls.items() if is_kvorum_url(url)}
    return {"kvorum_url": app.conf.get("kvorum_url"), **ours}


def find_store(app: Any) -> ResolvedStore:
    """Return the store in ``kvorum_url``, or else that of the broker or the result backend."""
    stores = map(read_store, _list_store_settings(app).values())
    return next((store for store in stores if store != UNNAMED), UNNAMED)


def check_store_names(app: Any) -> None:
    """Raise ValueError now, because a backend would only fail once it has a result to store."""
    for name, value in _list_store_settings(app).items():
        try:
            check_name(read_store(value))
        except (TypeError, ValueError) as error:
            raise ValueError(f"{name} is invalid: {error}") from None


def pin_urls(app: Any) -> None:
    """Make the paths of TLS files in the URLs absolute."""
    for name, url in _list_store_settings(app).items():
        if type(url) is str and is_kvorum_url(url) and (resolved := resolve_store(url)) != url:
            override(app.conf, name, resolved)
            if (variable := f"CELERY_{name.upper()}") in os.environ:  # it beats all settings
                os.environ[variable] = str(resolved)


def pin_store(app: Any) -> None:
    """Make ``kvorum_url`` absolute, so that it keeps its meaning after ``os.chdir``."""
    value = app.conf.get("kvorum_url")
    if not isinstance(value, StoreUrl) and (store := resolve_store(value)) != UNNAMED:
        override(app.conf, "kvorum_url", StoreUrl.describe(store))


def _is_unnamed(url: object) -> bool:
    return url in (UNNAMED, f"{UNNAMED}/")


def _find_store_of_unnamed_broker() -> ResolvedStore:
    """kombu does not tell a transport which application it belongs to."""
    stores = set()
    for app in list(_get_active_apps()):
        if app.configured and any(_is_unnamed(getattr(app.conf, name)) for name in BROKER_URLS):
            pin_store(app)
            stores.add(find_store(app))
    if len(stores) > 1:
        raise ImproperlyConfigured(
            f"several applications in this process have the broker_url {UNNAMED}, but different"
            " stores: name each store in broker_url"
        )
    return stores.pop() if stores else UNNAMED


def create_client(app: Any) -> Client:
    """Return a new client for the application's store."""
    pin_store(app)
    return connect(find_store(app), _KEY_PREFIX)


def get_shared_client(app: Any) -> Client:
    """Return this process's client for the application's store."""
    pin_store(app)
    return connect_shared(find_store(app), _KEY_PREFIX)


def get_backend_client(app: Any, url: str | None) -> Client:
    """Return this process's client for a backend's URL. A backend that was pickled has none."""
    url = url or app.conf.result_backend
    if is_kvorum_url(url) and (store := read_store(url)) != UNNAMED:
        return connect_shared(store, _KEY_PREFIX)
    return get_shared_client(app)


def get_broker_client(url: str) -> Client:
    """Return this process's client for a broker's URL."""
    store = read_store(url)
    return connect_shared(
        _find_store_of_unnamed_broker() if store == UNNAMED else store, _KEY_PREFIX
    )


def check_format(db: Client) -> None:
    """Raise InvalidRequest if a later release has taken over the store's tasks and results. Raises
    the client's errors."""
    if (now := time.monotonic()) >= _format_valid_until.get(db, now):
        refuse_if_later(db.commit(when=FORMAT_KEY.missing), STORED_TASKS)
        _format_valid_until[db] = now + _FORMAT_VALID_SECONDS


def get_worker_ttl(app: Any) -> int:
    """Return the seconds after which others take over the tasks of an unresponsive worker."""
    return _get_ttl(app, DEFAULT_WORKER_TTL)


def get_beat_ttl(app: Any) -> int:
    """Return the seconds after which an unresponsive leader of beat is replaced."""
    return _get_ttl(app, _DEFAULT_BEAT_TTL)


def _get_ttl(app: Any, default: int) -> int:
    value = app.conf.get("kvorum_ttl", default)  # text, if it comes from an environment variable
    if not str(value).isdigit() or not int(value):
        raise ValueError(f"kvorum_ttl must be a positive whole number of seconds, not {value!r}")
    return int(value)


def keep_trying(attempt: Callable[[], T], *also: type[Error]) -> T:
    """Wait through outages, and through these errors."""
    backoff = OutageBackoff("a task")
    errors: tuple[type[Error], ...] = (OutcomeUnknown, Unavailable, *also)
    while True:
        try:
            return attempt()
        except errors as error:
            time.sleep(backoff.next_delay(error))


def is_too_large(error: Error) -> bool:
    """Slightly larger requests fail in gRPC, before etcd sees them."""
    return "request is too large" in error.message or "larger than max" in error.message
