"""The client and the settings that Celery's broker, result backend and scheduler share."""

from __future__ import annotations

import logging
import os
import time
from collections.abc import Callable
from functools import cache
from typing import Any, Final, TypeVar
from weakref import WeakKeyDictionary

from kvorum import embed
from kvorum.client import Client
from kvorum.client.backoff import OutageBackoff
from kvorum.client.errors import Error, OutcomeUnknown, Unavailable
from kvorum.integrations._scheduler_utils import connect_with_prefix

T = TypeVar("T")

log: Final = logging.getLogger("kvorum.integrations.celery")

_clients: Final[WeakKeyDictionary[Any, Client]] = WeakKeyDictionary()


@cache
def _open_local(directory: str) -> Client:
    return embed.local(directory)


def create_client(app: Any) -> Client:
    """Return a client for the store in ``kvorum_url``. Servers have a colon, unlike a directory."""
    store = app.conf.get("kvorum_url")
    if isinstance(store, os.PathLike) or (isinstance(store, str) and store and ":" not in store):
        store = _open_local(os.path.abspath(os.path.expanduser(store)))
    return connect_with_prefix(store, "celery/")


def get_shared_client(app: Any) -> Client:
    """Celery has a backend for each thread, and many connections. They all use this client."""
    return _clients.get(app) or _clients.setdefault(app, create_client(app))


def get_ttl_setting(app: Any) -> int:
    value = app.conf.get("kvorum_ttl", 10)  # text, if it comes from an environment variable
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
