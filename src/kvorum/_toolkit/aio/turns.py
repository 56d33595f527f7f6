"""Lets the threads or tasks of a process that want the same thing ask the server one at a time."""

from __future__ import annotations

import os
from collections import deque
from contextlib import suppress
from time import monotonic
from typing import Final
from weakref import WeakValueDictionary

from kvorum.client.aio.stream_primitives import Flag, wait_for_flag

_CHECK_SECONDS: Final = 3.0
"""How often a caller looks whether it is first, in case an interrupt has lost its signal."""

_lines: Final[WeakValueDictionary[object, deque[Turn]]] = WeakValueDictionary()
"""The threads or tasks of one client that want the same thing, in order."""


class Turn:
    """One caller's place among those of this process with the same ``key``."""

    def __init__(self, key: object) -> None:
        self._callers = _lines.setdefault((os.getpid(), key), deque())
        self._flag: Flag | None = None
        """Most callers never wait, and need none."""

    async def wait(self, ends_at: float) -> None:
        """Join the callers. If the time is up before this one is first, leave them."""
        callers = self._callers
        callers.append(self)
        if callers[0] is self:
            return
        flag = self._flag = Flag()
        while callers[0] is not self:
            if (left := ends_at - monotonic()) <= 0:
                self.end()
                return
            await wait_for_flag(flag, min(left, _CHECK_SECONDS))

    def end(self) -> None:
        with suppress(ValueError, IndexError):  # it has ended before, or the others have left
            self._callers.remove(self)
            if self._callers and (flag := self._callers[0]._flag):
                flag.set()
