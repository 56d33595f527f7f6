"""Measures how much work each event loop iteration does.

It counts function calls instead of elapsed time, so the result does not depend on the speed of the
machine.
"""

from __future__ import annotations

import asyncio
import sys
from types import FrameType
from typing import Final

MAX_CALLS_PER_ITERATION: Final = 150_000
"""The maximum number of function calls allowed in one iteration. For comparison, Python makes a few
million calls in half a second."""


class LoopIterationCounter:
    """Counts the iterations of the running event loop, and the function calls in each."""

    def __init__(self) -> None:
        self.iterations = self.max_calls = self._calls = 0
        self._loop = asyncio.get_running_loop()
        self._handle = self._loop.call_soon(self._on_iteration)
        sys.setprofile(self._on_profile_event)

    def _on_profile_event(self, frame: FrameType, event: str, argument: object) -> None:
        self._calls += 1

    def _on_iteration(self) -> None:
        self.iterations += 1
        self.max_calls = max(self.max_calls, self._calls)
        self._calls = 0
        self._handle = self._loop.call_soon(self._on_iteration)

    def stop(self) -> None:
        sys.setprofile(None)
        self._handle.cancel()
