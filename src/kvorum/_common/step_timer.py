"""Ends a step of work on the event loop early if it has to wait for the disk.

Steps are limited by bytes or by keys, which takes a few milliseconds if the data is in the page
cache. Otherwise, each page of a mapped file can take a millisecond, and heartbeats would be late.

So a step that has run for 5 ms also ends at its next major page fault. Time alone never ends it,
which keeps a busy machine from splitting up work that is cheaper in one piece. Where a step ends
never changes a result, and the simulation ends steps early all the time to check that.

The event loop does the reads itself, so other requests wait for the page that it is reading.
Threads do not delay them, because the LMDB binding releases the interpreter lock.
"""

from __future__ import annotations

from time import perf_counter
from typing import Final

from kvorum._common.current_process import count_major_faults

MAX_STEP_SECONDS: Final = 0.005
"""After this many seconds, the next read from the disk ends a step."""
_CHECKS_PER_STEP: Final = 50
"""How often reads are counted in each further `MAX_STEP_SECONDS`, because that is a system call."""


class StepTimer:
    """Times one step. Time alone never ends it, so a busy machine does not split up work that is
    cheaper in one piece. The result of the work must not depend on where its steps end."""

    def __init__(self) -> None:
        self._deadline = perf_counter() + MAX_STEP_SECONDS
        self._faults = -1  # at the first check after the deadline

    def is_over(self) -> bool:
        """Whether the caller should stop reading. Once this is true, it stays true."""
        now = perf_counter()
        if now < self._deadline:
            return False
        faults = count_major_faults()
        if self._faults < 0:
            self._faults = faults
        if faults > self._faults:
            return True
        self._deadline = now + MAX_STEP_SECONDS / _CHECKS_PER_STEP
        return False
