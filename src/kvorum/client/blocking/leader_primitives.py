"""Runs the function of a leader job in a thread."""

from __future__ import annotations

import asyncio
import multiprocessing.util
import os
import sys
import threading
from collections.abc import Callable
from contextlib import nullcontext, suppress
from functools import cache
from importlib import import_module
from inspect import iscoroutinefunction
from typing import Final

from kvorum.client import django_support
from kvorum.client.aio.retry_tasks import log
from kvorum.client.blocking import gevent_support
from kvorum.client.validation import check_callback

# The client's thread would import these later, for TLS and for some errors. If the application
# forked at that moment, the child would inherit the module's lock, and could never import it.
import_module("encodings.idna")
import_module("urllib.parse")

_job_stoppers: Final[list[Callable[[], bool]]] = []


def wait_for_stop(flag: threading.Event, timeout: float) -> bool:
    """Wait up to this many seconds for the flag, and return whether it is set."""
    pid = os.getpid()
    is_set = flag.wait(min(timeout, threading.TIMEOUT_MAX))
    if gevent_support.is_threading_patched():
        gevent_support.suspend_if_forked(pid)  # the function must not clean up in the child, too
    return is_set


def check_function(function: object) -> None:
    """Raise TypeError unless the function can run in a thread."""
    if not callable(function):
        raise TypeError(f"function must be a function, not {function!r}")
    if iscoroutinefunction(function):
        raise TypeError(f"function is async, so it requires an AsyncClient: {function!r}")
    check_callback("function", function)
    if not getattr(sys.modules.get("uwsgi"), "has_threads", True):
        raise RuntimeError("the function needs a thread: start uWSGI with --enable-threads")


isolate_django = nullcontext
"""The function's thread has its own connections anyway."""


def close_django_connections() -> None:
    if close := django_support.get_closer():
        close()


def start_function(
    function: Callable[[], bool], name: str
) -> tuple[asyncio.Future[bool], Callable[[], object]]:
    """Start the function. Return its future result, and a function that does nothing, because
    Python cannot interrupt a thread."""
    loop, pid = asyncio.get_running_loop(), os.getpid()
    result: asyncio.Future[bool] = loop.create_future()

    def run() -> None:
        is_complete = False
        try:
            with gevent_support.forward_interrupts():
                is_complete = function()
        except BaseException:  # such as SystemExit, which would end the thread silently
            log.exception("%s has failed", name)
        if os.getpid() == pid:
            with suppress(RuntimeError):  # the client was closed in the meantime
                loop.call_soon_threadsafe(result.set_result, is_complete)

    _register_multiprocessing_hook(pid)
    # It must not keep the application from exiting once ``stop_timeout`` has passed.
    threading.Thread(target=run, name=name, daemon=True).start()
    return result, lambda: None


def call_at_exit(stop_jobs: Callable[[], bool]) -> None:
    """``stop_jobs`` returns whether there were any."""
    _job_stoppers.append(stop_jobs)


def _stop_jobs_at_exit() -> None:
    pool_threads = {*thread_pools._threads_queues, *process_pools._threads_wakeups}
    if any(stop_jobs() for stop_jobs in _job_stoppers):
        for thread in set(threading.enumerate()) - pool_threads - {threading.main_thread()}:
            if not thread.daemon:
                log.warning(
                    "the leader jobs have stopped with the main thread, but %s is still running."
                    " To keep them, let the main thread wait for it",
                    thread.name,
                )


@cache
def _register_multiprocessing_hook(pid: int) -> None:
    """A process that multiprocessing has started waits for its children before any other hook."""
    if multiprocessing.parent_process() is not None:
        multiprocessing.util.Finalize(None, _stop_jobs_at_exit, exitpriority=100)


# Ordinary exit handlers are too late: Python first waits for pools, and multiprocessing for its
# children, and those may be waiting for a job's signal. The hook registered last runs first.
with suppress(RuntimeError):  # the main thread has already ended
    thread_pools = import_module("concurrent.futures.thread")
    process_pools = import_module("concurrent.futures.process")
    threading._register_atexit(_stop_jobs_at_exit)  # type: ignore[attr-defined]
