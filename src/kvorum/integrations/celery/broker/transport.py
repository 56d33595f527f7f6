"""The transport as kombu sees it: it connects, has channels, and waits for messages."""

from __future__ import annotations

import socket
import time
from contextlib import suppress
from math import inf
from typing import Any, Final

from kombu.transport import virtual

from kvorum._toolkit.lowlevel import get_view
from kvorum.client import AccessDenied, OutcomeUnknown, Unavailable
from kvorum.integrations.celery.accepted_work import is_accepted_work, is_in_task
from kvorum.integrations.celery.broker.base_transport import BaseTransport
from kvorum.integrations.celery.broker.channel import Channel
from kvorum.integrations.celery.store_url import StoreUrl
from kvorum.integrations.stores import UNNAMED, hide_password, is_kvorum_url
from kvorum.version import VERSION

_BUSY_POLL_SECONDS: Final = 0.02
"""Celery only passes on the acknowledgments of other threads when it has stopped waiting."""


class Transport(BaseTransport):
    """Kvorum as a broker. Without `configure`, name this class in ``broker_transport``."""

    Channel = Channel
    driver_type = driver_name = "kvorum"
    can_parse_url = True
    implements = virtual.Transport.implements.extend(
        asynchronous=True, exchange_type=frozenset(("direct", "topic", "fanout"))
    )
    connection_errors = (*virtual.Transport.connection_errors, OutcomeUnknown, Unavailable)

    def __init__(self, client: Any, **options: Any) -> None:
        super().__init__(client, **options)
        url = client.hostname
        if type(url) is str and hide_password(url) != url:
            client.hostname = StoreUrl(hide_password(url), url)  # `inspect stats` shows it
        self._hub: Any = None

    def driver_version(self) -> str:
        return VERSION

    def as_uri(self, uri: str | None, include_password: bool = False, *_: Any) -> str:
        if include_password and isinstance(uri, StoreUrl) and is_kvorum_url(uri.store):
            return str(uri.store)
        return str(uri or UNNAMED)

    def establish_connection(self) -> Any:
        # A task's message waits for the server, and its process may not have needed one yet.
        is_running_worker = is_accepted_work() and get_view(self.db).session.has_reached_server
        if not (is_in_task() or is_running_worker):
            try:
                self.heartbeat_check(self)
            except AccessDenied:
                # If kombu reconnects to retry a message, this would claim that it was not sent.
                if not self.publisher.has_unfinished_call:
                    raise
        return super().establish_connection()

    def close_connection(self, connection: Any) -> None:
        super().close_connection(connection)
        if self._hub is not None and self._sockets:
            self._hub.remove(self._sockets[0])
        for one in self._sockets:
            one.close()
        self._sockets = ()

    def drain_events(self, connection: Any, timeout: float | None = None) -> None:
        self.open_inbox()
        if timeout and any(channel.is_full for channel in self.channels):
            timeout = min(timeout, _BUSY_POLL_SECONDS)
        deadline = inf if timeout is None else time.monotonic() + timeout
        while not self._deliver_next():
            if (left := deadline - time.monotonic()) <= 0:
                raise TimeoutError
            self._sockets[0].settimeout(min(left, 1))  # select() fails with many open files
            with suppress(TimeoutError):
                self._sockets[0].recv(1, socket.MSG_PEEK)
            self._sockets[0].setblocking(False)

    def register_with_event_loop(self, connection: Any, loop: Any) -> None:
        self.open_inbox()
        self._hub = loop
        loop.add_reader(self._sockets[0], self._deliver_next)
