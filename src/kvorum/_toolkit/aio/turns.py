"""Lets the threads or tasks of a process that want the same thing ask the server one at a time."""

from __future__ import annotations

import os
import threading
from collections import deque
from collections.abc import Sequence
from contextlib import suppress
from time import monotonic
from typing import Final
from weakref import WeakValueDictionary

from kvorum.client.aio.stream_primitives import Flag, wait_for_flag

_CHECK_SECONDS: Final = 3.0
"""How often a caller looks whether it is first, in case an interrupt has lost its signal."""
_SERVED_CHECK_SECONDS: Final = 0.05


class Callers(deque["Turn"]):
    """The threads or tasks of one client that want the same thing, in order."""

    def __init__(self) -> None:
        self.served: Sequence[Turn] = ()
        """Those whose work the first caller is doing, or has done, together with its own."""
        self.unused_keys: Sequence[str | bytes] = ()
        """What may have been written for callers that were not served after all."""
        self.lock: Final = threading.Lock()  # looked up late, because gevent may replace it
        """Keeps a thread from being served while it leaves, which would do its work twice."""

    def serve(self, limit: int) -> None:
        """Take on the work of up to ``limit`` callers, who then stay even if their time is up."""
        with self.lock:
            self.served = list(self)[:limit]


_callers: Final[WeakValueDictionary[object, Callers]] = WeakValueDictionary()


class Turn:
    """One caller's place among those of this process with the same ``key``."""

    def __init__(self, key: object) -> None:
        self.callers = _callers.setdefault((os.getpid(), key), Callers())
        self._flag: Flag | None = None
        """Most callers never wait, and need none."""

    async def wait(self, ends_at: float) -> bool:
        """Join the callers. If the time is up before this one is first, leave and return False."""
        callers = self.callers
        callers.append(self)
        if callers[0] is self:
            return True
        flag = self._flag = Flag()
        while callers[0] is not self:
            left = ends_at - monotonic()
            with callers.lock:
                # Who is being served must stay, or its permit would count without being used.
                if left <= 0 and self not in callers.served:
                    self.end()
                    return False
            await wait_for_flag(
                flag, min(left, _CHECK_SECONDS) if left > 0 else _SERVED_CHECK_SECONDS
            )
        return True

    def end(self) -> None:
        with suppress(ValueError, IndexError):  # it has ended before, or the others have left
            self.callers.remove(self)
            if self.callers and (flag := self.callers[0]._flag):
                flag.set()
