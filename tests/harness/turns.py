"""Counts what the event loop does in each turn, which is the same on any machine."""

from __future__ import annotations

import asyncio
import sys
from types import FrameType
from typing import Final

MOST_CALLS: Final = 150_000
"""In one turn of the loop. Half a second has some millions of them."""


class Turns:
    """Counts the turns of the running loop, and the calls in each."""

    def __init__(self) -> None:
        self.number = self.busiest = self._calls = 0
        self._loop = asyncio.get_running_loop()
        self._next = self._loop.call_soon(self._turn)
        sys.setprofile(self._called)

    def _called(self, frame: FrameType, event: str, argument: object) -> None:
        self._calls += 1

    def _turn(self) -> None:
        self.number += 1
        self.busiest = max(self.busiest, self._calls)
        self._calls = 0
        self._next = self._loop.call_soon(self._turn)

    def stop(self) -> None:
        sys.setprofile(None)
        self._next.cancel()
