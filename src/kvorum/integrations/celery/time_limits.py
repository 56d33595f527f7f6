"""Keeps a time limit from ending a task that has done its work, and only waits for the store.

Celery's limits also cover storing the result, and sending a retry or the next task of a chain. So
an outage or a full store would turn a success into a failure, and cut the chain.
"""

from __future__ import annotations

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

from celery.exceptions import SoftTimeLimitExceeded

from kvorum.integrations.celery.accepted_work import get_running_task
from kvorum.integrations.celery.internals import get_pid
from kvorum.integrations.celery.progress import is_task_finishing

T = TypeVar("T")

_GRACE_SECONDS: Final = 2.0
"""For the steps between two writes, and for the handlers that follow the last one."""
_KILL_SECONDS: Final = 0.5
"""How long a process may outlive its hard limit."""
_MAX_PID: Final = 1 << 22
"""Linux's limit. Only the pages of the table that are used take memory."""
_TABLE_BYTES: Final = 8 * _MAX_PID

_spared_until: memoryview[float] | None = None
"""By process ID, on the monotonic clock. A worker shares it with the processes of its pool."""
_table_path = ""
"""Where a process that was not forked finds that table, if the system has such a path."""


def outlast_time_limits(attempt: Callable[[], T]) -> T:
    """Make a call that waits for the store. Time limits only apply if the task's own code has made
    it. gevent's cannot be postponed, so the call is then repeated."""
    if not is_task_finishing() or get_running_task() is None:
        return attempt()
    # Another thread may be in the middle of importing it.
    limits = (
        SoftTimeLimitExceeded,
        getattr(sys.modules.get("gevent"), "Timeout", SoftTimeLimitExceeded),
    )
    _spare_until(inf)
    try:
        while True:
            with suppress(*limits):
                return attempt()
    finally:
        _spare_until(monotonic() + _GRACE_SECONDS)


def _spare_until(time: float) -> None:
    if _spared_until is not None:
        _spared_until[os.getpid() % _MAX_PID] = time


def create_table() -> None:
    """Call this before the worker creates its pool."""
    global _table_path
    if _spared_until is not None:
        return
    descriptor = -1
    if sys.platform == "linux":
        descriptor = os.memfd_create("kvorum-time-limits")
        os.ftruncate(descriptor, _TABLE_BYTES)
        _table_path = f"/proc/{os.getpid()}/fd/{descriptor}"
    _map_table(descriptor)


def get_table_path() -> str:
    return _table_path


def reset_table(table_path: str) -> None:
    """Call this in a process of the pool, before each task. A spawned one has inherited nothing."""
    if _spared_until is None:
        with suppress(OSError), open(table_path, "r+b") as file:
            _map_table(file.fileno())
    _spare_until(0.0)


def _map_table(descriptor: int) -> None:
    global _spared_until
    _spared_until = memoryview(mmap.mmap(descriptor, _TABLE_BYTES)).cast("d")


def adjust_time_limits(processes: Any, timer: Any) -> None:
    """Make a prefork pool spare the processes that are in `outlast_time_limits`, and no others."""
    soft, hard = processes.on_soft_timeout, partial(_kill_in_time, processes.on_hard_timeout)
    processes.on_soft_timeout = partial(_enforce_unless_spared, soft, timer)
    processes.on_hard_timeout = partial(_enforce_unless_spared, hard, timer)


def _enforce_unless_spared(enforce: Callable[[Any], None], timer: Any, job: Any) -> None:
    assert _spared_until is not None
    if job.ready():
        return
    if monotonic() < _spared_until[get_pid(job) % _MAX_PID]:
        timer.call_after(_GRACE_SECONDS, _enforce_unless_spared, (enforce, timer, job))
    else:
        enforce(job)


def _kill_in_time(enforce: Callable[[Any], None], job: Any) -> None:
    """Celery only kills the process once it has stored the failure. If that takes long, the task
    would go on, and could succeed although its errbacks are called."""

    def kill() -> None:
        with suppress(ProcessLookupError):
            os.kill(get_pid(job), signal.SIGKILL)

    killer = Timer(_KILL_SECONDS, kill)
    killer.start()
    try:
        enforce(job)
    finally:
        killer.cancel()
