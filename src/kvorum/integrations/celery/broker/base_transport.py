"""The part of a transport that reaches the store, and passes messages from the client's thread to
Celery's."""

from __future__ import annotations

import asyncio
import socket
from collections import deque
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import cached_property, lru_cache, partial
from typing import Any, Final, NoReturn

from celery.exceptions import ImproperlyConfigured
from kombu.transport import virtual

from kvorum._toolkit.lowlevel import get_background, to_async
from kvorum._toolkit.task_queue.publisher import Publisher
from kvorum.client import AsyncClient, Client
from kvorum.integrations.celery.broker.options import TTL_OPTION, find_connection_problem
from kvorum.integrations.celery.conf import DEFAULT_WORKER_TTL
from kvorum.integrations.celery.main_process import choose_level
from kvorum.integrations.celery.store import get_broker_client

_CLOSE_SECONDS: Final = 10.0


def _raise_cause(error: BaseException) -> NoReturn:
    while isinstance(error, ExceptionGroup):
        error = error.exceptions[0]
    raise error


@lru_cache(maxsize=16)
def _with_timeout(db: Client, seconds: float) -> Client:
    """Connections with the same settings must have the same client, as they do without this."""
    return db.with_options(timeout=seconds)


class BaseTransport(virtual.Transport):  # type: ignore[misc]
    """What the channels and receivers of one connection share."""

    def __init__(self, client: Any, **options: Any) -> None:
        super().__init__(client, **options)
        self.temporary: dict[str, dict[tuple[str, str], int | None]] = {}
        """For each temporary queue and binding, the revision at which it was declared."""
        self._inbox: deque[Callable[[], bool]] = deque()
        """What other threads have for Celery's. Each returns whether it has delivered a message."""
        self._sockets: tuple[socket.socket, ...] = ()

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

    def heartbeat_check(self, connection: Any, rate: float = 2) -> None:
        """Raise an error unless the store responds. All of kombu's connections share a client, so
        opening one would show nothing otherwise."""
        options = self.client.transport_options
        timeout = options.get("socket_connect_timeout") or self.client.connect_timeout
        (_with_timeout(self.db, float(timeout)) if timeout else self.db).revision()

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
