"""A clock that Python lacks."""

from __future__ import annotations

import sys
import time

_LINUX_BOOTTIME = 7
"""Some builds of Python, such as conda-forge's, lack the name CLOCK_BOOTTIME."""
# On macOS, CLOCK_MONOTONIC counts during a suspension. Windows has neither of these clocks.
_CLOCK_ID: int | None = getattr(time, "CLOCK_MONOTONIC", None)
if sys.platform == "linux" and _CLOCK_ID is not None:
    _CLOCK_ID = _LINUX_BOOTTIME


def boottime() -> float:
    """Return the time in seconds, by a monotonic clock that also counts while this machine is
    suspended, because the clocks of servers on other machines do."""
    return time.monotonic() if _CLOCK_ID is None else time.clock_gettime(_CLOCK_ID)
