"""The background thread of a blocking client, for everything that is held or mirrored.

It stops when the client is closed, when nothing refers to the client any more, or when the
application exits. Before that, it releases what it holds.
"""

from __future__ import annotations

import asyncio
import logging
import os
import sys
import threading
import weakref
from collections.abc import Callable, Coroutine
from contextlib import suppress
from typing import Any, Final, Generic, TypeVar

from kvorum._common import exit_hooks
from kvorum._common.per_process import PerProcess
from kvorum.client.aio.keeper import OWNER_POLL_SECONDS
from kvorum.client.aio.transport import Transport
from kvorum.client.blocking import gevent_support
from kvorum.client.session import SharedConnectionState

T = TypeVar("T")

log: Final = logging.getLogger("kvorum.client")

_STOP_TIMEOUT_SECONDS: Final = 3.0
"""Seconds that the thread may take to stop."""

_running_threads: Final = PerProcess(dict[threading.Thread, Callable[[], object]])
"""All threads of clients in this process, each with a function that stops it."""


class BackgroundRunner:
    """An event loop in a thread, with its own connections. The thread has no reference to this
    object, so it can notice when nothing else has one."""

    def __init__(self, session: SharedConnectionState) -> None:
        self.transport = Transport(session)
        # Windows' default loop would take over the application's wakeup socket for signals.
        new_loop = (
            gevent_support.new_event_loop
            if gevent_support.is_threading_patched()
            else asyncio.SelectorEventLoop
        )
        self._loop = new_loop()
        self._pid = os.getpid()
        self._stop_event = asyncio.Event()
        self._thread = threading.Thread(
            target=_run_event_loop,
            args=(self._loop, self.transport, self._stop_event, weakref.ref(self)),
            name="kvorum-client",
            # At the end of an application, Python waits for all other threads, and only then calls
            # `_stop_all_threads`, which stops this one.
            daemon=True,
        )
        exit_hooks.register(_stop_all_threads, exit_hooks.Stage.CLIENTS)
        self._thread.start()

    @property
    def is_in_original_process(self) -> bool:
        """Whether the thread is running. In a fork it is not, because it belongs to the parent."""
        # Not `Thread.is_alive`, which stays false after an interrupt in it.
        return self._pid == os.getpid() and not self._loop.is_closed()

    @property
    def can_wait(self) -> bool:
        """Whether the caller can wait for background work without blocking it."""
        return threading.get_ident() != self._thread.ident

    def check_not_own_thread(self) -> None:
        """Refuse a call from this thread, which would wait for itself."""
        if not self.can_wait:
            raise RuntimeError(
                "callbacks such as on_change run in the client's own thread and cannot use that"
                " client: do this in another thread"
            )

    def run(self, func: Callable[[], Coroutine[Any, Any, T]]) -> T:
        """Run a coroutine in the thread, and return or raise what it does. If the caller is
        interrupted, the coroutine is cancelled."""
        self.check_not_own_thread()
        task = _CrossThreadTask(func)
        try:
            self.call_soon(task.start)
            while not task.done.acquire(timeout=OWNER_POLL_SECONDS):
                # The thread may have finished the work, and then stopped, since the check above.
                if not self.is_in_original_process and not task.done.acquire(blocking=False):
                    raise RuntimeError(
                        "the client was closed, or this process was forked in the meantime"
                    )
        except BaseException:
            self.call_soon(task.cancel)
            raise
        return task.result()

    def call_soon(self, callback: Callable[[], object]) -> None:
        """Schedule a callback in the thread, unless the thread has stopped."""
        if self.is_in_original_process:
            with suppress(RuntimeError):
                self._loop.call_soon_threadsafe(callback)

    def close(self) -> None:
        """Release everything, and wait until the thread has stopped, unless this is that thread."""
        _stop_thread(self._thread)


class LeaseLossScope:
    """The scope of the code that runs while a resource is held. ``on_lost`` runs in a separate
    thread, and may block."""

    def __init__(self, on_lost: Callable[[], object] | None) -> None:
        self._on_lost = on_lost

    def enter(self) -> None: ...

    def notify_lost(self) -> None:
        if self._on_lost is not None:
            threading.Thread(target=self._on_lost, name="kvorum-on-lost", daemon=True).start()

    def exit(self, *exc_info: object) -> bool:
        """Return False: Python cannot interrupt a thread from outside, so the code was not
        cancelled."""
        return False


class _CrossThreadTask(Generic[T]):
    """A coroutine that another thread waits for. It uses a plain lock, which no exception or fork
    can leave half updated."""

    def __init__(self, func: Callable[[], Coroutine[Any, Any, T]]) -> None:
        self.done = threading.Lock()
        self.done.acquire()
        self._func = func
        self._task: asyncio.Task[T] | None = None

    def start(self) -> None:
        self._task = asyncio.create_task(self._func())
        self._task.add_done_callback(lambda _: self.done.release())

    def cancel(self) -> None:
        if self._task is not None:
            self._task.cancel()

    def result(self) -> T:
        assert self._task is not None
        if self._task.cancelled():
            raise RuntimeError("the client was closed in the meantime")
        return self._task.result()


def _run_event_loop(
    loop: asyncio.AbstractEventLoop,
    transport: Transport,
    stop_event: asyncio.Event,
    owner: weakref.ref[BackgroundRunner],
) -> None:
    if gevent_support.is_threading_patched():
        gevent_support.isolate_asyncio_state()
    thread = threading.current_thread()
    _running_threads()[thread] = lambda: loop.call_soon_threadsafe(stop_event.set)
    try:
        main_task = loop.create_task(_run_until_stopped(transport, stop_event, owner))
        while not main_task.done():
            with gevent_support.forward_interrupts():
                loop.run_until_complete(main_task)
        # At the end of an application, no new thread can start, but this would need one.
        with suppress(RuntimeError):
            loop.run_until_complete(loop.shutdown_default_executor())
    finally:
        loop.close()
        _running_threads().pop(thread, None)


async def _run_until_stopped(
    transport: Transport, stop_event: asyncio.Event, owner: weakref.ref[BackgroundRunner]
) -> None:
    while owner() is not None and not stop_event.is_set():
        with suppress(TimeoutError):
            async with asyncio.timeout(OWNER_POLL_SECONDS):
                await stop_event.wait()
    await transport.close()
    tasks = asyncio.all_tasks() - {asyncio.current_task()}
    for task in tasks:
        task.cancel()
    if tasks:
        await asyncio.wait(tasks, timeout=_STOP_TIMEOUT_SECONDS)


def _stop_thread(thread: threading.Thread) -> None:
    with suppress(KeyError, RuntimeError):  # it has stopped
        _running_threads()[thread]()
    if thread is not threading.current_thread():
        thread.join(_STOP_TIMEOUT_SECONDS)
        if thread.is_alive():
            log.warning(
                "the client's thread does not stop, probably because a callback is blocking it"
            )


def _stop_all_threads() -> None:
    """Stop all client threads before the interpreter kills them."""
    # Leader jobs come first, because their functions may use any client until they return.
    if jobs := sys.modules.get("kvorum.client.blocking.leader_job"):
        jobs.stop_jobs()
    for thread in list(_running_threads()):
        _stop_thread(thread)
