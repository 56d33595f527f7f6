"""Polls the state of another process, with a timeout."""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import Final, TypeVar

LONG_TTL: Final = 600
"""For a lease whose expiry must not let a wait of `HANG_SECONDS` succeed."""
HANG_SECONDS: Final = 60.0
"""The time limit for anything that must happen. It only catches hangs, so that no test depends on
the machine's speed. Use a shorter time only where it is meant to run out."""

T = TypeVar("T")


class WaitTimeoutError(AssertionError):
    """The condition was not met before the timeout."""


def wait_for(
    probe: Callable[[], T | None],
    description: str,
    *,
    timeout: float = HANG_SECONDS,
    interval: float | None = None,
) -> T:
    """Poll ``probe`` and return its first result that is neither None nor False.

    Use this only for state that must be polled, such as a port or a log file. Prefer waiting for an
    event when one is available. Without an ``interval``, long waits poll less often.
    """
    started_at = time.monotonic()
    while True:
        result = probe()
        if result is not None and result is not False:
            return result
        elapsed = time.monotonic() - started_at
        if elapsed > timeout:
            raise WaitTimeoutError(f"timed out after {timeout:g} s waiting for {description}")
        time.sleep(min(0.02 + elapsed / 10, 0.2) if interval is None else interval)
