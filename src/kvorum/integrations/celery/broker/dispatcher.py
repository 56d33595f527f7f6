"""Passes each request to the pool as a `Job`."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

from kvorum._toolkit.task_queue.holdings import Outcome
from kvorum.integrations.celery.broker.channel import get_delivery
from kvorum.integrations.celery.broker.job import Job, run_in_child
from kvorum.integrations.celery.broker.receiver import Receiver
from kvorum.integrations.celery.broker.request import Request
from kvorum.integrations.celery.internals import flush_unsent_jobs, get_process_pool
from kvorum.integrations.celery.time_limits import adjust_time_limits, get_table_path


class Dispatcher:
    """Create it before Celery's strategies, which keep the pool's ``apply_async``."""

    def __init__(self, consumer: Any) -> None:
        self._worker, self._pool = consumer.controller, consumer.pool
        self._apply_async, self._pool.apply_async = self._pool.apply_async, self._submit
        self._processes: Any = None
        self._in_pool: set[Job] = set()
        """The jobs that the pool is going to end."""

    def adjust_pool(self, timer: Any) -> None:
        """Call this once, when the pool has started."""
        pool = self._pool
        self._processes = get_process_pool(pool)
        if self._processes is not None:
            adjust_time_limits(self._processes, timer)
            if pool.flush is not None:
                pool.flush = partial(self._flush, pool.flush)

    def resume(self, receiver: Receiver) -> None:
        """Put back the waiting tasks, which Celery has forgotten with its previous connection."""
        kept = {job.delivery for job in self._in_pool.copy()}
        for delivery in receiver.deliveries - kept:
            delivery.settle(Outcome.NOT_STARTED)

    def _submit(
        self, trace: Callable[..., Any], args: Any = None, *more: Any, **options: Any
    ) -> Any:
        request = getattr(options.get("accept_callback"), "__self__", None)
        if not isinstance(request, Request) or not (delivery := get_delivery(request.message)):
            return self._apply_async(trace, args, *more, **options)
        job = Job(request, delivery, self._forget)
        if not job.admit():
            self._release_slot()
            return None
        return self._hand_over(job, trace, args, options)

    def _hand_over(self, job: Job, trace: Any, args: Any, options: dict[str, Any]) -> Any:
        if self._processes is None:
            run, accept = partial(job.run_here, trace), job.on_dequeued
        else:
            run, accept = partial(run_in_child, get_table_path(), trace), job.on_accepted
        options |= {
            "accept_callback": accept,
            "callback": job.on_result,
            "error_callback": job.on_error,
            "timeout_callback": job.on_timeout,
        }
        self._in_pool.add(job)
        job.result = self._apply_async(run, args, **options)
        return job.result

    def _release_slot(self) -> None:
        """Celery has taken one for each request to a prefork pool. Releasing it at once would
        recurse for each request that is not started."""
        worker = self._worker
        if worker.use_eventloop and worker.pool_putlocks and self._pool.uses_semaphore:
            worker.hub.call_soon(worker.semaphore.release)

    def _forget(self, job: Job) -> None:
        self._in_pool.discard(job)

    def _flush(self, flush: Callable[[], None]) -> None:
        dropped = flush_unsent_jobs(self._processes, flush)
        for job in self._in_pool.copy():
            if job.result in dropped:
                job.end(Outcome.NOT_STARTED)
