"""Returns memory to the system after a burst of requests."""

from __future__ import annotations

import asyncio
from typing import Final

from kvorum._common.current_process import (
    collect_garbage,
    read_anonymous_memory_bytes,
    release_memory_to_os,
)
from kvorum._wire.http2.server.memory_budget import MemoryBudget

BURST_BYTES: Final = 16 << 20
"""A burst has ended when the budget's use is this far below its peak, and less than half of it."""
SWEEPS_AFTER_BURST: Final = 8
"""For this many seconds afterwards, closed connections may still be freeing memory."""
COLLECT_AT_SWEEPS_LEFT: Final = (4, 0)
"""With this many sweeps left, garbage is collected if the process is still `GC_THRESHOLD_BYTES`
larger than before the burst. This comes last, because it can stop the event loop for 100 ms."""
GC_THRESHOLD_BYTES: Final = 64 << 20


class MemoryTrimmer:
    """Returns freed memory to the system. Call `trim_after_burst` every second."""

    def __init__(self, budget: MemoryBudget) -> None:
        self._budget = budget
        self._sweeps_left = 0
        self._initial_bytes = self._baseline_bytes = read_anonymous_memory_bytes()

    def trim_after_burst(self) -> None:
        budget, size = self._budget, read_anonymous_memory_bytes()
        budget.object_heap = min(budget.object_heap, max(0, size - self._initial_bytes))
        if budget.used < min(budget.peak // 2, budget.peak - BURST_BYTES):
            budget.peak = budget.used
            self._sweeps_left = SWEEPS_AFTER_BURST
        if not self._sweeps_left:
            if budget.peak < BURST_BYTES:
                self._baseline_bytes = size
            return
        self._sweeps_left -= 1
        is_due = self._sweeps_left in COLLECT_AT_SWEEPS_LEFT and budget.used < BURST_BYTES
        if is_due and size > self._baseline_bytes + GC_THRESHOLD_BYTES:
            collect_garbage()
        asyncio.get_running_loop().run_in_executor(None, release_memory_to_os)
