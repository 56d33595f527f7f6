"""Passes each request to the pool as a `Job`, and sets aside the tasks that keep killing it.

An ordinary task goes straight to the pool. A suspect one waits until a slot is free and its start
is recorded, and later tasks wait behind it. A death counts for all suspects that were running, so
a task runs alone for its last attempts. One that only had a deadly neighbor then finishes.
It may be waiting for a subtask, so if it takes long, it is only kept apart from other suspects.
The last attempt gets far more time, because any new task may be deadly.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from threading import Lock
from typing import Any, Final

from celery.exceptions import WorkerLostError

from kvorum._toolkit.task_queue.holdings import Outcome
from kvorum.integrations.celery.broker.channel import get_delivery
from kvorum.integrations.celery.broker.job import Job, is_worker_stopping, run_in_child
from kvorum.integrations.celery.broker.receiver import Receiver
from kvorum.integrations.celery.broker.request import Request
from kvorum.integrations.celery.internals import flush_unsent_jobs, get_process_pool
from kvorum.integrations.celery.store import log
from kvorum.integrations.celery.time_limits import adjust_time_limits, get_table_path

_DEFAULT_MAX_CRASHES: Final = 10
_ATTEMPTS_ALONE: Final = 2
"""More than one, so that a single unrelated crash does not condemn a neighbor."""
_PATIENCE_SECONDS: Final = 30
"""How long a task first waits to be alone, and how long it then holds up all others. The running
tasks may depend on those that wait."""
_LAST_ATTEMPT_SECONDS: Final = 3600
"""How long a task holds up all others if its next death would set it aside."""


def get_max_crashes(app: Any) -> int:
    """Return after how many deaths of its process a task is set aside."""
    value = app.conf.get("kvorum_max_crashes", _DEFAULT_MAX_CRASHES)  # may be text
    if not str(value).isdecimal() or not int(value):
        raise ValueError(f"kvorum_max_crashes must be a positive whole number, not {value!r}")
    return int(value)


@dataclass(eq=False)
class _Waiter:
    job: Job
    start: Callable[[], object]
    timer: Any = None
    """Ends its wait to be alone."""
    is_recording: bool = False
    is_recorded: bool = False


class Dispatcher:
    """Create it before Celery's strategies, which keep the pool's ``apply_async``."""

    _receiver: Receiver

    def __init__(self, consumer: Any) -> None:
        self._consumer, self._pool = consumer, consumer.pool
        self._apply_async, self._pool.apply_async = self._pool.apply_async, self._submit
        self._max_crashes = get_max_crashes(consumer.app)
        self._processes: Any = None
        self._in_pool: set[Job] = set()
        """The jobs that the pool is going to end."""
        self._alone: Job | None = None
        self._is_line_held = False
        """Whether even ordinary tasks wait for that job."""
        self._line: deque[_Waiter] = deque()
        self._advancing = Lock()
        self._patience = _PATIENCE_SECONDS

    def start(self, receiver: Receiver) -> None:
        """Call this once, when the pool has started."""
        pool, self._receiver = self._pool, receiver
        self._processes = get_process_pool(pool)
        if self._processes is not None:
            adjust_time_limits(self._processes, self._consumer.timer)
            if pool.flush is not None:
                pool.flush = partial(self._flush, pool.flush)

    def resume(self) -> None:
        """Put back the waiting tasks, which Celery has forgotten with its previous connection."""
        self._line.clear()
        if self._alone not in self._in_pool:
            self._alone = None
        self._is_line_held = False  # Celery may have dropped the timer
        kept = {job.delivery for job in self._in_pool.copy()}
        for delivery in self._receiver.deliveries - kept:
            delivery.settle(Outcome.NOT_STARTED)

    # Jobs

    def _submit(self, target: Any, args: Any = None, *more: Any, **options: Any) -> Any:
        request = getattr(options.get("accept_callback"), "__self__", None)
        if not isinstance(request, Request) or not (delivery := get_delivery(request.message)):
            return self._apply_async(target, args, *more, **options)
        job = Job(request, delivery, self._forget)
        if self._line or self._alone or delivery.message.ticket.is_suspect:
            self._line.append(_Waiter(job, partial(self._hand_over, job, target, args, options)))
            self._advance()
        elif job.admit():
            return self._hand_over(job, target, args, options)
        else:
            self._release_slot()
        return None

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
        result = self._apply_async(run, args, **options)
        if self._processes is not None:  # Celery cannot terminate a thread's result if it is kept
            job.result = result
        return result

    def _release_slot(self) -> None:
        """Celery has taken one for each request to a prefork pool. Releasing it at once would
        recurse for each request that is not started."""
        worker = self._consumer.controller
        if worker.use_eventloop and worker.pool_putlocks and self._pool.uses_semaphore:
            worker.hub.call_soon(worker.semaphore.release)

    def _forget(self, job: Job) -> None:
        """Called in any thread."""
        self._in_pool.discard(job)
        if self._alone is job:  # the next task could kill the worker before this end is stored
            self._receiver.withdraw_start(job.delivery, partial(self._end_isolation, job))
        elif self._line:
            self._receiver.call_in_celery(self._advance)

    def _flush(self, flush: Callable[[], None]) -> None:
        dropped = flush_unsent_jobs(self._processes, flush)
        for job in self._in_pool.copy():
            if job.result in dropped:
                job.end(Outcome.NOT_STARTED)

    # The line

    def _advance(self) -> None:
        """If a timer of gevent calls this while another call waits, that one does the work."""
        if not self._advancing.acquire(blocking=False):
            return
        try:
            while self._line and not (self._is_line_held or is_worker_stopping()):
                job = (first := self._line[0]).job
                if job.readmit() and (deaths := job.delivery.message.deaths) >= self._max_crashes:
                    _set_aside(job, deaths)
                if self._alone and job.delivery.message.ticket.is_suspect and not job.has_ended:
                    job.end(Outcome.INTERRUPTED)  # here, it would block the tasks behind it
                if job.has_ended:
                    self._line.popleft()
                    self._release_slot()
                elif self._prepare(first):
                    self._line.popleft().start()
                else:
                    return
        finally:
            self._advancing.release()

    def _prepare(self, waiter: _Waiter) -> bool:
        """Take the next step toward a start, and return whether the task can start now."""
        message = waiter.job.delivery.message
        if not message.ticket.is_suspect:
            return True
        is_alone = message.deaths >= self._max_crashes - _ATTEMPTS_ALONE
        if waiter.is_recorded and is_alone:
            self._alone, self._is_line_held, self._patience = waiter.job, True, _PATIENCE_SECONDS
            is_last = message.deaths == self._max_crashes - 1
            seconds = _LAST_ATTEMPT_SECONDS if is_last else _PATIENCE_SECONDS
            self._consumer.timer.call_after(seconds, self._release_line, (waiter.job,))
        elif is_alone and self._in_pool:
            call_after = self._consumer.timer.call_after
            waiter.timer = waiter.timer or call_after(self._patience, self._give_up, (waiter,))
        elif not waiter.is_recording and self._has_free_slot():
            waiter.is_recording = True
            self._receiver.record_start(waiter.job.delivery, partial(self._on_recorded, waiter))
        return waiter.is_recorded

    def _has_free_slot(self) -> bool:
        """In the pool's own queue, it would get the blame for a death before its start."""
        return self._processes is not None or len(self._in_pool) < self._pool.limit

    def _on_recorded(self, waiter: _Waiter) -> None:
        waiter.is_recorded = True
        self._advance()

    def _end_isolation(self, job: Job) -> None:
        if self._alone is job:
            self._alone, self._is_line_held = None, False
        self._advance()

    def _release_line(self, job: Job) -> None:
        if self._alone is job:
            self._is_line_held = False
            self._advance()

    def _give_up(self, waiter: _Waiter) -> None:
        """The next wait is longer, so that a worker with long tasks gets there in the end."""
        if waiter in self._line and not waiter.is_recording:
            log.warning(
                "Task %s may be killing its process, so it must run alone. It is put back, because"
                " other tasks are still running after %d seconds",
                waiter.job.request.humaninfo(),
                self._patience,
            )
            self._patience *= 2
            waiter.job.end(Outcome.INTERRUPTED)


def _set_aside(job: Job, deaths: int) -> None:
    error = WorkerLostError(
        f"the task is set aside, because its process has died in {deaths} attempts. Use"
        " `kvorumctl queues` to retry or delete it"
    )
    job.fail(error, Outcome.SET_ASIDE)
