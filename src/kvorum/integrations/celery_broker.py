"""Kvorum as Celery's broker: a transport for kombu. See docs/integrations/celery.md.

Queues keep their messages until they are acknowledged (`_celery_queues`). The temporary queues of
remote control and events keep nothing: such a message overwrites ``broadcasts/EXCHANGE/WORD``, and
their consumers watch that key. All waiting happens in the client's thread, not in Celery's loop.
"""

from __future__ import annotations

import asyncio
import socket
import time
from collections import deque
from collections.abc import Awaitable, Callable
from contextlib import suppress
from datetime import datetime
from functools import cached_property, partial
from itertools import count
from math import inf
from typing import Any, Final
from urllib.parse import quote, unquote
from weakref import WeakValueDictionary

from celery import Celery, signals
from celery._state import get_current_worker_task
from celery.exceptions import ImproperlyConfigured
from celery.worker.consumer import Gossip, Mingle
from kombu.exceptions import ChannelError
from kombu.transport import TRANSPORT_ALIASES, virtual
from kombu.transport.base import to_rabbitmq_queue_arguments
from kombu.utils import json

from kvorum.client import AsyncClient, Client
from kvorum.client.errors import (
    Compacted,
    Error,
    InvalidRequest,
    OutcomeUnknown,
    QuotaExceeded,
    Unavailable,
)
from kvorum.client.internal import create_client, get_background, get_view
from kvorum.integrations._celery_client import (
    get_shared_client,
    get_ttl_setting,
    is_too_large,
    keep_trying,
    log,
)
from kvorum.integrations._celery_queues import MAX_PRIORITY, Claim, Consumer, Publisher, purge
from kvorum.recipes.aio.call_context import RecipeCallContext
from kvorum.version import VERSION

BROKER_URL: Final = "kvorum://"
_APP_OPTION: Final = "kvorum_app"
_apps: Final[WeakValueDictionary[int, Celery]] = WeakValueDictionary()
"""By the number in that option. A transport gets no application, and its options must be JSON."""
_BROADCAST_SECONDS: Final = 60
_EVENT_PAUSE_SECONDS: Final = 10.0
"""How long events are dropped after one has failed, because each would block Celery's loop."""
_CLOSE_SECONDS: Final = 10.0
_BUSY_POLL_SECONDS: Final = 0.02
"""Celery only passes on the acknowledgments of other threads when it has stopped waiting."""

_escape: Final = partial(quote, safe="")


def _decode(data: bytes) -> dict[str, Any]:
    head, _, body = data.partition(b"\n")
    return {**json.loads(head), "body": body}


def _is_retry(headers: dict[str, Any], request: Any) -> bool:
    return bool(headers.get("id") == request.id and headers["retries"] > request.retries)


def _explain(error: Error, size: int) -> Error:
    if not is_too_large(error):
        return error
    return InvalidRequest(
        f"a message of {size:,} bytes is too large for the store. Save the data elsewhere, and pass"
        " its name to the task"
    )


