"""The part of a channel that publishes messages."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from datetime import datetime
from functools import partial
from typing import Any, Final, TypeAlias, TypeVar
from urllib.parse import unquote

from kombu.exceptions import ChannelError, DecodeError, OperationalError
from kombu.utils import json

from kvorum._toolkit.blocking.outages import keep_trying
from kvorum._toolkit.large_values import ValueTooLarge
from kvorum._toolkit.layouts.task_queues import BINDINGS, LISTENERS
from kvorum._toolkit.lowlevel import is_oversized
from kvorum._toolkit.once import HistoryLost
from kvorum._toolkit.task_queue.messages import Broadcast, Message
from kvorum._toolkit.task_queue.revocations import store_revocations
from kvorum._toolkit.task_queue.tickets import MAX_PRIORITY
from kvorum.client import (
    Client,
    Error,
    Get,
    InvalidRequest,
    OutcomeUnknown,
    QuotaExceeded,
    TxnGuard,
    TxnOp,
    Unavailable,
)
from kvorum.integrations.celery.accepted_work import get_running_task, is_accepted_work, is_in_task
from kvorum.integrations.celery.broker.base_transport import BaseTransport
from kvorum.integrations.celery.broker.declarations import DeclaringChannel
from kvorum.integrations.celery.broker.revocation_names import list_revoked_names
from kvorum.integrations.celery.broker.routing import escape, is_fanout_for_tasks
from kvorum.integrations.celery.store import log
from kvorum.integrations.celery.store_format import check_format
from kvorum.integrations.celery.time_limits import outlast_time_limits

T = TypeVar("T")

Outbox: TypeAlias = list[Message | Broadcast]

_collector: Final = ContextVar[tuple[Client, Outbox] | None]("collector", default=None)
"""The store whose messages this thread is holding back, and those messages."""
_EVENT_PAUSE_SECONDS: Final = 10.0
"""How long events are dropped after one has failed, because each would block Celery's loop."""


def _encode(message: dict[str, Any]) -> bytes:
    body = message["body"]
    head = json.dumps({name: value for name, value in message.items() if name != "body"})
    return f"{head}\n".encode() + (body.encode() if isinstance(body, str) else body)


def _get_priority(message: dict[str, Any]) -> int:
    return max(0, min(int(message["properties"].get("priority") or 0), MAX_PRIORITY))


def _get_eta(message: dict[str, Any]) -> int:
    eta = message["headers"].get("eta")
    return max(0, int(datetime.fromisoformat(eta).timestamp())) if isinstance(eta, str) else 0


def _is_event(headers: dict[str, Any]) -> bool:
    """The name of their exchange is a setting, but only Celery's events have just this header."""
    return headers.keys() == {"hostname"}


def _is_control(headers: dict[str, Any]) -> bool:
    """Whether it is a command to workers, or a reply."""
    return "clock" in headers and "task" not in headers


def _is_retry(headers: dict[str, Any], request: Any) -> bool:
    return bool(headers.get("id") == request.id and headers["retries"] > request.retries)


def _explain(error: Error, size: int) -> Error:
    if not isinstance(error, ValueTooLarge) and not is_oversized(error):
        return error
    cause = "the limit is 32 MiB" if isinstance(error, ValueTooLarge) else error.message
    return InvalidRequest(
        f"a message of {size:,} bytes is too large for the store: {cause}. Save the data elsewhere,"
        " and pass its name to the task"
    )


def _run(attempt: Callable[[], T], *, waits: bool) -> T:
    return outlast_time_limits(partial(keep_trying, attempt, "a task")) if waits else attempt()


