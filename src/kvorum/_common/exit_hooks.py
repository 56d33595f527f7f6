"""Runs Kvorum's cleanup after the application's ``atexit`` handlers, so they can use a store.

An ordinary handler would run before those that were registered earlier, and not at all if the store
is first opened inside a handler. But once CPython has called all handlers, it drops its references
to them, also to those that came too late to be called. Threads and imports still work at that
point, so the cleanup runs in the finalizer of a handler.
"""

from __future__ import annotations

import atexit
import sys
from collections.abc import Callable
from contextlib import ExitStack
from enum import IntEnum
from typing import Final


class Stage(IntEnum):
    """Clients come first, because they need a member to release their locks and leases."""

    CLIENTS = 1
    MEMBERS = 2


_hooks: Final[dict[Callable[[], object], Stage]] = {}


def register(hook: Callable[[], object], stage: Stage) -> None:
    """Call ``hook`` once when the program exits. Within a stage, the newest hook runs first."""
    _hooks[hook] = stage
    if not _Trigger.is_registered:
        _Trigger.is_registered = True
        atexit.register(_Trigger())


def unregister(hook: Callable[[], object]) -> None:
    _hooks.pop(hook, None)


class _Trigger:
    """A handler to which only ``atexit`` refers."""

    is_registered = False
    _was_called = False

    def __call__(self) -> None:
        self._was_called = True

    def __del__(self) -> None:
        # If Python code drops a handler without calling it, the program is not exiting:
        # multiprocessing does that at the start of a child.
        try:
            if self._was_called or sys._getframe().f_back is None:
                _run_hooks()
        finally:
            _Trigger.is_registered = False


def _run_hooks() -> None:
    # The stack runs its functions from last to first, even after an error or Ctrl-C in one of them.
    with ExitStack() as stack:
        for hook, _ in sorted(_hooks.copy().items(), key=lambda item: -item[1]):
            unregister(hook)
            stack.callback(hook)
