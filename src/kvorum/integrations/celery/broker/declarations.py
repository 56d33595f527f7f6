"""The part of a channel that declares exchanges, queues and bindings."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any, TypeVar
from urllib.parse import unquote
from uuid import uuid4

from celery.exceptions import ImproperlyConfigured
from celery.worker.state import maybe_shutdown
from kombu.exceptions import ChannelError
from kombu.transport import virtual
from kombu.transport.base import to_rabbitmq_queue_arguments

from kvorum._toolkit.blocking.outages import keep_trying
from kvorum._toolkit.deletion import plan_deletion
from kvorum._toolkit.layouts.task_queues import (
    BINDINGS,
    ROUTING_FENCE,
    get_bound_queue,
    list_waiting_prefixes,
)
from kvorum._toolkit.lowlevel import run
from kvorum._toolkit.once import Fence, HistoryLost, Once
from kvorum._toolkit.task_queue.purge import purge
from kvorum.client import Delete, Error, OutcomeUnknown, Put, QuotaExceeded, Unavailable
from kvorum.integrations.celery.accepted_work import is_accepted_work, is_in_task
from kvorum.integrations.celery.broker.base_transport import BaseTransport
from kvorum.integrations.celery.broker.routing import (
    escape,
    is_task_queue,
    make_binding_key,
    make_listener_key,
)
from kvorum.integrations.celery.store_format import check_format
from kvorum.integrations.celery.time_limits import outlast_time_limits

T = TypeVar("T")


def _is_stored(queue: str, exchange_type: str, *, is_durable: bool) -> bool:
    """Whether a temporary queue stores its messages like any other, instead of listening to
    broadcasts. Otherwise, each worker of the queue would run a task, and a crash would lose it."""
    if exchange_type == "topic":
        return is_task_queue(queue)
    return exchange_type == "direct" and is_durable


def _wait_like_message(attempt: Callable[[], T], *also: type[Error]) -> T:
    """A sender declares a queue before its first message, so that must wait like the message."""

    def attempt_unless_stopping() -> T:
        maybe_shutdown()  # this may be a worker that is still starting
        return attempt()

    if is_in_task():
        return outlast_time_limits(partial(keep_trying, attempt, "a task", also=also))
    if not is_accepted_work():
        return attempt()
    with suppress(OutcomeUnknown, Unavailable, *also):
        return attempt()
    return keep_trying(attempt_unless_stopping, "a task", also=also)


class DeclaringChannel(virtual.Channel):  # type: ignore[misc]
    connection: BaseTransport
    prepare_queue_arguments = staticmethod(to_rabbitmq_queue_arguments)

    def __init__(self, connection: BaseTransport, **options: Any) -> None:
        super().__init__(connection, **options)
        self._db = connection.db
        self._is_sending = False
        """Whether kombu is about to declare the queue of a message, and to ignore its length."""

    def prepare_message(self, *arguments: Any, **options: Any) -> Any:
        self._is_sending = True
        return super().prepare_message(*arguments, **options)

    def exchange_declare(self, exchange: str = "", type: str = "direct", **options: Any) -> None:
        if (type or "direct") not in self.exchange_types:
            raise ImproperlyConfigured(f"Kvorum has no exchanges of the type {type}")
        super().exchange_declare(exchange, type, **options)

    def exchange_delete(self, exchange: str, if_unused: bool = False, **_: Any) -> None:
        """Its queues keep their messages."""
        check_format(self._db)
        prefix = f"{BINDINGS}{escape(exchange)}/"
        if not if_unused:
            run(self._db, plan_deletion, [Delete(prefix=prefix)])
        elif self._db.count(prefix=prefix):
            raise ChannelError(f"the exchange {exchange!r} is in use")
        self.state.exchanges.pop(exchange, None)

    def queue_declare(self, queue: str = "", passive: bool = False, **options: Any) -> Any:
        queue = queue or f"amq.gen-{uuid4()}"
        # Counting takes longer with each waiting message, so sending must not depend on it.
        must_count, self._is_sending = not self._is_sending, False
        if options.get("auto_delete") or options.get("exclusive"):
            self.connection.temporary.setdefault(queue, {})
            must_count = must_count and is_task_queue(queue)
        elif unknown := (options.get("arguments") or {}).keys() - {"x-max-priority"}:
            raise ImproperlyConfigured(f"Kvorum does not support {min(unknown)} for {queue!r}")
        count = _wait_like_message(partial(self._count, queue)) if passive or must_count else 0
        return virtual.base.queue_declare_ok_t(queue, count, 0)

    def _count(self, queue: str) -> int:
        check_format(self._db)
        return sum(self._db.count(prefix=one) for one in list_waiting_prefixes(escape(queue)))

    def queue_bind(self, queue: str, exchange: str = "", routing_key: str = "", **_: Any) -> None:
        if exchange not in self.state.exchanges and {"*", "#"} & {*(routing_key or "").split(".")}:
            raise ChannelError(f"declare the exchange {exchange!r} on this connection first")
        declared = self.state.exchanges.get(exchange, {"type": "direct", "durable": True})
        kind, bindings = declared["type"], self.connection.temporary.get(queue)
        if bindings is None or _is_stored(queue, kind, is_durable=declared["durable"]):
            self._record(make_binding_key(exchange, queue, routing_key or ""), kind, QuotaExceeded)
        elif not bindings.get((exchange, routing_key)):
            if kind != "direct":  # those are for replies, and each has another key
                with suppress(QuotaExceeded):  # a full store must not keep a worker from starting
                    self._record(make_listener_key(exchange, routing_key or ""), kind)
            bindings[exchange, routing_key] = _wait_like_message(self._db.revision)

    def _record(self, key: str, kind: str, *also: type[Error]) -> None:
        _wait_like_message(partial(check_format, self._db))
        if not _wait_like_message(partial(self._db.get, key)):
            once = Once(Fence(ROUTING_FENCE), put := Put(key, kind), witness=put)
            _wait_like_message(partial(run, self._db, once.commit), HistoryLost, *also)

    def queue_unbind(self, queue: str, exchange: str = "", routing_key: str = "", **_: Any) -> None:
        check_format(self._db)
        run(self._db, plan_deletion, [Delete(make_binding_key(exchange, queue, routing_key or ""))])

    def list_bindings(self) -> list[tuple[str, str, str]]:
        """Return the queue, the exchange and the routing key of each stored binding."""
        check_format(self._db)
        names = (map(unquote, entry.key.split("/")) for entry in self._db.range(prefix=BINDINGS))
        return [(queue, exchange, routing_key) for _, exchange, queue, routing_key in names]

    def queue_purge(self, queue: str, **_: Any) -> int:
        check_format(self._db)
        return purge(self._db, escape(queue))

    def queue_delete(
        self, queue: str, if_unused: bool = False, if_empty: bool = False, **_: Any
    ) -> int:
        """Return the number of deleted messages. With ``if_empty``, that is always 0."""
        if self.connection.temporary.pop(queue, None):
            return 0
        if if_unused:
            raise ChannelError("Kvorum cannot tell whether a queue is in use: omit if_unused")
        check_format(self._db)
        if if_empty and self._count(queue):
            return 0
        for entry in self._db.range(prefix=BINDINGS):
            if get_bound_queue(entry.key) == escape(queue):
                run(self._db, plan_deletion, [Delete(entry.key)])
        return 0 if if_empty else self.queue_purge(queue)

    def _matches(self, kind: str, pattern: str, routing_key: str) -> bool:
        router = self.exchange_types[kind]
        table = [router.prepare_bind("queue", "", pattern, None)]
        return bool(router.lookup(table, "", routing_key, None))
