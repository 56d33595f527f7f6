"""Finds the store that an application's settings name."""

from __future__ import annotations

import os
from typing import Any, Final, NamedTuple

from celery._state import _get_active_apps
from celery.app.utils import Settings
from celery.exceptions import ImproperlyConfigured

from kvorum.integrations.celery.conf import override
from kvorum.integrations.celery.store_url import StoreUrl
from kvorum.integrations.stores import (
    UNNAMED,
    ResolvedStore,
    check_name,
    describe_store,
    get_directory_url,
    is_kvorum_url,
    resolve_store,
)

BROKER_URLS: Final = ("broker_url", "broker_read_url", "broker_write_url")

_unnamed_broker_stores: Final[set[ResolvedStore]] = set()
"""The store that the broker ``kvorum://`` has stood for in this process, if it has been used."""


class Choice(NamedTuple):
    """The arguments of `configure`."""

    store: ResolvedStore
    broker: bool
    results: bool
    beat: bool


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
    """Make ``kvorum_url`` absolute, so that it keeps its meaning after ``os.chdir``. Raises
    the errors of `check_agreement`."""
    check_agreement(app)
    value = app.conf.get("kvorum_url")
    if isinstance(value, StoreUrl):
        return
    # A needless copy would hide later changes in Django's settings.
    if (store := resolve_store(value)) != UNNAMED and not (is_kvorum_url(value) and store == value):
        override(app.conf, "kvorum_url", StoreUrl.describe(store))


def identify(value: Any) -> ResolvedStore:
    """Return the store that a setting names, in a form that can be compared."""
    store = resolve_store(read_store(value))
    return get_directory_url(store) or store


def choose_store(app: Any, choice: Choice) -> ResolvedStore:
    """Return the store on which the choice and the settings agree. Raises ValueError."""
    values = {"configure()": choice.store} | {
        name: value
        for name, value in _list_store_settings(app).items()
        if name == "kvorum_url" or (choice.broker if name in BROKER_URLS else choice.results)
    }
    stores = {name: read_store(value) for name, value in values.items()}
    named = [(name, store) for name, store in stores.items() if store != UNNAMED]
    if not named:
        return UNNAMED
    first_name, first = named[0]
    for name, store in named:
        if identify(store) != identify(first):
            raise ValueError(
                f"{first_name} names the store {describe_store(first)}, but {name} names"
                f" {describe_store(store)}. Remove one of them"
            )
    return first


def check_agreement(app: Any) -> None:
    """Raise ImproperlyConfigured if a part would ignore the store that `configure` or a later
    ``kvorum_url`` names. From the start, that setting may give beat a store of its own."""
    choice = getattr(app, "kvorum_choice", None)
    try:
        if choice or _has_later_url(app):
            choose_store(app, choice or Choice(UNNAMED, broker=True, results=False, beat=False))
    except ValueError as error:
        raise ImproperlyConfigured(str(error)) from None


def _has_later_url(app: Any) -> bool:
    """Return whether ``kvorum_url`` has got a new value since Celery loaded the settings."""
    conf = app.conf
    value = conf.get("kvorum_url")
    loaded = Settings(app._preconf, conf.maps[1:], prefix=conf.prefix).get("kvorum_url")
    first = vars(app).setdefault("kvorum_first_url", loaded)
    return bool(value) and value != first and not isinstance(value, StoreUrl)  # from `pin_store`


def list_apps_with_broker(url: str) -> list[Any]:
    """kombu does not tell a transport which application it belongs to."""
    urls = (UNNAMED, f"{UNNAMED}/") if read_store(url) == UNNAMED else (url,)
    return [
        app
        for app in list(_get_active_apps())
        if app.configured and any(getattr(app.conf, name) in urls for name in BROKER_URLS)
    ]


def find_store_of_unnamed_broker() -> ResolvedStore:
    """Return the one store that ``kvorum://`` stands for as a broker. Raises ImproperlyConfigured
    if it would change, because kombu keeps one pool of connections for each URL."""
    stores = set(_unnamed_broker_stores)
    for app in list_apps_with_broker(UNNAMED):
        pin_store(app)
        stores.add(find_store(app))
    if len(stores) > 1:
        names = " and ".join(sorted(map(describe_store, stores)))
        raise ImproperlyConfigured(
            f"in one process, the broker_url {UNNAMED} cannot stand for different stores ({names}):"
            " name the store in broker_url, before the application sends its first task"
        )
    _unnamed_broker_stores.update(stores)
    return stores.pop() if stores else UNNAMED
