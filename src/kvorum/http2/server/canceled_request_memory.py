"""Detects when canceled requests are freed.

A canceled request stays in memory until the queue that it is in has dealt with it. There are many
such queues, so this relies on reference counting instead of on their cooperation. It is a separate
module because classes that mypyc has compiled do not support weak references.
"""

from __future__ import annotations

from collections import OrderedDict, deque
from typing import Final
from weakref import ReferenceType, ref

MAX_TRACKING_SECONDS: Final = 30.0
"""No queue keeps a request for this long. After that, it can only be in a reference cycle."""


class _RequestLifetimeSentinel:
    pass


class CanceledRequestMemoryTracker:
    """The sizes of canceled requests, in bytes. ``freed`` is not empty if `pop_freed_bytes` has
    work."""

    def __init__(self) -> None:
        # The garbage collector may append to this in any thread.
        self.freed: deque[ReferenceType[_RequestLifetimeSentinel]] = deque()
        self._requests: OrderedDict[ReferenceType[_RequestLifetimeSentinel], tuple[int, float]] = (
            OrderedDict()
        )

    def add(self, size: int, now: float) -> object:
        """Return an object that must live exactly as long as the request."""
        token = _RequestLifetimeSentinel()
        self._requests[ref(token, self.freed.append)] = size, now
        return token

    def pop_freed_bytes(self) -> int:
        """Forget the requests that were freed, and return their total size."""
        total = 0
        while self.freed:
            total += self._requests.pop(self.freed.popleft(), (0, 0.0))[0]
        return total

    def pop_expired_bytes(self, now: float) -> int:
        """Forget the requests that are older than `MAX_TRACKING_SECONDS`, and return their total
        size."""
        total = 0
        while (
            self._requests and next(iter(self._requests.values()))[1] <= now - MAX_TRACKING_SECONDS
        ):
            total += self._requests.popitem(last=False)[1][0]
        return total
