"""Runs the function of a leader job in a thread."""

from __future__ import annotations

import asyncio
import os
import threading

# The client's thread needs this module for some errors. If the application forks while another
# thread imports a module, the child inherits the module's lock, and can never import it.
import urllib.parse  # noqa: F401
from collections.abc import Callable
from contextlib import suppress
from inspect import iscoroutinefunction

from kvorum.client.aio.retry_tasks import log
from kvorum.client.blocking import gevent_support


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

    # Python waits for all other threads before it runs the exit handler that signals this one.
    threading.Thread(target=run, name=name, daemon=True).start()
    return result, lambda: None
