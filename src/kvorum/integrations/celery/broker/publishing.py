"""The part of a channel that publishes messages."""

from __future__ import annotations

import time
from datetime import datetime
from functools import partial
from typing import TYPE_CHECKING, Any, Final
from urllib.parse import unquote

from celery._state import get_current_worker_task
from kombu.exceptions import ChannelError
from kombu.utils import json

from kvorum.client.errors import (
    Error,
    InvalidRequest,
    OutcomeUnknown,
    QuotaExceeded,
    Unavailable,
)
from kvorum.integrations.celery.broker.declarations import DeclaringChannel, escape
from kvorum.integrations.celery.store import (
    is_too_large,
    keep_trying,
    log,
)
from kvorum.recipes.task_queue.publisher import Publisher
from kvorum.recipes.task_queue.tickets import MAX_PRIORITY

if TYPE_CHECKING:
    from kvorum.integrations.celery.broker.transport import Transport

_BROADCAST_SECONDS: Final = 60
_EVENT_PAUSE_SECONDS: Final = 10.0
"""How long events are dropped after one has failed, because each would block Celery's loop."""


def _is_retry(headers: dict[str, Any], request: Any) -> bool:
    return bool(headers.get("id") == request.id and headers["retries"] > request.retries)


def _is_event(message: Any) -> bool:
    """The name of their exchange is a setting, but only Celery's events have just this header."""
    return bool(message["headers"].keys() == {"hostname"})


def _explain(error: Error, size: int) -> Error:
    if not is_too_large(error):
        return error
    return InvalidRequest(
        f"a message of {size:,} bytes is too large for the store. Save the data elsewhere, and pass"
        " its name to the task"
    )


class PublishingChannel(DeclaringChannel):
    def __init__(self, connection: Transport, **options: Any) -> None:
        super().__init__(connection, **options)
        self._publisher, self._drops_events_until = Publisher(connection.db), 0.0

    def basic_publish(self, message: Any, exchange: str, routing_key: str, **_: Any) -> None:
        properties, body = message["properties"], message.pop("body")
        properties["delivery_info"].update(exchange=exchange, routing_key=routing_key)
        data = f"{json.dumps(message)}\n".encode() + (
            body.encode() if isinstance(body, str) else body
        )
        is_event = _is_event(message)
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

    def _route(
        self, message: Any, data: bytes, exchange: str, routing_key: str, is_work: bool
    ) -> None:
        queues = {routing_key}
        if exchange:
            bindings = self._db.range(prefix=f"bindings/{escape(exchange)}/")
            routes = ((one.text, *map(unquote, one.key.split("/")[2:])) for one in bindings)
            queues = {queue for kind, queue, key in routes if self._matches(kind, key, routing_key)}
        priority = max(0, min(int(message["properties"].get("priority") or 0), MAX_PRIORITY))
        eta = message["headers"].get("eta")
        eta = int(datetime.fromisoformat(eta).timestamp()) if isinstance(eta, str) else 0
        for queue in queues:
            self._publisher.publish(escape(queue), data, priority, max(eta, 0), is_work=is_work)
        declared = self.state.exchanges.get(exchange)
        is_event = _is_event(message)
        if declared and (is_event or declared["type"] == "fanout" or not declared["durable"]):
            key = f"broadcasts/{escape(exchange)}/{escape(routing_key.partition('.')[0])}"
            self._db.put(key, data, ttl=_BROADCAST_SECONDS)
        elif not queues:
            raise ChannelError(f"no queue is bound to {exchange!r} with the key {routing_key!r}")
