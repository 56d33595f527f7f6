"""Keeps a time limit from ending a task that has done its work, and only waits for the store.

Celery's limits also cover storing the result, and sending a retry or the next task of a chain. So
an outage or a full store would turn a success into a failure, and cut the chain.
"""

from __future__ import annotations

import inspect
import mmap
import os
import signal
import sys
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from math import inf
from threading import Timer
from time import monotonic
from typing import Any, Final, TypeVar

from celery import Task, signals
from celery.exceptions import SoftTimeLimitExceeded

from kvorum.integrations.celery.accepted_work import get_running_task

T = TypeVar("T")

_GRACE_SECONDS: Final = 2.0
"""For the steps between two writes, and for the handlers that follow the last one."""
_KILL_SECONDS: Final = 0.5
"""How long a process may outlive its hard limit."""
_MAX_PID: Final = 1 << 22
"""Linux's limit. Only the pages of the table that are used take memory."""
_FINAL_CALLS: Final = (Task.retry.__code__, Task.replace.__code__)
"""A task calls these itself, but they end it."""

_spared_until: memoryview[float] | None = None
"""By process ID, on the monotonic clock. A worker shares it with the processes that it forks."""


def outlast_time_limits(attempt: Callable[[], T]) -> T:
    """Make a call that waits for the store. Time limits only apply if the task's own code has made
    it. gevent's cannot be postponed, so the call is then repeated."""
    if not _is_task_finishing():
        return attempt()
    gevent = sys.modules.get("gevent")
    limits = (SoftTimeLimitExceeded, gevent.Timeout) if gevent else (SoftTimeLimitExceeded,)
    _spare_until(inf)
    try:
        while True:
            with suppress(*limits):
                return attempt()
    finally:
        _spare_until(monotonic() + _GRACE_SECONDS)


def _is_task_finishing() -> bool:
    """Celery has no signal between the end of a task's function and these writes."""
    task = get_running_task()
    if task is None or (own_code := getattr(task.run, "__code__", None)) is None:
        return False
    frame = inspect.currentframe()
    while frame is not None and not any(frame.f_code is code for code in _FINAL_CALLS):
        if frame.f_code is own_code:
            return False
        frame = frame.f_back
    return True


def _spare_until(time: float) -> None:
    if _spared_until is not None:
        _spared_until[os.getpid() % _MAX_PID] = time


def _on_task_start(**_: Any) -> None:
    _spare_until(0.0)


def prepare_for_forks() -> None:
    """Call this in a worker, before it creates its pool."""
    global _spared_until
    if _spared_until is None:
        _spared_until = memoryview(mmap.mmap(-1, 8 * _MAX_PID)).cast("d")
        signals.task_prerun.connect(_on_task_start)


def adjust_time_limits(pool: Any, timer: Any) -> None:
    """Make a prefork pool spare the processes that are in `outlast_time_limits`, and no others."""
    processes: Any = getattr(pool, "_pool", None)
    if hasattr(processes, "on_hard_timeout"):
        soft, hard = processes.on_soft_timeout, partial(_kill_in_time, processes.on_hard_timeout)
        processes.on_soft_timeout = partial(_enforce_unless_spared, soft, timer)
        processes.on_hard_timeout = partial(_enforce_unless_spared, hard, timer)


def _enforce_unless_spared(enforce: Callable[[Any], None], timer: Any, job: Any) -> None:
    assert _spared_until is not None
    if job.ready():
        return
    if monotonic() < _spared_until[job._worker_pid % _MAX_PID]:
        timer.call_after(_GRACE_SECONDS, _enforce_unless_spared, (enforce, timer, job))
    else:
        enforce(job)


def _kill_in_time(enforce: Callable[[Any], None], job: Any) -> None:
    """Celery only kills the process once it has stored the failure. If that takes long, the task
    would go on, and could succeed although its errbacks are called."""

    def kill() -> None:
        with suppress(ProcessLookupError):
            os.kill(job._worker_pid, signal.SIGKILL)

    killer = Timer(_KILL_SECONDS, kill)
    killer.start()
    try:
        enforce(job)
    finally:
        killer.cancel()