class Channel(virtual.Channel):  # type: ignore[misc]
    connection: Transport
    do_restore = False
    prepare_queue_arguments = staticmethod(to_rabbitmq_queue_arguments)

    def __init__(self, connection: Transport, **options: Any) -> None:
        super().__init__(connection, **options)
        self._db, self._publisher = connection.db, Publisher(connection.db)
        self._subscriptions: dict[str, tuple[str, bool, Callable[[Any], object]]] = {}
        """By consumer tag: the queue, whether its messages need no acknowledgment, the callback."""
        self._watches: dict[str, list[asyncio.Task[None]]] = {}
        self._claims: dict[str, Claim] = {}
        self._tags, self._prefetch_count, self._drops_events_until = map(str, count(1)), 0, 0.0
        self._consumer: Consumer | None = None

    # Declarations

    def exchange_declare(self, exchange: str = "", type: str = "direct", **options: Any) -> None:
        if (type or "direct") not in self.exchange_types:
            raise ImproperlyConfigured(f"Kvorum has no exchanges of the type {type}")
        super().exchange_declare(exchange, type, **options)

    def queue_declare(self, queue: str = "", passive: bool = False, **options: Any) -> Any:
        if options.get("auto_delete") or options.get("exclusive"):
            self.connection.temporary.setdefault(queue, {})
        elif unknown := (options.get("arguments") or {}).keys() - {"x-max-priority"}:
            raise ImproperlyConfigured(f"Kvorum does not support {min(unknown)} for {queue!r}")
        size = self._db.count(prefix=f"queues/{_escape(queue)}/") if passive else 0
        return virtual.base.queue_declare_ok_t(queue, size, 0)

    def queue_bind(self, queue: str, exchange: str = "", routing_key: str = "", **_: Any) -> None:
        declared = self.state.exchanges.get(exchange, {"type": "direct", "durable": True})
        bindings = self.connection.temporary.get(queue)
        if bindings is not None and (declared["type"] != "direct" or not declared["durable"]):
            if not bindings.get((exchange, routing_key)):
                bindings[exchange, routing_key] = self._db.revision()
        elif not self._db.get(key := self._binding_key(queue, exchange, routing_key)):
            self._db.put(key, declared["type"], retry=True)

    def queue_unbind(self, queue: str, exchange: str = "", routing_key: str = "", **_: Any) -> None:
        self._db.delete(self._binding_key(queue, exchange, routing_key), retry=True)

    def _binding_key(self, queue: str, exchange: str, routing_key: str) -> str:
        return "/".join(map(_escape, ("bindings", exchange, queue, routing_key or "")))

    def queue_purge(self, queue: str, **_: Any) -> int:
        return purge(self._db, _escape(queue))

    def queue_delete(self, queue: str, if_empty: bool = False, **_: Any) -> None:
        if self.connection.temporary.pop(queue, None):
            return
        if not (if_empty and self.queue_declare(queue, passive=True).message_count):
            for entry in self._db.range(prefix="bindings/"):
                if entry.key.split("/")[2] == _escape(queue):
                    self._db.delete(entry.key, retry=True)
            self.queue_purge(queue)

    def _matches(self, kind: str, pattern: str, routing_key: str) -> bool:
        router = self.exchange_types[kind]
        table = [router.prepare_bind("queue", "", pattern, None)]
        return bool(router.lookup(table, "", routing_key, None))

    # Publishing

    def basic_publish(self, message: Any, exchange: str, routing_key: str, **_: Any) -> None:
        properties, body = message["properties"], message.pop("body")
        properties["delivery_info"].update(exchange=exchange, routing_key=routing_key)
        data = f"{json.dumps(message)}\n".encode() + (
            body.encode() if isinstance(body, str) else body
        )
        is_event = self._is_for_events(exchange)
        if is_event and time.monotonic() < self._drops_events_until:
            return
        task = None if is_event else get_current_worker_task()
        route = partial(self._route, message, data, exchange, routing_key or "", task is not None)
        try:
            route() if task is None else keep_trying(route)
        except (InvalidRequest, OutcomeUnknown, QuotaExceeded, Unavailable) as error:
            problem = _explain(error, len(data))
            if is_event:
                log.warning("Events are dropped: %s", problem)
                if not is_too_large(error):
                    self._drops_events_until = time.monotonic() + _EVENT_PAUSE_SECONDS
                return
            if task and _is_retry(message["headers"], task.request):
                # Celery drops a task whose retry cannot be sent, and would leave it pending.
                task.backend.mark_as_failure(task.request.id, problem, request=task.request)
            raise problem from None

    def _is_for_events(self, exchange: str) -> bool:
        return bool(exchange == self.connection.app.conf.event_exchange)

    def _route(
        self, message: Any, data: bytes, exchange: str, routing_key: str, is_work: bool
    ) -> None:
        queues = {routing_key}
        if exchange:
            bindings = self._db.range(prefix=f"bindings/{_escape(exchange)}/")
            routes = ((one.text, *map(unquote, one.key.split("/")[2:])) for one in bindings)
            queues = {queue for kind, queue, key in routes if self._matches(kind, key, routing_key)}
        priority = max(0, min(int(message["properties"].get("priority") or 0), MAX_PRIORITY))
        eta = message["headers"].get("eta")
        eta = int(datetime.fromisoformat(eta).timestamp()) if isinstance(eta, str) else 0
        for queue in queues:
            self._publisher.publish(_escape(queue), data, priority, max(eta, 0), is_work=is_work)
        declared = self.state.exchanges.get(exchange)
        is_event = self._is_for_events(exchange)
        if declared and (is_event or declared["type"] == "fanout" or not declared["durable"]):
            key = f"broadcasts/{_escape(exchange)}/{_escape(routing_key.partition('.')[0])}"
            self._db.put(key, data, ttl=_BROADCAST_SECONDS)
        elif not queues:
            raise ChannelError(f"no queue is bound to {exchange!r} with the key {routing_key!r}")

    # Consuming

    def basic_qos(
        self, prefetch_size: int = 0, prefetch_count: int = 0, *_: Any, **__: Any
    ) -> None:
        self._prefetch_count = prefetch_count
        self._update_consumer()

    def basic_consume(
        self, queue: str, no_ack: bool, callback: Any, consumer_tag: str, **_: Any
    ) -> None:
        self._subscriptions[consumer_tag] = queue, no_ack, callback
        self.connection.open_inbox()
        if bindings := self.connection.temporary.get(queue):
            watches = [partial(self._watch, queue, *one, after) for one, after in bindings.items()]
            bindings.update(dict.fromkeys(bindings))  # a later consumer must not get these again
            self._watches[consumer_tag] = list(map(self.connection.start_task, watches))
        elif self._consumer is None:
            ttl, db = get_ttl_setting(self.connection.app), self.connection.async_db
            self._consumer = Consumer(db, ttl, partial(self.connection.post, self._deliver_claim))
            self._consumer_task = self.connection.start_task(self._consumer.run)
        self._update_consumer()

    def basic_cancel(self, consumer_tag: str) -> None:
        self._subscriptions.pop(consumer_tag, None)
        for task in self._watches.pop(consumer_tag, ()):
            self.connection.call_soon(task.cancel)
        self._update_consumer()

    def _update_consumer(self) -> None:
        if self._consumer is not None:
            subscriptions = self._subscriptions.items()
            queues = {_escape(one[0]) for tag, one in subscriptions if tag not in self._watches}
            self.connection.call_soon(self._consumer.set_limit, self._prefetch_count)
            self.connection.call_soon(self._consumer.set_queues, queues)

    async def _watch(self, queue: str, exchange: str, pattern: str, after: int | None) -> None:
        kind, db = self.state.exchanges[exchange]["type"], self.connection.async_db
        word, prefix = pattern.partition(".")[0], f"broadcasts/{_escape(exchange)}/"
        prefix += "" if kind == "fanout" or word in ("*", "#") else _escape(word)

        async def follow(after: int | None) -> None:
            async with db.watch(prefix=prefix, after=after) as changes:
                async for change in changes:
                    if change.entry is not None:
                        self.connection.post(
                            self._deliver_broadcast, queue, kind, pattern, change.entry.raw
                        )

        context = RecipeCallContext(db, f"the queue {queue!r}", None)
        with suppress(Compacted):
            await context.retry_while_unavailable(partial(follow, after))
        while True:  # the messages that it has missed are gone
            with suppress(Compacted):
                await context.retry_while_unavailable(partial(follow, None))

    def _deliver_broadcast(self, queue: str, kind: str, pattern: str, data: bytes) -> bool:
        message = _decode(data)
        routing_key = message["properties"]["delivery_info"]["routing_key"] or ""
        is_match = not self.closed and self._matches(kind, pattern, routing_key)
        return is_match and self._deliver(queue, message, None)

    def _deliver_claim(self, claim: Claim, data: bytes) -> bool:
        message = _decode(data)
        message["properties"]["delivery_info"]["redelivered"] = claim.ticket.interruptions > 0
        if is_delivered := self._deliver(unquote(claim.ticket.queue), message, claim):
            return is_delivered
        return self._settle(claim, is_done=False, is_interrupted=False)

    def _deliver(self, queue: str, message: dict[str, Any], claim: Claim | None) -> bool:
        for name, no_ack, callback in self._subscriptions.values():
            if name == queue:
                tag = message["properties"]["delivery_tag"] = next(self._tags)
                if claim is not None:
                    self._claims[tag] = claim
                if no_ack:
                    self.basic_ack(tag)
                callback(self.Message(message, channel=self))
                return True
        return False

    def basic_ack(self, delivery_tag: str, multiple: bool = False) -> None:
        self.basic_reject(delivery_tag)

    def basic_reject(self, delivery_tag: str, requeue: bool = False) -> None:
        if (claim := self._claims.pop(delivery_tag, None)) is not None:
            self._settle(claim, is_done=not requeue, is_interrupted=True)

    def _settle(self, claim: Claim, *, is_done: bool, is_interrupted: bool) -> bool:
        if self._consumer is not None:
            self.connection.call_soon(self._consumer.settle, claim, is_done, is_interrupted)
        return False

    def basic_get(self, queue: str, no_ack: bool = False, **_: Any) -> None:
        raise NotImplementedError("Kvorum only delivers messages to consumers")

    @property
    def is_full(self) -> bool:
        return 0 < self._prefetch_count <= len(self._claims)

    def close(self) -> None:
        """Wait until the acknowledgments are stored, and the other messages are back."""
        for tag in list(self._subscriptions):
            self.basic_cancel(tag)
        consumer, self._consumer = self._consumer, None
        if consumer is not None:
            self.connection.call_soon(consumer.close)
            self.connection.finish_task(self._consumer_task)
        super().close()


