"""The background thread of a blocking client, for everything that is held or mirrored.

It stops when the client is closed, when nothing refers to the client any more, or when the program
exits. Before that, it releases what it holds.
"""

from __future__ import annotations

import asyncio
import atexit
import logging
import os
import threading
import weakref
from collections.abc import Callable, Coroutine
from contextlib import suppress
from typing import Any, Final, Generic, TypeVar

from kvorum.client.aio.keeping import LOOK
from kvorum.client.aio.transport import Transport
from kvorum.client.blocking import greenlets
from kvorum.client.session import Session

T = TypeVar("T")

log: Final = logging.getLogger("kvorum.client")

_LAST_WORDS: Final = 3.0
"""Seconds that the thread may take to stop."""

_running: Final[dict[threading.Thread, Callable[[], object]]] = {}
"""All threads of clients in this process, each with a function that stops it."""


class Background:
    """An event loop in a thread, with its own connections. The thread has no reference to this
    object, so it can notice when nothing else has one."""

    def __init__(self, session: Session) -> None:
        self.transport = Transport(session)
        # Windows' default loop would take over the program's wakeup socket for signals.
        new_loop = (
            greenlets.new_event_loop if greenlets.are_threads() else asyncio.SelectorEventLoop
        )
        self._loop = new_loop()
        self._process = os.getpid()
        self._over = asyncio.Event()
        self._thread = threading.Thread(
            target=_serve,
            args=(self._loop, self.transport, self._over, weakref.ref(self)),
            name="kvorum-client",
            # At the end of a program, Python waits for all other threads, and only then calls
            # `end_all`, which stops this one.
            daemon=True,
        )
        self._thread.start()

    @property
    def is_here(self) -> bool:
        """Whether the thread is running. In a fork it is not, because it belongs to the parent."""
        return self._process == os.getpid() and self._thread.is_alive()

    def check_caller(self) -> None:
        """Refuse a call from this thread, which would wait for itself."""
        if threading.get_ident() == self._thread.ident:
            raise RuntimeError(
                "callbacks such as on_change run in the client's own thread and cannot use that"
                " client: do this in another thread"
            )

    def run(self, work: Callable[[], Coroutine[Any, Any, T]]) -> T:
        """Run a coroutine in the thread, and return or raise what it does. If the caller is
        interrupted, the coroutine is cancelled."""
        self.check_caller()
        errand = _Errand(work)
        try:
            self.soon(errand.begin)
            while not errand.done.acquire(timeout=LOOK):
                # The thread may have finished the work, and then stopped, since the check above.
                if not self.is_here and not errand.done.acquire(blocking=False):
                    raise RuntimeError(
                        "the client was closed, or this process was forked in the meantime"
                    )
        except BaseException:
            self.soon(errand.cancel)
            raise
        return errand.outcome()

    def soon(self, call: Callable[[], object]) -> None:
        """Have the thread call a function, unless it has stopped."""
        if self.is_here:
            with suppress(RuntimeError):
                self._loop.call_soon_threadsafe(call)

    def close(self) -> None:
        """Release everything, and wait until the thread has stopped, unless this is that thread."""
        _end(self._thread)


class Body:
    """The code that runs while something is held. ``on_lost`` runs in a separate thread, and may
    block."""

    def __init__(self, on_lost: Callable[[], object] | None) -> None:
        self._on_lost = on_lost

    def begin(self) -> None: ...

    def lose(self) -> None:
        if self._on_lost is not None:
            threading.Thread(target=self._on_lost, name="kvorum-on-lost", daemon=True).start()

    def end(self, *error: object) -> bool:
        """Return False: Python cannot interrupt a thread from outside, so the code was not
        cancelled."""
        return False


class _Errand(Generic[T]):
    """A coroutine that another thread waits for. It uses a plain lock, which no exception or fork
    can leave half updated."""

    def __init__(self, work: Callable[[], Coroutine[Any, Any, T]]) -> None:
        self.done = threading.Lock()
        self.done.acquire()
        self._work = work
        self._task: asyncio.Task[T] | None = None

    def begin(self) -> None:
        self._task = asyncio.create_task(self._work())
        self._task.add_done_callback(lambda _: self.done.release())

    def cancel(self) -> None:
        if self._task is not None:
            self._task.cancel()

    def outcome(self) -> T:
        assert self._task is not None
        if self._task.cancelled():
            raise RuntimeError("the client was closed in the meantime")
        return self._task.result()


def _serve(
    loop: asyncio.AbstractEventLoop,
    transport: Transport,
    over: asyncio.Event,
    owner: weakref.ref[Background],
) -> None:
    if greenlets.are_threads():
        greenlets.isolate()
    thread = threading.current_thread()
    _running[thread] = lambda: loop.call_soon_threadsafe(over.set)
    try:
        staying = loop.create_task(_stay(transport, over, owner))
        while not staying.done():
            with greenlets.forwarding_interrupts():
                loop.run_until_complete(staying)
        # At the end of a program, no new thread can start, but this would need one.
        with suppress(RuntimeError):
            loop.run_until_complete(loop.shutdown_default_executor())
    finally:
        loop.close()
        _running.pop(thread, None)


async def _stay(transport: Transport, over: asyncio.Event, owner: weakref.ref[Background]) -> None:
    while owner() is not None and not over.is_set():
        with suppress(TimeoutError):
            async with asyncio.timeout(LOOK):
                await over.wait()
    await transport.close()
    tasks = asyncio.all_tasks() - {asyncio.current_task()}
    for task in tasks:
        task.cancel()
    if tasks:
        await asyncio.wait(tasks, timeout=_LAST_WORDS)


def _end(thread: threading.Thread) -> None:
    with suppress(KeyError, RuntimeError):  # it has stopped
        _running[thread]()
    if thread is not threading.current_thread():
        thread.join(_LAST_WORDS)
        if thread.is_alive():
            log.warning(
                "the client's thread does not stop, probably because a callback is blocking it"
            )


@atexit.register
def end_all() -> None:
    """Stop all threads of clients before the interpreter kills them."""
    for thread in list(_running):
        _end(thread)


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_running.clear)  # the threads belong to the parent
