"""Time, and what happens in it: everything that a simulation does is an event of one queue.

Nothing here looks at a real clock, and all chance comes from one generator, so that a seed gives
the same run every time.
"""

from __future__ import annotations

import random
from asyncio import _set_running_loop
from collections import deque
from collections.abc import Callable, Sequence
from contextvars import Context
from heapq import heappop, heappush
from typing import TYPE_CHECKING, Any, Final, TypeVarTuple

if TYPE_CHECKING:
    from sim.process import SimProcess

START_UNIX_TIME: Final = 1_700_000_000.0
"""The wall clock's time at the start of every run."""

_Args = TypeVarTuple("_Args")


class EventHandle:
    """An event that waits. ``process`` None: it belongs to the world itself."""

    __slots__ = ("_args", "_callback", "_cancelled", "_context", "_when", "process")

    def __init__(
        self,
        callback: Callable[..., object],
        args: tuple[Any, ...],
        process: SimProcess | None,
        when: float,
        context: Context | None = None,
    ) -> None:
        self._callback = callback
        self._args = args
        self._cancelled = False
        self._context = context
        self._when = when
        self.process = process

    def cancel(self) -> None:
        self._cancelled = True

    def cancelled(self) -> bool:
        return self._cancelled

    def when(self) -> float:
        """In the loop's own time, as asyncio wants it."""
        return self._when if self.process is None else self.process.to_local_time(self._when)

    def __repr__(self) -> str:
        return f"<Handle {self._callback!r}{' cancelled' if self._cancelled else ''}>"


class EventScheduler:
    """The clock and the queue. ``now`` is in seconds from the start of the run.

    ``current_process`` is the process whose code is running. ``after_event`` is called with a process after
    each of its events. ``failures`` gets whatever code let escape. ``processes`` keeps all that
    there were: were an ended one's tasks collected, what they do at their end would happen in the
    middle of something else.
    """

    def __init__(self, seed: int) -> None:
        self.now = 0.0
        self.random = random.Random(seed)
        self.current_process: SimProcess | None = None
        self.event_count = 0
        self.failures: list[str] = []
        self.processes: list[SimProcess] = []
        self.after_event: Callable[[SimProcess], None] = lambda process: None
        self._timers: list[tuple[float, int, EventHandle]] = []
        self._ready: deque[EventHandle] = deque()
        self._sequence = 0

    def derive_random(self, name: str) -> random.Random:
        """A generator of its own for a part, so that its draws do not move those of the others."""
        return random.Random(f"{self.random.random()} {name}")

    # Scheduling

    def call_soon(
        self,
        callback: Callable[..., object],
        *args: Any,
        process: SimProcess | None = None,
        context: Context | None = None,
    ) -> EventHandle:
        """At this very moment, after what was asked for before."""
        handle = EventHandle(callback, args, process, self.now, context)
        self._ready.append(handle)
        return handle

    def call_later(
        self,
        delay: float,
        callback: Callable[[*_Args], object],
        *args: *_Args,
        process: SimProcess | None = None,
        context: Context | None = None,
    ) -> EventHandle:
        """``delay`` seconds from now."""
        when = self.now + max(0.0, delay)
        handle = EventHandle(callback, args, process, when, context)
        self._sequence += 1
        heappush(self._timers, (when, self._sequence, handle))
        return handle

    def prepend_events(self, handles: Sequence[EventHandle]) -> None:
        """At this very moment, before all that waits."""
        self._ready.extendleft(reversed(handles))

    # Running

    def run_until(self, when: float, should_stop: Callable[[], bool] = lambda: False) -> None:
        """Let everything happen that happens before ``when``, or until ``should_stop``."""
        while not should_stop():
            if self._ready:
                self.dispatch(self._ready.popleft())
            elif self._timers and self._timers[0][0] <= when:
                due, _, handle = heappop(self._timers)
                self.now = max(self.now, due)
                self.dispatch(handle)
            else:
                self.now = max(self.now, when)
                return

    def dispatch(self, handle: EventHandle) -> None:
        """Let an event happen."""
        process = handle.process
        if handle._cancelled or (process is not None and not process.alive):
            return
        if process is not None and process.paused_until > self.now:
            process.deferred_events.append(handle)
            return
        self.event_count += 1
        if process is None:
            handle._callback(*handle._args)
            return
        # `enter_process_context`, and below `exit_process_context`: written out, as everything passes here.
        self.current_process = process
        _set_running_loop(process.loop)
        try:
            if handle._context is None:
                handle._callback(*handle._args)
            else:
                handle._context.run(handle._callback, *handle._args)
        except Exception as error:
            process.loop.report_failure(f"an exception in a callback: {error!r}", error)
        finally:
            self.current_process = None
            _set_running_loop(None)
        if process.alive:
            self.after_event(process)


def enter_process_context(process: SimProcess, scheduler: EventScheduler) -> None:
    """What runs from here on is code of ``process``."""
    scheduler.current_process = process
    _set_running_loop(process.loop)


def exit_process_context(scheduler: EventScheduler) -> None:
    """What runs from here on is code of nobody."""
    scheduler.current_process = None
    _set_running_loop(None)
