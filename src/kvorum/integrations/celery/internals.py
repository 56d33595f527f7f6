"""What a worker needs from Celery and billiard beyond their documented interfaces, and why.

``tests/integration/integrations/test_celery_internals.py`` fails if a version has changed one of
these. Five more are used elsewhere, because they are not calls:

- `late_acks` reads the order of a task's attributes. Nothing else tells ``acks_late=False`` from
  the default that Celery has copied before it imported Kvorum.
- `progress` makes a task's ``on_success`` look like its own, and a process of the pool then
  rebuilds its ``__trace__``. A spawned process gets no signal before Celery builds that.
- `Dispatcher` replaces the pool's ``apply_async``. Celery derives its own class from a custom
  request class, and overrides the methods that start and finish a task.
- `Claims` wraps the consumer's ``update_strategies``. No signal tells of a task added later.
- `time_limits` replaces the prefork pool's ``on_soft_timeout`` and ``on_hard_timeout``, because a
  request is only notified of a limit and cannot postpone it.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from billiard import common
from celery import _state
from celery.worker.request import Request


class ChordSafeRequest(Request):  # type: ignore[misc]
    """A part of a chord stores its result before it is counted and sends the callback. So if it
    was interrupted, it must run again even if it has a result."""

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        info = self.delivery_info
        if info["redelivered"] and self.app.conf.worker_deduplicate_successful_tasks and self.chord:
            info["redelivered"] = False

    def _success_was_stored(self) -> Any:
        """Celery 5.7 asks this when a process has died, and then does not repeat the task."""
        is_repeatable = not self.acknowledged and self.task.reject_on_worker_lost
        return False if self.chord and is_repeatable else super()._success_was_stored()


def is_killed_greenlet(result: Any) -> bool:
    """The gevent pool reports a task that it has killed almost like a success, which has 0 here."""
    return result[0] is False


def get_context(request: Any) -> Any:
    """Return what the backend needs to fail a task's chord, chain and errbacks."""
    return request._context


def find_task(name: str) -> Any:
    """Return a task in a process of the pool, or None. ``current_app`` would change whenever a task
    creates an application."""
    app: Any = _state.default_app
    return app.tasks.get(name)


def is_process_terminating() -> bool:
    """Whether a signal has raised SystemExit in this process of the pool, and not the task."""
    return bool(common._should_have_exited[0])


def get_process_pool(pool: Any) -> Any:
    """Return billiard's pool behind a prefork pool, which enforces the time limits. Else None."""
    processes = getattr(pool, "_pool", None)
    return processes if hasattr(processes, "on_hard_timeout") else None


def get_pid(result: Any) -> int:
    """Return the process that has accepted a job of billiard's pool."""
    return int(result.worker_pids()[0])


def flush_unsent_jobs(processes: Any, flush: Callable[[], None]) -> list[Any]:
    """Flush a prefork pool, and return the results of the jobs that it has dropped.

    Celery does that when it stops or reconnects. It also drops jobs that a process has received but
    not confirmed yet, and version 5.5 even running ones. Those would run, but never be finished.
    """
    cache = processes._cache
    before = dict(cache)
    flush()
    for id, job in before.items():
        is_sent = job.accepted() or (job._write_to is not None and job._write_to.is_alive())
        if is_sent and not job.ready():
            cache[id] = job
    return [job for id, job in before.items() if id not in cache and not job.ready()]
