"""Functions shared by the Celery and APScheduler integrations."""

from __future__ import annotations

import math
from typing import Any, TypeAlias

from kvorum._toolkit.lowlevel import open_copy
from kvorum.client import AsyncClient, Client

UrlOrClient: TypeAlias = "str | Client[Any] | AsyncClient[Any] | None"
"""A URL or a client. If it is empty or None, the environment variables apply."""


def connect_with_prefix(target: UrlOrClient, prefix: str) -> Client:
    """Return a new client for the keys with `prefix`, which follows any prefix in `target`.

    It shares the servers and credentials of a given client, but has its own connections, so closing
    it does not affect the application. Raises the errors of `Client`.
    """
    if not isinstance(target, Client | AsyncClient):
        return (Client(target) if target not in (None, "") else Client()).namespace(prefix)
    return open_copy(target).namespace(prefix)


def check_json_round_trip(value: object, *, allow_tuples: bool = False) -> None:
    """Raise TypeError unless `value` is the same after being stored as JSON, including its types.
    With `allow_tuples`, tuples may become lists."""
    if type(value) is dict:
        for key, item in value.items():
            if type(key) is not str:
                raise TypeError(f"the key {key!r} is not a plain string")
            check_json_round_trip(item, allow_tuples=allow_tuples)
    elif type(value) is list or (type(value) is tuple and allow_tuples):
        for item in value:
            check_json_round_trip(item, allow_tuples=allow_tuples)
    elif type(value) is float and not math.isfinite(value):
        raise TypeError(f"JSON has no {value}")
    elif type(value) not in (str, int, float, bool, type(None)):
        raise TypeError(f"JSON has no {type(value).__name__}")
