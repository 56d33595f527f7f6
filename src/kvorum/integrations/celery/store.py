"""The client and the settings that Celery's broker, result backend and scheduler share."""

from __future__ import annotations

import logging
import time
from collections.abc import Callable
from typing import Any, Final, TypeVar
from weakref import WeakKeyDictionary

from kvorum.client import Client
from kvorum.client.backoff import OutageBackoff
from kvorum.client.errors import Error, OutcomeUnknown, Unavailable
from kvorum.integrations.stores import connect

T = TypeVar("T")

log: Final = logging.getLogger("kvorum.integrations.celery")

DEFAULT_WORKER_TTL: Final = 60
"""In seconds. A task may block the interpreter, and with it the lease's renewal, for half a minute.
A renewal is due after a third of the TTL, which leaves 40 seconds."""
_DEFAULT_BEAT_TTL: Final = 10

_clients: Final[WeakKeyDictionary[Any, Client]] = WeakKeyDictionary()


def create_client(app: Any) -> Client:
    """Return a client for the store in ``kvorum_url``."""
    return connect(app.conf.get("kvorum_url"), "celery/")


def get_shared_client(app: Any) -> Client:
    """Celery has a backend for each thread, and many connections. They all use this client."""
    return _clients.get(app) or _clients.setdefault(app, create_client(app))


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
