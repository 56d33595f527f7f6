"""Bounded waiting for something that another process does."""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import TypeVar

T = TypeVar("T")


class WaitTimeoutError(AssertionError):
    """The awaited thing did not come within its bound."""


def wait_for(
    probe: Callable[[], T | None],
    description: str,
    *,
    timeout: float = 60.0,
    interval: float = 0.02,
) -> T:
    """The first answer of ``probe`` that is neither None nor False.

    This is for states of another process that can only be asked for (a port, a log file); what
    can be awaited as an event is awaited as one.
    """
    deadline = time.monotonic() + timeout
    while True:
        result = probe()
        if result is not None and result is not False:
            return result
        if time.monotonic() > deadline:
            raise WaitTimeoutError(f"no {description} within {timeout:g} s")
        time.sleep(interval)
