"""Makes a task that calls ``sys.exit`` fail, as it would with early acknowledgments.

Celery takes that for the loss of a process. With prefork, the task would run again and again, and
with threads or gevent, it would never be acknowledged.
"""

from __future__ import annotations

from asyncio import CancelledError
from collections.abc import Callable
from functools import wraps
from typing import Any

from billiard import common
from celery import Celery
from celery.exceptions import WorkerShutdown, WorkerTerminate


def make_exits_fail(app: Celery) -> None:
    for task in app.tasks.values():
        task.run = _fail_on_exit(task, task.run)  # as Celery does for `autoretry_for`


def _fail_on_exit(task: Any, run: Callable[..., Any]) -> Callable[..., Any]:
    @wraps(run)
    def run_or_fail(*args: Any, **kwargs: Any) -> Any:
        try:
            return run(*args, **kwargs)
        except (SystemExit, KeyboardInterrupt, CancelledError) as error:
            if task.request.called_directly or task.request.is_eager or _is_shutdown(error):
                raise
            raise RuntimeError(f"the task has raised {error!r}") from error

    return run_or_fail


def _is_shutdown(error: BaseException) -> bool:
    """Whether the handler of a signal has raised it, and not the task."""
    return isinstance(error, WorkerShutdown | WorkerTerminate) or common._should_have_exited[0]
