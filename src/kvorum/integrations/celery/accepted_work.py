"""Tells the work on an accepted task, which waits for the store, from callers that must not."""

from __future__ import annotations

import os
import sys
from typing import Any

from celery import signals
from celery._state import _get_active_apps, _task_stack

from kvorum.integrations.celery.progress import track_progress

_worker_pid: int | None = None
"""The main process of the worker that this process is, or was forked from."""


def connect_signals() -> None:
    """A worker that a test runs in a thread does not send the first signal, which is right, because
    its process is also a sender. A pool's processes and an embedded beat inherit the answer."""
    signals.celeryd_after_setup.connect(_on_worker_setup)
    signals.beat_embedded_init.connect(_on_embedded_beat)
    if _list_worker_apps():
        _on_worker_setup()


def _list_worker_apps() -> list[Any]:
    """If Kvorum is only the result backend, Celery may import it after that signal."""
    if "celery.apps.worker" not in sys.modules:
        return []
    return [app for app in list(_get_active_apps()) if app.loader.worker_initialized]


def _on_worker_setup(**_: Any) -> None:
    global _worker_pid
    _worker_pid = os.getpid()
    for app in filter(_names_kvorum, _list_worker_apps()):
        for task in app.tasks.values():
            track_progress(task)


def _names_kvorum(app: Any) -> bool:
    """The command ``celery`` imports Kvorum for all applications, even those that never use it."""
    names = app.backend_cls, app.conf.result_backend, app.conf.broker_write_url
    return bool(app.conf.get("kvorum_url")) or any("kvorum" in str(name) for name in names)


def _on_embedded_beat(**_: Any) -> None:
    global _worker_pid
    _worker_pid = None


def get_running_task() -> Any:
    """Return the task that a worker is running in this thread, or None. One that is called
    directly or eagerly does not count, because a web process can do that."""
    for task in _task_stack.stack:
        request = task.request_stack.stack[0] if task.request_stack.stack else task.request
        if not request.called_directly and not request.is_eager:
            return task
    return None


def is_in_task() -> bool:
    """Whether the caller is a running task, or another thread in a process of the pool."""
    return _worker_pid not in (None, os.getpid()) or get_running_task() is not None


def is_accepted_work() -> bool:
    """Whether the caller works for a task that was accepted: in the task, in a thread that it has
    started, or in the worker's main process, which sends the errbacks of tasks that it ends."""
    return _worker_pid is not None or get_running_task() is not None
