"""The clients of Celery's broker, result backend and scheduler."""

from __future__ import annotations

import logging
from typing import Any, Final

from kvorum.client import Client
from kvorum.integrations.celery import store_changes, store_names
from kvorum.integrations.stores import UNNAMED, connect, connect_shared, is_kvorum_url

log: Final = logging.getLogger("kvorum.integrations.celery")

_KEY_PREFIX: Final = "celery/"


def create_client(app: Any) -> Client:
    """Return a new client for the application's store."""
    store_names.pin_store(app)
    return connect(store_names.find_store(app), _KEY_PREFIX)


def get_shared_client(app: Any) -> Client:
    """Return this process's client for the application's store."""
    store_names.pin_store(app)
    return connect_shared(store_names.find_store(app), _KEY_PREFIX)


def get_backend_client(app: Any, url: str | None) -> Client:
    """Return this process's client for a backend's URL. A backend that was pickled has none."""
    url = url or app.conf.result_backend
    if is_kvorum_url(url) and (store := store_names.read_store(url)) != UNNAMED:
        return connect_shared(store, _KEY_PREFIX)
    store_changes.record_unnamed_backend(app)
    return get_shared_client(app)


def get_broker_client(url: str) -> Client:
    """Return this process's client for a broker's URL."""
    store_changes.check_first_senders(url)
    store = store_names.read_store(url)
    return connect_shared(
        store_names.find_store_of_unnamed_broker() if store == UNNAMED else store, _KEY_PREFIX
    )
