"""Marks the pipes and sockets that a forked child must not keep. See
`kvorum._hosting.assembly.fork_safety`."""

from __future__ import annotations

import os
import threading
from typing import Final, Protocol
from weakref import WeakSet

from kvorum._common.per_process import PerProcess


class HasFileno(Protocol):
    def fileno(self) -> int: ...


CLOSE_ON_FORK: Final[WeakSet[HasFileno]] = WeakSet()
"""A member's connections to other processes."""
fork_lock: Final = PerProcess(threading.RLock)
"""While a thread holds this lock, other threads wait before they fork. Hold it between opening a
descriptor and recording it."""


if hasattr(os, "register_at_fork"):
    os.register_at_fork(
        before=lambda: fork_lock().acquire(), after_in_parent=lambda: fork_lock().release()
    )
