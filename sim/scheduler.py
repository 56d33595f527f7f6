"""A discrete-event scheduler. Everything in a simulation runs from its queue.

No real clock is used, and all randomness derives from one generator, so a seed always produces the
same run.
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
"""The wall-clock time at the start of every run."""

_Args = TypeVarTuple("_Args")


class ScheduledEventHandle:
    """A scheduled event. ``process`` is None for the simulator's own events."""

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
        """Return the scheduled time on the event loop's clock, as asyncio expects."""
        return self._when if self.process is None else self.process.to_local_time(self._when)

    def __repr__(self) -> str:
        return f"<Handle {self._callback!r}{' cancelled' if self._cancelled else ''}>"


class EventScheduler:
    """The simulated clock and event queue. ``now`` is the number of seconds since the start of the
    run.

    ``after_event(process)`` is called whenever a process has handled an event. ``failures``
    collects unhandled errors. Killed processes stay in ``processes``, because the garbage collector
    could otherwise run their tasks' cleanup code in the middle of an unrelated event.
    """

    def __init__(self, seed: int) -> None:
        self.now = 0.0
        self.random = random.Random(seed)
        self.current_process: SimProcess | None = None
        self.event_count = 0
        self.failures: list[str] = []
        self.processes: list[SimProcess] = []
        self.after_event: Callable[[SimProcess], None] = lambda process: None
        self._timers: list[tuple[float, int, ScheduledEventHandle]] = []
        self._ready: deque[ScheduledEventHandle] = deque()
        self._sequence = 0

    def derive_random(self, name: str) -> random.Random:
        """Return a separate random generator for a component, so that its random choices do not
        affect other components."""
        return random.Random(f"{self.random.random()} {name}")

    # Scheduling

    def call_soon(
        self,
        callback: Callable[..., object],
        *args: Any,
        process: SimProcess | None = None,
        context: Context | None = None,
    ) -> ScheduledEventHandle:
        """Schedule a callback at the current time, after the events that are already ready."""
        handle = ScheduledEventHandle(callback, args, process, self.now, context)
        self._ready.append(handle)
        return handle

    def call_later(
        self,
        delay: float,
        callback: Callable[[*_Args], object],
        *args: *_Args,
        process: SimProcess | None = None,
        context: Context | None = None,
    ) -> ScheduledEventHandle:
        """Schedule a callback ``delay`` seconds from now."""
        when = self.now + max(0.0, delay)
        handle = ScheduledEventHandle(callback, args, process, when, context)
        self._sequence += 1
        heappush(self._timers, (when, self._sequence, handle))
        return handle

    def prepend_events(self, handles: Sequence[ScheduledEventHandle]) -> None:
        """Schedule events at the current time, ahead of all others."""
        self._ready.extendleft(reversed(handles))

    # Running

    def run_until(self, when: float, should_stop: Callable[[], bool] = lambda: False) -> None:
        """Run events until the clock reaches ``when`` or ``should_stop`` returns True."""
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

    def dispatch(self, handle: ScheduledEventHandle) -> None:
        """Run an event, unless it is canceled or its process is dead. Defer it if the process is
        paused."""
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
        # This is the hot path, so `enter_process_context` and `exit_process_context` are inlined.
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
    """Set ``process`` as the current process, and its event loop as the running loop."""
    scheduler.current_process = process
    _set_running_loop(process.loop)


def exit_process_context(scheduler: EventScheduler) -> None:
    """Clear the current process and the running event loop."""
    scheduler.current_process = None
    _set_running_loop(None)
