"""The part of a worker that looks after its claims, across Celery's connections."""

from __future__ import annotations

import time
from collections.abc import Callable
from functools import partial
from typing import Any, Final

from celery import bootsteps
from celery.worker import state

from kvorum._toolkit.descriptions import Description, Kind
from kvorum._toolkit.task_queue.holdings import Outcome
from kvorum.integrations.celery.broker.channel import Channel, get_delivery
from kvorum.integrations.celery.broker.dispatcher import Dispatcher
from kvorum.integrations.celery.broker.receiver import Receiver
from kvorum.integrations.celery.broker.request import use_request_class
from kvorum.integrations.celery.progress import track_progress
from kvorum.integrations.celery.store import log
from kvorum.integrations.celery.time_limits import create_table

_UNKNOWN_TASK_SECONDS: Final = 24 * 3600
"""How long a task looks for a worker that knows it."""


def install_worker_step(worker: Any) -> None:
    create_table()
    worker.app.steps["consumer"].add(Claims)


class Claims(bootsteps.StartStopStep):  # type: ignore[misc]
    """Each method gets Celery's consumer, which starts its steps again after a connection error."""

    requires = ("celery.worker.consumer.tasks:Tasks",)

    def __init__(self, consumer: Any, **options: Any) -> None:
        super().__init__(consumer, **options)
        self._receiver: Receiver | None = None
        self._dispatcher = Dispatcher(consumer)
        consumer.update_strategies = partial(_adopt_tasks, consumer.app, consumer.update_strategies)
        consumer.on_unknown_task = partial(_postpone_unknown_task, consumer.on_unknown_task)

    def start(self, consumer: Any) -> None:
        channel = consumer.task_consumer.channel
        if not isinstance(channel, Channel):  # the application has since changed its broker
            return
        if self._receiver is None:
            on_lost = partial(_cancel_lost_tasks, consumer)
            self._receiver = Receiver(channel.connection, on_lost, _describe_worker(consumer))
            self._dispatcher.start(self._receiver)
        channel.borrow_receiver(self._receiver)
        self._dispatcher.resume()

    def shutdown(self, consumer: Any) -> None:
        receiver, self._receiver = self._receiver, None
        if receiver is not None:
            receiver.close()


def _adopt_tasks(app: Any, update_strategies: Callable[[], None]) -> None:
    """Celery also calls this for tasks that were added later, as by ``pool_restart``."""
    for task in app.tasks.values():
        use_request_class(task)
        track_progress(task)
    update_strategies()


def _describe_worker(consumer: Any) -> Description:
    """An autoscaler starts with the fewest processes."""
    slots = getattr(consumer.controller, "max_concurrency", None) or consumer.pool.limit
    return Description(Kind.TASK_QUEUES, consumer.hostname, int(slots or 0))


def _cancel_lost_tasks(consumer: Any) -> None:
    """A lost lease is to Kvorum what a lost connection is to other brokers."""
    if not consumer.app.conf.worker_cancel_long_running_tasks_on_connection_loss:
        return
    requests = [request for request in tuple(state.active_requests) if _is_lost(request)]
    try:
        # All of them first, because `cancel` then waits for the result backend.
        for request in requests:
            consumer.pool.terminate_job(request.worker_pid)
            request.is_canceled = True
            log.warning("Task %s is canceled, because the lease was lost", request.humaninfo())
    except NotImplementedError:  # threads cannot be stopped
        return
    for request in requests:
        request.cancel(consumer.pool)


def _is_lost(request: Any) -> bool:
    delivery = get_delivery(request.message)
    return delivery is not None and not request.acknowledged and not delivery.may_start


def _postpone_unknown_task(
    fail: Callable[[Any, Any, Exception], None], body: Any, message: Any, error: Exception
) -> None:
    """Another application, or a newer version of this one, may have workers on the same queue."""
    delivery = get_delivery(message)
    if delivery is None or message.headers.get("id") in state.revoked:
        fail(body, message, error)
        return
    waited = delivery.message.ticket.get_postponed_seconds(time.time())
    if waited >= _UNKNOWN_TASK_SECONDS:
        fail(body, message, error)
        return
    log.warning(
        "This worker does not know the task %s, and leaves it to other workers. It fails as"
        " NotRegistered in %.0f hours, unless you start a worker that imports it",
        error,
        (_UNKNOWN_TASK_SECONDS - waited) / 3600,
    )
    message.channel.settle(message.delivery_tag, Outcome.PASSED_ON)
