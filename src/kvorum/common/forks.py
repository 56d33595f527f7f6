"""Marks the pipes and sockets that a forked child must not keep. See `kvorum.embed.forks`."""

from __future__ import annotations

import threading
from typing import Final, Protocol
from weakref import WeakSet


class HasDescriptor(Protocol):
    def fileno(self) -> int: ...


PRIVATE: Final[WeakSet[HasDescriptor]] = WeakSet()
"""A member's connections to other processes."""
NO_FORK: Final = threading.RLock()
"""While a thread holds this lock, other threads wait before they fork. Hold it between opening a
descriptor and recording it."""
