"""Django gives each thread its own database connections, and only closes them after a request. A
leader job would take them out of the pool for good, and keep using those that have broken."""

from __future__ import annotations

import sys
from collections.abc import Callable

from kvorum.client.backoff import log


def get_closer() -> Callable[[], None] | None:
    """Return a function that closes the connections of its thread, if Django is in use."""
    settings = getattr(sys.modules.get("django.conf"), "settings", None)
    connections = getattr(sys.modules.get("django.db"), "connections", None)
    if settings is None or connections is None or not settings.configured:
        return None

    def close() -> None:
        for connection in connections.all(initialized_only=True):
            try:
                if not connection.in_atomic_block:
                    connection.close()
            except Exception as error:
                log.warning("cannot close Django's connection %r: %s", connection.alias, error)

    return close