class PublishingChannel(DeclaringChannel):
    def __init__(self, connection: BaseTransport, **options: Any) -> None:
        super().__init__(connection, **options)
        self._publisher = connection.publisher
        self._drops_events_until = 0.0

    @contextmanager
    def collect_messages(self) -> Iterator[Outbox]:
        """Hold back the tasks that the block publishes to this store, for `commit_messages`. That
        includes other channels, because Celery takes one from its pool unless it is given one."""
        outbox: Outbox = []
        token = _collector.set((self._db, outbox))
        try:
            yield outbox
        finally:
            _collector.reset(token)

    def commit_messages(self, outbox: Outbox, *ops: TxnOp, when: Sequence[TxnGuard] = ()) -> bool:
        """Send collected messages and run ``ops`` in one transaction, if ``when`` is true, and
        return whether it was. Keys are relative to the broker's client.

        This is new work, so it does not wait. It takes effect at most once. After OutcomeUnknown,
        only ``when`` can make a second call safe, and after the client's other errors nothing was
        written.
        """
        try:
            return self._publisher.publish(outbox, is_accepted_work=False, ops=ops, when=when)
        except InvalidRequest as error:
            raise _explain(error, sum(len(one.body) for one in outbox)) from None

    def basic_publish(self, message: Any, exchange: str, routing_key: str, **_: Any) -> None:
        message["properties"]["delivery_info"].update(exchange=exchange, routing_key=routing_key)
        # A message from another broker names an encoding that kombu has already removed.
        message["properties"].pop("body_encoding", None)
        self._is_sending = False
        headers, data = message["headers"], _encode(message)
        address = partial(self._address, message, data, exchange, routing_key or "")
        try:
            if _is_event(headers):
                self._send_event(address, len(data))
            elif _is_control(headers):
                if "ticket" not in headers:  # which a reply has
                    self._store_revocations(message)
                _run(partial(self._send_at_once, address), waits=is_in_task())
            else:
                self._send_work(address)
        except HistoryLost as error:
            raise OperationalError(str(error)) from error  # kombu must not retry this
        except InvalidRequest as error:
            problem = _explain(error, len(data))
            if (task := get_running_task()) and _is_retry(headers, task.request):
                # Celery drops a task whose retry cannot be sent, and would leave it pending.
                task.backend.mark_as_failure(task.request.id, problem, request=task.request)
            raise problem from None

    def _store_revocations(self, command: dict[str, Any]) -> None:
        """A command only reaches the workers that are running."""
        try:
            names = list_revoked_names(command)
        except (DecodeError, ValueError) as error:
            log.warning("If this command revokes tasks, only running workers obey it: %s", error)
            return
        if names:
            _run(partial(check_format, self._db), waits=is_in_task())
            _run(partial(store_revocations, self._db, names), waits=is_in_task())

    def _send_work(self, address: Callable[[], Outbox]) -> None:
        waits = is_accepted_work()
        outbox = _run(address, waits=waits)
        if (collector := _collector.get()) and collector[0] is self._db:
            collector[1].extend(outbox)
        else:
            _run(partial(self._publisher.publish, outbox, is_accepted_work=waits), waits=waits)

    def _send_event(self, address: Callable[[], Outbox], size: int) -> None:
        if time.monotonic() < self._drops_events_until:
            return
        try:
            self._send_at_once(address)
        except InvalidRequest as error:
            log.warning("An event is dropped: %s", _explain(error, size))
        except (OutcomeUnknown, QuotaExceeded, Unavailable) as error:
            log.warning("Events are dropped: %s", error)
            self._drops_events_until = time.monotonic() + _EVENT_PAUSE_SECONDS

    def _send_at_once(self, address: Callable[[], Outbox]) -> None:
        self._publisher.publish(address(), is_accepted_work=False)

    def _address(self, message: Any, data: bytes, exchange: str, routing_key: str) -> Outbox:
        """Return a copy of the message for each of its destinations. Raises ChannelError if there
        is none."""
        if retried := self._publisher.list_unfinished(data):
            return retried
        queues, has_listeners = self._read_route(exchange, routing_key)
        priority, eta = _get_priority(message), _get_eta(message)
        headers = message["headers"]
        outbox: Outbox = [Message(escape(queue), data, priority, eta) for queue in queues]
        if has_listeners or self._is_always_broadcast(exchange, headers):
            subject = escape(routing_key.partition(".")[0])
            outbox.append(Broadcast(escape(exchange), subject, data, _is_control(headers)))
        if not outbox:
            # A restore may have removed a binding, which kombu would not declare a second time.
            self.connection.client.declared_entities.clear()
            raise ChannelError(f"no queue is bound to {exchange!r} with the key {routing_key!r}")
        return outbox

    def _read_route(self, exchange: str, routing_key: str) -> tuple[set[str], bool]:
        """Return the stored queues that match, and whether temporary ones do."""
        if not exchange:
            return {routing_key}, False
        check_format(self._db)
        reads = (Get(prefix=f"{kind}{escape(exchange)}/") for kind in (BINDINGS, LISTENERS))
        queues, has_listeners = set(), False
        for key, entry in self._db.commit(*reads).found.items():
            _, _, *names, pattern = map(unquote, key.split("/"))
            if self._matches(entry.text, pattern, routing_key):
                queues.update(names)
                has_listeners |= key.startswith(LISTENERS)
        return queues, has_listeners

    def _is_always_broadcast(self, exchange: str, headers: dict[str, Any]) -> bool:
        """Whether it is no error that the message has no listeners yet."""
        if not exchange:
            return False
        if (declared := self.state.exchanges.get(exchange)) is None:
            return is_fanout_for_tasks(exchange)  # Celery does not declare these when it sends
        return _is_event(headers) or declared["type"] == "fanout" or not declared["durable"]
