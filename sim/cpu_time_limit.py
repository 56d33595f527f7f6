"""Aborts a simulation run that never finishes.

The limit applies to CPU time rather than wall-clock time, because the machine may be busy or the
process may be suspended. It is enforced with a signal, because simulated time might stop advancing
in a stuck run.
"""

from __future__ import annotations

import signal
import threading
from collections.abc import Iterator
from contextlib import contextmanager


class CpuLimitExceeded(KeyboardInterrupt):
    """Raised when a run exceeds its CPU time limit. It derives from KeyboardInterrupt so that
    neither ordinary exception handlers nor asyncio tasks swallow it."""


@contextmanager
def limit_cpu_time(seconds: float) -> Iterator[None]:
    """Raise `CpuLimitExceeded` if the block uses more than ``seconds`` of CPU time. The limit only
    applies in the main thread, because other threads do not receive signals."""
    if threading.current_thread() is not threading.main_thread():
        yield
        return

    def on_timeout(*_: object) -> None:
        raise CpuLimitExceeded(f"more than {seconds:g} s of CPU time")

    previous_handler = signal.signal(signal.SIGVTALRM, on_timeout)
    signal.setitimer(signal.ITIMER_VIRTUAL, seconds)
    try:
        yield
    finally:
        signal.setitimer(signal.ITIMER_VIRTUAL, 0)
        signal.signal(signal.SIGVTALRM, previous_handler)
