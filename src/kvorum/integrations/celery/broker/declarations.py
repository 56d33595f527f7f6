"""The part of a channel that declares exchanges, queues and bindings."""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Any, Final
from urllib.parse import quote

from celery.exceptions import ImproperlyConfigured
from kombu.transport import virtual
from kombu.transport.base import to_rabbitmq_queue_arguments

from kvorum.recipes.task_queue.purge import purge

if TYPE_CHECKING:
    from kvorum.integrations.celery.broker.transport import Transport

escape: Final = partial(quote, safe="")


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
        size = self._db.count(prefix=f"queues/{escape(queue)}/") if passive else 0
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
        return "/".join(map(escape, ("bindings", exchange, queue, routing_key or "")))

    def queue_purge(self, queue: str, **_: Any) -> int:
        return purge(self._db, escape(queue))

    def queue_delete(self, queue: str, if_empty: bool = False, **_: Any) -> None:
        if self.connection.temporary.pop(queue, None):
            return
        if not (if_empty and self.queue_declare(queue, passive=True).message_count):
            for entry in self._db.range(prefix="bindings/"):
                if entry.key.split("/")[2] == escape(queue):
                    self._db.delete(entry.key, retry=True)
            self.queue_purge(queue)

    def _matches(self, kind: str, pattern: str, routing_key: str) -> bool:
        router = self.exchange_types[kind]
        table = [router.prepare_bind("queue", "", pattern, None)]
        return bool(router.lookup(table, "", routing_key, None))
