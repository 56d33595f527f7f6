"""Runs a `Consumer` in the client's thread, on behalf of Celery's."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

from kvorum._toolkit.descriptions import Description
from kvorum._toolkit.task_queue.consumer import Consumer
from kvorum._toolkit.task_queue.holdings import HeldMessage, Outcome
from kvorum.integrations.celery.broker.base_transport import BaseTransport


class Delivery:
    """A message that was passed to Celery. Any thread may settle it."""

    def __init__(self, receiver: Receiver, message: HeldMessage) -> None:
        self._receiver, self.message = receiver, message
        self._has_failed = False

    @property
    def is_settled(self) -> bool:
        return self not in self._receiver.deliveries

    @property
    def may_start(self) -> bool:
        return not self.is_settled and self.message.may_start

    def settle(self, outcome: Outcome) -> None:
        """Only the first outcome counts."""
        self._receiver.settle(self, outcome)

    def set_running(self, is_running: bool) -> None:
        """For the worker's report. A task that was acknowledged early is still running."""
        running = self._receiver.running
        (running.add if is_running else running.discard)(self.message.ticket)

    def count_failure(self) -> None:
        """Only once, because Celery reports a hard time limit as two failures."""
        if not self._has_failed:
            self._has_failed = True
            self._receiver.count_failure(self.message.ticket.base_queue)


class Receiver:
    """It can move to another connection, so that running tasks keep their claims when Celery
    replaces its connection after an error."""

    def __init__(
        self,
        transport: BaseTransport,
        on_lost: Callable[[], None] = lambda: None,
        description: Description | None = None,
    ) -> None:
        self._transport = transport
        self._deliver: Callable[[Delivery, bytes], bool] | None = None
        self.deliveries: set[Delivery] = set()
        """Those that are not settled."""
        self._queues: set[str] = set()
        self._consumer = Consumer(
            transport.async_db, transport.worker_ttl, self._receive, partial(self._notify, on_lost)
        )
        self.running = self._consumer.reporter.running
        if description is not None:
            self._consumer.description = description
        self._task = transport.start_task(self._consumer.run, self._post)

    def attach(self, transport: BaseTransport, deliver: Callable[[Delivery, bytes], bool]) -> None:
        """``deliver`` is called in Celery's thread, and returns whether it has found a callback."""
        self._transport, self._deliver = transport, deliver

    def subscribe(self, queues: set[str], limit: int) -> None:
        self._queues = queues
        self._transport.call_soon(self._consumer.set_limit, limit)
        self._transport.call_soon(self._consumer.set_queues, queues)

    def settle(self, delivery: Delivery, outcome: Outcome) -> None:
        self.deliveries.discard(delivery)
        self._transport.call_soon(self._consumer.settle, delivery.message, outcome)

    def record_start(self, delivery: Delivery, then: Callable[[], None]) -> None:
        """``then`` is called in Celery's thread."""
        notify = partial(self._notify, then)
        self._transport.call_soon(self._consumer.record_start, delivery.message, notify)

    def withdraw_start(self, delivery: Delivery, then: Callable[[], None]) -> None:
        notify = partial(self._notify, then)
        self._transport.call_soon(self._consumer.withdraw_start, delivery.message, notify)

    def call_in_celery(self, function: Callable[[], None]) -> None:
        """Any thread may call this."""
        self._transport.call_soon(self._notify, function)

    def count_failure(self, queue: str) -> None:
        self._transport.call_soon(self._consumer.failures.add, queue)

    def close(self) -> None:
        """Wait until the acknowledgments are stored, and the other messages are back."""
        self._transport.call_soon(self._consumer.close)
        self._transport.finish_task(self._task)

    # The client's thread

    def _post(self, *call: Any) -> None:
        self._transport.post(*call)

    def _receive(self, message: HeldMessage, data: bytes) -> None:
        assert self._deliver is not None
        delivery = Delivery(self, message)
        self.deliveries.add(delivery)
        if message.ticket.base_queue in self._queues:
            self._post(self._deliver, delivery, data)
        else:  # its consumer was canceled, and may never wait for a message again
            delivery.settle(Outcome.NOT_STARTED)

    def _notify(self, function: Callable[[], None]) -> None:
        def call() -> bool:
            function()
            return False

        self._post(call)
