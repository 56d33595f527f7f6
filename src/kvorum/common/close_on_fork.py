"""Marks the pipes and sockets that a forked child must not keep. See `kvorum.embed.fork_safety`."""

from __future__ import annotations

import threading
from typing import Final, Protocol
from weakref import WeakSet


class HasFileno(Protocol):
    def fileno(self) -> int: ...


CLOSE_ON_FORK: Final[WeakSet[HasFileno]] = WeakSet()
"""A member's connections to other processes."""
FORK_LOCK: Final = threading.RLock()
"""While a thread holds this lock, other threads wait before they fork. Hold it between opening a
descriptor and recording it."""
