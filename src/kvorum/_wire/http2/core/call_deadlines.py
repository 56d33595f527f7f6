"""Track the deadlines of many calls with a single timer.

Calls with similar deadlines share a slot, and expire together when it has passed. A call that ends
earlier is removed from its slot, but the slot stays in the heap until its time. There are at most a
few thousand slots, because longer timeouts use coarser ones. The caller provides the clock.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from heapq import heappop, heappush
from typing import Any, Final, Protocol

from kvorum._common.errors import ErrorReporter

_TICKS_PER_SECOND: Final = 200  # calls expire at most 5 ms, or 1.6% of their timeout, late
_FINE_BITS: Final = 7  # timeouts below 128 ticks have one slot per tick
_MAX_EXPIRIES_PER_ITERATION: Final = 256


class ExpirableCall(Protocol):
    """A call of a client or server. When it ends, it removes itself from ``slot``."""

    slot: set[Any] | None

    def expire(self) -> None: ...


class CallDeadlineQueue:
    """Calls ``set_timer(when)`` when the timer must fire earlier than currently set. When it fires,
    the owner calls ``pop_expired``, and expires every call that this returns."""

    def __init__(self, set_timer: Callable[[float], None]) -> None:
        self._slots: dict[int, set[ExpirableCall]] = {}
        self._heap: list[int] = []
        self._set_timer_callback = set_timer

    def add(self, call: ExpirableCall, now: float, timeout: float) -> None:
        """Add the call to the first slot that ends after its deadline."""
        deadline = now + timeout
        # For example, a timeout of 10 s is 2,000 ticks, which has 11 bits: 4 more than a fine one.
        # So its slots are 2**4 ticks, or 80 ms, wide.
        coarse_bits = max(0, int(timeout * _TICKS_PER_SECOND).bit_length() - _FINE_BITS)
        # The end of the slot, not its start, because a call may expire slightly late, but never
        # early.
        tick = ((int(deadline * _TICKS_PER_SECOND) >> coarse_bits) + 1) << coarse_bits
        slot = self._slots.get(tick)
        if slot is None:
            slot = self._slots[tick] = set()
            heappush(self._heap, tick)
            if self._heap[0] == tick:
                self._set_timer_callback(tick / _TICKS_PER_SECOND)
        slot.add(call)
        call.slot = slot

    @property
    def next_due(self) -> float | None:
        """When the timer must fire next, or None if there is no slot."""
        return self._heap[0] / _TICKS_PER_SECOND if self._heap else None

    def pop_expired(self, now: float) -> list[ExpirableCall]:
        """Remove and return the calls whose slots have passed, earliest slot first."""
        heap = self._heap
        expired: list[ExpirableCall] = []
        while heap and heap[0] <= now * _TICKS_PER_SECOND:
            # A slot can be empty by now. Removing it from the heap with its last call would require
            # a search for each call.
            expired += self._slots.pop(heappop(heap))
        return expired


class TimerSource(Protocol):
    """The part of an event loop that handles time."""

    def time(self) -> float: ...

    def call_at(self, when: float, callback: Callable[[], None], /) -> Any:
        """Schedule a callback for a loop time. The result has a method ``cancel``."""


class CallDeadlineTimer(CallDeadlineQueue):
    """Deadlines with a timer of an event loop. ``report`` receives exceptions that a call raises
    when it expires, so that the other calls still expire."""

    def __init__(self, loop: TimerSource, report: ErrorReporter) -> None:
        super().__init__(self._set_timer)
        self._loop = loop
        self._report = report
        self._timer: Any = None
        self._expired: deque[ExpirableCall] = deque()

    def _set_timer(self, when: float) -> None:
        self.stop()
        self._timer = self._loop.call_at(when, self._on_timer)

    def _on_timer(self) -> None:
        self._timer = None
        now, expired = self._loop.time(), self._expired
        expired.extend(self.pop_expired(now))
        for _ in range(min(len(expired), _MAX_EXPIRIES_PER_ITERATION)):
            try:
                expired.popleft().expire()
            except Exception as error:
                self._report("an expired call", error)
        if expired:
            self._set_timer(now)
        due = self.next_due
        if due is not None and self._timer is None:
            self._set_timer(due)

    def stop(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
