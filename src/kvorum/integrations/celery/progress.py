"""Tracks how far a task has come in the process that runs it.

Celery has no signal at the end of a task's function, and the task's hooks come between the storing
of its outcome and the next signal. So this wraps the task's methods, as ``autoretry_for`` does.
"""

from __future__ import annotations

from collections.abc import Callable
from contextvars import ContextVar
from dataclasses import dataclass
from functools import wraps
from inspect import iscoroutinefunction
from typing import Any, Final

from celery import states
from celery.app.trace import task_has_custom

_FINAL_CALLS: Final = ("retry", "replace")
"""A task calls these itself, but they end it."""
_HOOKS: Final = {
    "on_success": states.SUCCESS,
    "on_failure": states.FAILURE,
    "on_retry": states.RETRY,
}


@dataclass
class Progress:
    is_in_own_code: bool | None = None
    """None before the task's function has started."""
    state: str | None = None
    """The outcome that Celery has stored and acted on."""


_current: Final = ContextVar[Progress | None]("progress", default=None)


def start_progress() -> Progress:
    """Call this in the thread or greenlet that is about to run a task."""
    _current.set(progress := Progress())
    return progress


def is_task_finishing() -> bool:
    """Whether this thread runs a task whose own code has ended."""
    progress = _current.get()
    return progress is not None and progress.is_in_own_code is False


def track_progress(task: Any) -> bool:
    """Return whether the task needs a new tracer, because it was not tracked yet."""
    if getattr(task, "kvorum_is_tracked", False):
        return False
    task.kvorum_is_tracked = True
    if not task_has_custom(task, "on_success"):  # or Celery would skip it
        _declare_success_hook(type(task))
    for name in ("run", *_FINAL_CALLS, *_HOOKS):
        setattr(task, name, _track(task, name, getattr(task, name)))
    return True


def _declare_success_hook(cls: Any) -> None:
    """A copy of the inherited hook would hide that of a mixin in a subclass."""

    def on_success(task: Any, *args: Any, **kwargs: Any) -> Any:
        return super(cls, task).on_success(*args, **kwargs)

    cls.on_success = on_success


def _track(task: Any, name: str, method: Callable[..., Any]) -> Callable[..., Any]:
    def tracked(*args: Any, **kwargs: Any) -> Any:
        with _Call(task.request, name):
            return method(*args, **kwargs)

    async def tracked_coroutine(*args: Any, **kwargs: Any) -> Any:
        with _Call(task.request, name):
            return await method(*args, **kwargs)

    # A task's own `__call__` may ask the same question, to decide whether it needs an event loop.
    return wraps(method)(tracked_coroutine if iscoroutinefunction(method) else tracked)


class _Call:
    """Updates the progress before and after a call of one of a task's methods."""

    def __init__(self, request: Any, name: str) -> None:
        self._name, progress = name, _current.get()
        if request.called_directly or request.is_eager or not (progress or name == "run"):
            progress = Progress()  # which nobody reads
        self._progress = progress or start_progress()  # with another broker, nothing has started it
        self._was_in_own_code = bool(self._progress.is_in_own_code)

    def __enter__(self) -> None:
        self._progress.state = _HOOKS.get(self._name, self._progress.state)
        self._progress.is_in_own_code = self._name == "run"

    def __exit__(self, *_: object) -> None:
        self._progress.is_in_own_code = self._was_in_own_code