class Transport(virtual.Transport):  # type: ignore[misc]
    Channel = Channel
    driver_type = driver_name = "kvorum"
    can_parse_url = True
    implements = virtual.Transport.implements.extend(
        asynchronous=True, exchange_type=frozenset(("direct", "topic", "fanout"))
    )
    connection_errors = (*virtual.Transport.connection_errors, OutcomeUnknown, Unavailable)

    def __init__(self, client: Any, **options: Any) -> None:
        super().__init__(client, **options)
        self.temporary: dict[str, dict[tuple[str, str], int | None]] = {}
        """For each temporary queue and binding, the revision at which it was declared."""
        self._inbox: deque[Callable[[], bool]] = deque()
        """What other threads have for Celery's. Each returns whether it has delivered a message."""
        self._sockets: tuple[socket.socket, ...] = ()
        self._hub: Any = None

    def driver_version(self) -> str:
        return VERSION

    def as_uri(self, uri: str, *_: Any, **__: Any) -> str:
        return uri

    @cached_property
    def app(self) -> Celery:
        if (app := _apps.get(self.client.transport_options.get(_APP_OPTION))) is None:
            raise ImproperlyConfigured(
                "Kvorum's broker needs configure(app), and no broker_transport_options"
            )
        return app

    @cached_property
    def db(self) -> Client:
        return get_shared_client(self.app)

    def establish_connection(self) -> Any:
        if not get_view(self.db).session.has_reached_server:
            self.db.revision()  # so that Celery reports a wrong address as it would for any broker
        return super().establish_connection()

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
        return create_client(AsyncClient, get_view(self.db), get_background(self.db).transport)

    def call_soon(self, function: Callable[..., object], *arguments: object) -> None:
        with suppress(RuntimeError):  # the program is exiting
            get_background(self.db).call_soon(partial(function, *arguments))

    def start_task(self, work: Callable[[], Awaitable[None]]) -> asyncio.Task[None]:
        """Run this in the client's thread, and raise its error in Celery's."""

        def fail(error: BaseException) -> bool:
            raise error.exceptions[0] if isinstance(error, ExceptionGroup) else error

        async def run() -> None:
            try:
                await work()
            except Exception as error:
                self.post(fail, error)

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


