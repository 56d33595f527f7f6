"""Passes messages from the client's thread to Celery's."""

from __future__ import annotations

import asyncio
import socket
import time
from collections import deque
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import cached_property, lru_cache, partial
from math import inf
from typing import Any, Final, NoReturn

from celery.exceptions import ImproperlyConfigured
from kombu.transport import virtual

from kvorum._toolkit.lowlevel import get_background, get_view, to_async
from kvorum._toolkit.task_queue.publisher import Publisher
from kvorum.client import AsyncClient, Client, OutcomeUnknown, Unavailable
from kvorum.integrations.celery.accepted_work import is_accepted_work, is_in_task
from kvorum.integrations.celery.broker.channel import Channel
from kvorum.integrations.celery.broker.options import TTL_OPTION, find_connection_problem
from kvorum.integrations.celery.conf import DEFAULT_WORKER_TTL
from kvorum.integrations.celery.main_process import choose_level
from kvorum.integrations.celery.store import get_broker_client
from kvorum.integrations.celery.store_url import StoreUrl
from kvorum.integrations.stores import UNNAMED, hide_password, is_kvorum_url
from kvorum.version import VERSION

_CLOSE_SECONDS: Final = 10.0
_BUSY_POLL_SECONDS: Final = 0.02
"""Celery only passes on the acknowledgments of other threads when it has stopped waiting."""


def _raise_cause(error: BaseException) -> NoReturn:
    while isinstance(error, ExceptionGroup):
        error = error.exceptions[0]
    raise error


@lru_cache(maxsize=16)
def _with_timeout(db: Client, seconds: float) -> Client:
    """Connections with the same settings must have the same client, as they do without this."""
    return db.with_options(timeout=seconds)


class Transport(virtual.Transport):  # type: ignore[misc]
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
        self.temporary: dict[str, dict[tuple[str, str], int | None]] = {}
        """For each temporary queue and binding, the revision at which it was declared."""
        self._inbox: deque[Callable[[], bool]] = deque()
        """What other threads have for Celery's. Each returns whether it has delivered a message."""
        self._sockets: tuple[socket.socket, ...] = ()
        self._hub: Any = None

    def driver_version(self) -> str:
        return VERSION

    def as_uri(self, uri: str | None, include_password: bool = False, *_: Any) -> str:
        if include_password and isinstance(uri, StoreUrl) and is_kvorum_url(uri.store):
            return str(uri.store)
        return str(uri or UNNAMED)

    @property
    def worker_ttl(self) -> int:
        return int(self.client.transport_options.get(TTL_OPTION, DEFAULT_WORKER_TTL))

    @cached_property
    def db(self) -> Client:
        if problem := find_connection_problem(self.client):
            raise ImproperlyConfigured(problem)
        db = get_broker_client(self.client.hostname)
        timeout = self.client.transport_options.get("socket_timeout")
        return _with_timeout(db, float(timeout)) if timeout else db

    @cached_property
    def publisher(self) -> Publisher:
        """It belongs to kombu's connection, which replaces its transport and channels before it
        retries a message. Only the same publisher knows whether that has already been sent."""
        publisher: Publisher | None = getattr(self.client, "kvorum_publisher", None)
        if publisher is None or publisher.db is not self.db:
            publisher = self.client.kvorum_publisher = Publisher(self.db, choose_level)
        return publisher

    def establish_connection(self) -> Any:
        # A task's message waits for the server, and its process may not have needed one yet.
        is_running_worker = is_accepted_work() and get_view(self.db).session.has_reached_server
        if not (is_in_task() or is_running_worker):
            self.heartbeat_check(self)
        return super().establish_connection()

    def heartbeat_check(self, connection: Any, rate: float = 2) -> None:
        """Raise an error unless the store responds. All of kombu's connections share a client, so
        opening one would show nothing otherwise."""
        options = self.client.transport_options
        timeout = options.get("socket_connect_timeout") or self.client.connect_timeout
        (_with_timeout(self.db, float(timeout)) if timeout else self.db).revision()

    def close_connection(self, connection: Any) -> None:
        super().close_connection(connection)
        if self._hub is not None and self._sockets:
            self._hub.remove(self._sockets[0])
        for one in self._sockets:
            one.close()
        self._sockets = ()

    # The client's thread

    @cached_property
    def async_db(self) -> AsyncClient:
        return to_async(self.db)

    def call_soon(self, function: Callable[..., object], *arguments: object) -> None:
        with suppress(RuntimeError):  # the program is exiting
            get_background(self.db).call_soon(partial(function, *arguments))

    def start_task(
        self, work: Callable[[], Awaitable[None]], post: Callable[..., None]
    ) -> asyncio.Task[None]:
        """Run this in the client's thread, and ``post`` its error to Celery's."""

        async def run() -> None:
            try:
                await work()
            except Exception as error:
                post(_raise_cause, error)

        async def start() -> asyncio.Task[None]:
            return background.transport.start_task(run())

        background = get_background(self.db)
        return background.run(start)

    def finish_task(self, task: asyncio.Task[None]) -> None:
        async def finish() -> None:
            await asyncio.wait([task], timeout=_CLOSE_SECONDS)
            task.cancel()

        with suppress(RuntimeError):  # the program is exiting
            get_background(self.db).run(finish)

    # Celery's thread

    def open_inbox(self) -> None:
        if not self._sockets:
            self._sockets = socket.socketpair()
            for one in self._sockets:
                one.setblocking(False)

    def post(self, deliver: Callable[..., bool], *arguments: object) -> None:
        self._inbox.append(partial(deliver, *arguments))
        if len(self._inbox) == 1:
            self._wake()

    def _wake(self) -> None:
        with suppress(OSError, IndexError):  # it is full, or closed
            self._sockets[1].send(b"\0")

    def _deliver_next(self) -> bool:
        """Return whether there was a message. The socket stays readable while there are more, so
        Celery can acknowledge a task, or stop, before the next one."""
        is_delivered = False
        while self._inbox and not is_delivered:
            is_delivered = self._inbox.popleft()()
        if not self._inbox:
            with suppress(OSError, IndexError):
                self._sockets[0].recv(4096)
            if self._inbox:  # its byte may have been among those
                self._wake()
        return is_delivered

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
