"""Detects when canceled requests are freed.

A canceled request stays in memory until the queue that it is in has dealt with it. There are many
such queues, so this relies on reference counting instead of on their cooperation. It is a separate
module because classes that mypyc has compiled do not support weak references.
"""

from __future__ import annotations

from collections import OrderedDict, deque
from collections.abc import Callable
from typing import Final
from weakref import ReferenceType, ref

MAX_TRACKING_SECONDS: Final = 30.0
"""No queue keeps a request for this long. After that, it can only be in a reference cycle."""


class _RequestLifetimeSentinel:
    pass


_Reference = ReferenceType[_RequestLifetimeSentinel]


class CanceledRequestMemory:
    """The canceled requests that are still in memory. ``freed`` is not empty if `release_freed` has
    work."""

    def __init__(self) -> None:
        # The garbage collector may append to this in any thread.
        self.freed: deque[_Reference] = deque()
        self._requests: OrderedDict[_Reference, tuple[Callable[[], None], float]] = OrderedDict()

    def add(self, release: Callable[[], None], now: float) -> object:
        """Return an object that must live exactly as long as the request. ``release`` is called
        once, after the request was freed or has expired."""
        token = _RequestLifetimeSentinel()
        self._requests[ref(token, self.freed.append)] = release, now
        return token

    def release_freed(self) -> None:
        while self.freed:
            if request := self._requests.pop(self.freed.popleft(), None):
                request[0]()

    def release_expired(self, now: float) -> None:
        """Release the requests that are older than `MAX_TRACKING_SECONDS`."""
        while (
            self._requests and next(iter(self._requests.values()))[1] <= now - MAX_TRACKING_SECONDS
        ):
            self._requests.popitem(last=False)[1][0]()
