"""Lets the client's event loop run in a greenlet, because gevent turns threads into greenlets.

Unlike threads, greenlets share asyncio's record of the running loop, and continue in a forked
child. A second client could not start its loop, Django would refuse database queries "from an async
context", and a child would read the responses that are meant for its parent.

A real thread would avoid this, but the application's callbacks would then use gevent's objects from
the wrong thread.
"""

from __future__ import annotations

import asyncio
import os
import selectors
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, Final, TypeAlias

_AsyncioState: TypeAlias = tuple[asyncio.AbstractEventLoop | None, "asyncio.Task[Any] | None"]
_STATE_ATTRIBUTE: Final = "_kvorum_running"
"""Set on each greenlet of a client, to the `_AsyncioState` that is not in effect: the greenlet's
own while it is suspended, and that of the rest of the thread while it runs."""
_traced_main_greenlets: Final[set[object]] = set()
"""The main greenlet of each thread in which switches are traced."""


def is_threading_patched() -> bool:
    """Whether gevent has replaced threads with greenlets."""
    monkey = sys.modules.get("gevent.monkey")
    return monkey is not None and monkey.is_module_patched("threading")


def suspend_if_forked(pid: int) -> None:
    """Suspend the current greenlet forever, unless it runs in the process with this ID."""
    while os.getpid() != pid:
        sys.modules["gevent"].get_hub().switch()  # nothing switches back


def new_event_loop() -> asyncio.AbstractEventLoop:
    """Return a loop that does nothing in a forked child."""
    pid = os.getpid()

    # Defined here because gevent may replace the base class after this module was imported.
    class ForkSafeSelector(selectors.DefaultSelector):
        def select(self, timeout: float | None = None) -> list[Any]:
            ready = super().select(timeout) if os.getpid() == pid else []
            suspend_if_forked(pid)
            return ready

    return asyncio.SelectorEventLoop(ForkSafeSelector())


def isolate_asyncio_state() -> None:
    """Give the current greenlet its own running loop and current task, as a thread has."""
    greenlet = sys.modules["greenlet"]
    main = current = greenlet.getcurrent()
    while main.parent is not None:
        main = main.parent
    setattr(current, _STATE_ATTRIBUTE, _swap_asyncio_state((None, None)))
    if main in _traced_main_greenlets:
        return
    _traced_main_greenlets.add(main)
    previous_trace = greenlet.gettrace()

    def on_switch(event: str, origin_and_target: tuple[object, object]) -> None:
        for switched in origin_and_target:
            if (saved_state := getattr(switched, _STATE_ATTRIBUTE, None)) is not None:
                setattr(switched, _STATE_ATTRIBUTE, _swap_asyncio_state(saved_state))
        if previous_trace is not None:
            previous_trace(event, origin_and_target)

    greenlet.settrace(on_switch)


@contextmanager
def forward_interrupts() -> Iterator[None]:
    """Raise Ctrl-C, or the SystemExit of a signal handler, in the main greenlet instead. They hit
    whichever greenlet is running, and would only end the client's."""
    try:
        yield
    except (KeyboardInterrupt, SystemExit) as error:
        if not is_threading_patched():
            raise
        hub = sys.modules["gevent"].get_hub()
        hub.loop.run_callback(hub.parent.throw, error)


def _swap_asyncio_state(state: _AsyncioState) -> _AsyncioState:
    """Set the thread's running loop and current task, and return the previous ones. asyncio exports
    these functions for implementations of event loops."""
    old_loop = asyncio._get_running_loop()
    old_task = None if old_loop is None else asyncio.current_task(old_loop)
    if old_loop is not None and old_task is not None:
        asyncio._leave_task(old_loop, old_task)
    loop, task = state
    asyncio._set_running_loop(loop)
    if loop is not None and task is not None:
        asyncio._enter_task(loop, task)
    return old_loop, old_task
