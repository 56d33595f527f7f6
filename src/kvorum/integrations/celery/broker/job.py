"""Decides what becomes of a task's message once the task was handed to a pool.

Celery acknowledges late only on the paths that it expects. So each way in which a pool can report
an end leads to `Job._ending`, which settles the message even if Celery's handler raises an error.
The message is put back only for a reason, and is otherwise finished:

- The task has not started, because another worker may have taken it over.
- Its process has died, or the worker has canceled it.
- Celery asks for it, as with ``Reject(requeue=True)``.
- The worker's shutdown has interrupted Celery's handler.

If a pool reports nothing, the worker is exiting, and its consumer puts the message back.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any, NamedTuple

from billiard.einfo import ExceptionInfo
from celery import states
from celery.app import trace as celery_trace
from celery.exceptions import (
    Reject,
    Terminated,
    TimeLimitExceeded,
    WorkerLostError,
    WorkerShutdown,
    WorkerTerminate,
)
from celery.worker import state

from kvorum._toolkit.task_queue.holdings import Outcome
from kvorum.integrations.celery.broker.receiver import Delivery
from kvorum.integrations.celery.broker.request import Request, get_error
from kvorum.integrations.celery.internals import (
    find_task,
    is_killed_greenlet,
    is_process_terminating,
)
from kvorum.integrations.celery.progress import Progress, start_progress, track_progress
from kvorum.integrations.celery.store import log
from kvorum.integrations.celery.time_limits import reset_table


class _Escape(NamedTuple):
    """An error that Celery has not handled in a process of the pool."""

    info: Any
    progress: Progress


class Job:
    """Stands between a request and the pool, which calls its ``on_`` methods in any thread."""

    def __init__(self, request: Request, delivery: Delivery, on_end: Callable[[Job], None]) -> None:
        self.request, self.delivery, self._on_end = request, delivery, on_end
        self.result: Any = None
        """What a prefork pool has returned for it."""
        self.has_ended = False
        self._progress = Progress()

    # Starting

    def admit(self) -> bool:
        """Return whether the task may start, and otherwise put it back. Celery holds prefetched
        tasks in timers, rate limits and the pool's own queue, and has no way to withdraw one."""
        if not (self.has_ended or self.delivery.may_start):
            name = self.request.humaninfo()
            log.info("Task %s is not started, because another worker may have it", name)
            self.end(Outcome.NOT_STARTED)
        return not self.has_ended

    def readmit(self) -> bool:
        """Like `admit`, after a wait in which the task may also have been revoked."""
        with self._putting_back_on_error():
            if self.admit() and self.request.revoked():
                self.end(Outcome.DONE)
        return not self.has_ended

    def on_accepted(self, *args: Any) -> None:
        self.delivery.set_running(not self.has_ended)
        try:
            self.request.on_accepted(*args)
        finally:
            if self.request.acknowledged:  # early, and Celery's thread may be asleep
                self.request.settle(Outcome.DONE)

    def on_dequeued(self, *args: Any) -> None:
        """Replaces `on_accepted` if the task runs in the worker's own process."""
        if self.readmit():
            with self._putting_back_on_error():
                self.on_accepted(*args)

    @contextmanager
    def _putting_back_on_error(self) -> Iterator[None]:
        """A pool would neither run the task nor report that."""
        try:
            yield
        except BaseException:
            self.end(Outcome.INTERRUPTED)
            raise

    def run_here(self, trace: Callable[..., Any], *args: Any) -> Any:
        """Report the errors that the pools without processes would swallow."""
        self._progress = start_progress()
        try:
            return None if self.has_ended else trace(*args)
        except Exception:
            return self._on_escape(ExceptionInfo())
        except (WorkerShutdown, WorkerTerminate) as error:
            if not _is_set(state.should_terminate):  # so the task has raised it
                self._on_escape(_describe_exit(repr(error)))
            raise

    # Ending

    def on_result(self, result: Any) -> None:
        request = self.request
        if self.has_ended:
            return
        if isinstance(result, _Escape):
            self._progress = result.progress
            self._on_escape(result.info)
        elif isinstance(result, ExceptionInfo):  # the task has raised SystemExit or the like
            self._on_escape(result)
        elif is_killed_greenlet(result):
            self._on_killed()
        elif result[0] and isinstance(get_error(result[1]), WorkerLostError):
            # The task has raised it, for example from `get`. Celery would take it for a death.
            with self._ending(Outcome.DONE):
                request.announce_failure(result[1])
        else:
            with self._ending():
                request.on_success(result)

    def _on_killed(self) -> None:
        if self.request.is_terminated:
            self.end(Outcome.DONE)
        elif self.request.is_canceled:
            self.end(Outcome.INTERRUPTED)
        else:
            self._on_escape(_describe_exit("GreenletExit()"))

    def _on_escape(self, info: Any) -> None:
        """The task or Celery's code around it has raised an error that Celery has not handled."""
        request, error = self.request, get_error(info)
        if isinstance(error, Reject) and error.requeue:
            with self._ending():
                request.on_failure(info)
        elif self._progress.state is None:
            self.fail(error)
        else:
            with self._ending(Outcome.DONE):
                log.error("Task %s had already ended:\n%s", request.humaninfo(), info.traceback)
                if self._progress.state == states.FAILURE:
                    request.announce_failure(info)

    def on_error(self, info: Any) -> None:
        """The task has no result, because its process is gone or has reached a hard limit."""
        request, error = self.request, get_error(info)
        # A signal for the previous task of a process can hit this one.
        is_stopped = request.is_canceled or isinstance(error, Terminated)
        if is_stopped and not (request.is_terminated or request.acknowledged):
            self.end(Outcome.INTERRUPTED)
        else:
            has_died = (
                isinstance(error, WorkerLostError | TimeLimitExceeded) and not is_worker_stopping()
            )
            with self._ending(if_requeued=Outcome.DIED if has_died else Outcome.INTERRUPTED):
                request.on_failure(info)

    def on_timeout(self, soft: bool, timeout: float) -> None:
        if soft:
            self.request.on_timeout(soft, timeout)
        else:
            with self._ending(if_requeued=Outcome.DIED):
                self.request.on_timeout(soft, timeout)

    def fail(self, error: BaseException, outcome: Outcome = Outcome.DONE) -> None:
        with self._ending(outcome):
            try:
                self.request.fail(error)
            except Exception:  # in Celery's thread, it would stop the worker
                log.exception("Cannot report the failure of task %s", self.request.humaninfo())

    def end(self, outcome: Outcome) -> None:
        with self._ending(outcome):
            pass

    @contextmanager
    def _ending(
        self, outcome: Outcome | None = None, *, if_requeued: Outcome = Outcome.INTERRUPTED
    ) -> Iterator[None]:
        """Settle the message after the block. Without an outcome, the block is Celery's handler."""
        request, self.has_ended = self.request, True
        try:
            yield
        except (WorkerShutdown, WorkerTerminate):  # for example, while it waited for the store
            outcome = Outcome.INTERRUPTED
            raise
        finally:
            asked = if_requeued if request.is_requeued else Outcome.DONE
            self.delivery.set_running(False)
            request.settle(outcome or asked)
            self._on_end(self)
            if outcome is not None:  # Celery's own bookkeeping
                state.task_ready(request)
                request.acknowledge()


def is_worker_stopping() -> bool:
    return _is_set(state.should_stop) or _is_set(state.should_terminate)


def _is_set(exit_code: object) -> bool:
    """Celery's flags for a shutdown hold the exit code, which can be 0."""
    return exit_code is not None and exit_code is not False


def _describe_exit(text: str) -> Any:
    """Return what Celery's pools without processes report for SystemExit and the like."""
    try:
        raise WorkerLostError(text)
    except WorkerLostError:
        return ExceptionInfo()


def run_in_child(table: str, trace: Any, name: str, id: str, fields: Any, *args: Any) -> Any:
    """Run a task in a process of the pool. SystemExit and the like must not end the process,
    because that would count as a death, and the task would run again."""
    reset_table(table)
    progress = start_progress()
    try:
        if (task := find_task(name)) is not None and track_progress(task):
            hostname = fields["hostname"]
            task.__trace__ = celery_trace.build_tracer(name, task, hostname=hostname, app=task.app)
        return trace(name, id, fields, *args)
    except Exception:
        return _Escape(ExceptionInfo(), progress)
    except BaseException as error:
        if is_process_terminating():
            raise
        return _Escape(_describe_exit(repr(error)), progress)
