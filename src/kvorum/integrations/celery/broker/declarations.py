"""The part of a channel that declares exchanges, queues and bindings."""

from __future__ import annotations

from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Any

from celery.exceptions import ImproperlyConfigured
from celery.worker.state import maybe_shutdown
from kombu.transport import virtual
from kombu.transport.base import to_rabbitmq_queue_arguments

from kvorum._toolkit.blocking.outages import keep_trying
from kvorum._toolkit.task_queue.purge import purge
from kvorum._toolkit.task_queue.tickets import SPLIT_SUFFIX
from kvorum.client import OutcomeUnknown, QuotaExceeded, Unavailable
from kvorum.integrations.celery.accepted_work import is_accepted_work, is_in_task
from kvorum.integrations.celery.broker.routing import (
    escape,
    is_task_queue,
    make_binding_key,
    make_listener_key,
)
from kvorum.integrations.celery.store_format import check_format
from kvorum.integrations.celery.time_limits import outlast_time_limits

if TYPE_CHECKING:
    from kvorum.integrations.celery.broker.transport import Transport


def _is_stored(queue: str, exchange_type: str, *, is_durable: bool) -> bool:
    """Whether a temporary queue stores its messages like any other, instead of listening to
    broadcasts. Otherwise, each worker of the queue would run a task, and a crash would lose it."""
    if exchange_type == "topic":
        return is_task_queue(queue)
    return exchange_type == "direct" and is_durable


class DeclaringChannel(virtual.Channel):  # type: ignore[misc]
    connection: Transport
    prepare_queue_arguments = staticmethod(to_rabbitmq_queue_arguments)

    def __init__(self, connection: Transport, **options: Any) -> None:
        super().__init__(connection, **options)
        self._db = connection.db

    def exchange_declare(self, exchange: str = "", type: str = "direct", **options: Any) -> None:
        if (type or "direct") not in self.exchange_types:
            raise ImproperlyConfigured(f"Kvorum has no exchanges of the type {type}")
        super().exchange_declare(exchange, type, **options)

    def queue_declare(self, queue: str = "", passive: bool = False, **options: Any) -> Any:
        if options.get("auto_delete") or options.get("exclusive"):
            self.connection.temporary.setdefault(queue, {})
        elif unknown := (options.get("arguments") or {}).keys() - {"x-max-priority"}:
            raise ImproperlyConfigured(f"Kvorum does not support {min(unknown)} for {queue!r}")
        return virtual.base.queue_declare_ok_t(queue, self._count(queue) if passive else 0, 0)

    def _count(self, queue: str) -> int:
        check_format(self._db)
        names = escape(queue), escape(queue) + SPLIT_SUFFIX
        return sum(self._db.count(prefix=f"queues/{name}/") for name in names)

    def queue_bind(self, queue: str, exchange: str = "", routing_key: str = "", **_: Any) -> None:
        def bind() -> None:
            self._bind(queue, exchange, routing_key)

        def bind_unless_stopping() -> None:
            maybe_shutdown()  # this may be a worker that is still starting
            bind()

        # A sender declares a queue before its first message, so this must wait like the message.
        if is_in_task():
            outlast_time_limits(partial(keep_trying, bind, "a task", also=(QuotaExceeded,)))
        elif is_accepted_work():
            try:
                bind()
            except (OutcomeUnknown, QuotaExceeded, Unavailable):
                keep_trying(bind_unless_stopping, "a task", also=(QuotaExceeded,))
        else:
            bind()

    def _bind(self, queue: str, exchange: str, routing_key: str) -> None:
        declared = self.state.exchanges.get(exchange, {"type": "direct", "durable": True})
        kind, bindings = declared["type"], self.connection.temporary.get(queue)
        if bindings is None or _is_stored(queue, kind, is_durable=declared["durable"]):
            self._record(make_binding_key(exchange, queue, routing_key or ""), kind)
        elif not bindings.get((exchange, routing_key)):
            if kind != "direct":  # those are for replies, and each has another key
                with suppress(QuotaExceeded):  # a full store must not keep a worker from starting
                    self._record(make_listener_key(exchange, routing_key or ""), kind)
            bindings[exchange, routing_key] = self._db.revision()

    def _record(self, key: str, kind: str) -> None:
        check_format(self._db)
        if not self._db.get(key):
            self._db.put(key, kind, retry=True)

    def queue_unbind(self, queue: str, exchange: str = "", routing_key: str = "", **_: Any) -> None:
        check_format(self._db)
        self._db.delete(make_binding_key(exchange, queue, routing_key or ""), retry=True)

    def queue_purge(self, queue: str, **_: Any) -> int:
        check_format(self._db)
        return purge(self._db, escape(queue))

    def queue_delete(self, queue: str, if_empty: bool = False, **_: Any) -> None:
        if self.connection.temporary.pop(queue, None):
            return
        check_format(self._db)
        if not (if_empty and self._count(queue)):
            for entry in self._db.range(prefix="bindings/"):
                if entry.key.split("/")[2] == escape(queue):
                    self._db.delete(entry.key, retry=True)
            self.queue_purge(queue)

    def _matches(self, kind: str, pattern: str, routing_key: str) -> bool:
        router = self.exchange_types[kind]
        table = [router.prepare_bind("queue", "", pattern, None)]
        return bool(router.lookup(table, "", routing_key, None))