def install(app: Celery) -> None:
    """kombu has no entry point for transports."""
    TRANSPORT_ALIASES["kvorum"], _apps[id(app)] = f"{__name__}:Transport", app
    app.conf.update(broker_url=BROKER_URL, broker_transport_options={_APP_OPTION: id(app)})
    signals.worker_init.connect(_check_worker)


def _check_worker(sender: Any, **_: Any) -> None:
    """Refuse what cannot work, and tell Celery that this broker can do mingle and gossip."""
    conf = sender.app.conf
    if id(sender.app) not in _apps:
        return
    Mingle.compatible_transports.add(Transport.driver_type)
    Gossip.compatible_transports.add(Transport.driver_type)
    is_used = {
        "a temporary queue with a direct exchange that is not durable": any(
            queue.auto_delete and queue.exchange.type == "direct" and not queue.exchange.durable
            for queue in sender.app.amqp.queues.values()
        ),
        "broker_transport_options": conf.broker_transport_options.keys() != {_APP_OPTION},
        "broker_use_ssl": conf.broker_use_ssl,
        "worker_disable_prefetch": conf.get("worker_disable_prefetch"),
        "the eventlet pool": "eventlet" in str(sender.pool_cls),
        "the rpc backend": str(conf.result_backend).startswith("rpc"),
    }
    if refused := [name for name in is_used if is_used[name]]:
        # Celery only logs the exceptions of a signal's receivers.
        raise SystemExit(f"Kvorum's broker does not support {refused[0]}: remove it")
