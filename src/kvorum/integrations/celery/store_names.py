"""Finds the store that an application's settings name."""

from __future__ import annotations

import os
from typing import Any, Final

from celery._state import _get_active_apps
from celery.exceptions import ImproperlyConfigured

from kvorum.integrations.celery.conf import override
from kvorum.integrations.celery.store_url import StoreUrl
from kvorum.integrations.stores import (
    UNNAMED,
    ResolvedStore,
    check_name,
    is_kvorum_url,
    resolve_store,
)

BROKER_URLS: Final = ("broker_url", "broker_read_url", "broker_write_url")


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


def find_store_of_unnamed_broker() -> ResolvedStore:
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
