"""Keeps a worker from starting a task that another worker may have taken over.

Celery holds prefetched tasks in timers, rate limits and the pool's own queue, and has no way to
withdraw one. So each is checked at the last moment, and goes back to its queue if in doubt.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any, Final

from celery.worker import state

from kvorum._toolkit.task_queue.holdings import Outcome
from kvorum.integrations.celery.broker.channel import get_delivery
from kvorum.integrations.celery.store import log

_POOLS_WITH_A_QUEUE: Final = {"celery.concurrency.thread", "celery.concurrency.gevent"}
"""These accept a task before they have a free slot, and run it in the worker's process."""
_KILLED: Final = (False, None, None)
"""What the gevent pool reports for a task that it has killed. Celery takes it for a success."""


def settle(request: Any, outcome: Outcome) -> None:
    """Celery's own acknowledgment or rejection then has no effect."""
    message = request.message
    if get_delivery(message) is not None:
        message.channel.settle(message.delivery_tag, outcome)


def _admit(request: Any) -> bool:
    """Return whether a request may start. If not, the worker forgets it."""
    delivery = get_delivery(getattr(request, "message", None))
    if delivery is None:
        return True
    if delivery.may_start:
        delivery.request = request
        return True
    log.info("Task %s is not started, because another worker may have it", request.humaninfo())
    state.task_ready(request)
    settle(request, Outcome.NOT_STARTED)
    return False


def guard_worker(worker: Any) -> None:
    """Check each request before it goes to the pool. Call this before the pool is created."""
    process_task = worker._process_task

    def process_task_if_admitted(request: Any) -> None:
        if _admit(request):
            process_task(request)
        elif worker.process_task is not process_task_if_admitted:
            # It has taken the semaphore. Releasing that here would recurse for each such request.
            worker.hub.call_soon(worker.semaphore.release)

    worker._process_task = process_task_if_admitted


def guard_pool(pool: Any) -> None:
    """Check each request again when it leaves the pool's queue."""
    if any(cls.__module__ in _POOLS_WITH_A_QUEUE for cls in type(pool).__mro__):
        pool.on_apply = partial(_apply_guarded, pool.on_apply)


def _apply_guarded(
    on_apply: Callable[..., Any], target: Callable[..., Any], *args: Any, **options: Any
) -> Any:
    request = getattr(options.get("accept_callback"), "__self__", None)
    if get_delivery(getattr(request, "message", None)) is None:
        return on_apply(target, *args, **options)
    job = _Job(request, target, options["accept_callback"], options["callback"])
    options |= {"accept_callback": job.accept, "callback": job.finish}
    return on_apply(job.run, *args, **options)


class _Job:
    """The three steps that a pool takes for a request. All are skipped unless it is admitted."""

    def __init__(
        self,
        request: Any,
        target: Callable[..., Any],
        on_accepted: Callable[..., Any],
        on_finished: Callable[..., Any],
    ) -> None:
        self._request, self._target = request, target
        self._on_accepted, self._on_finished = on_accepted, on_finished
        self._is_admitted = False

    def accept(self, *args: Any) -> None:
        self._is_admitted = _admit(self._request)
        if self._is_admitted:
            self._on_accepted(*args)

    def run(self, *args: Any, **kwargs: Any) -> Any:
        return self._target(*args, **kwargs) if self._is_admitted else None

    def finish(self, result: Any) -> None:
        if not self._is_admitted:
            return
        if result == _KILLED and self._request.id not in state.revoked:
            settle(self._request, Outcome.INTERRUPTED)
        self._on_finished(result)
