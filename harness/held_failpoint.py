"""Holds a thread of this process at a failpoint until the test releases it."""

from __future__ import annotations

import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final
from unittest.mock import patch

from kvorum._common import failpoint

_HOLD_SECONDS: Final = 3600


@contextmanager
def hold_at_failpoint(name: str) -> Iterator[None]:
    """The first thread that reaches the failpoint waits until the block ends. With a plain
    ``sleep``, the test would have to be faster than that sleep."""
    released, real_sleep = threading.Event(), time.sleep

    def sleep(seconds: float) -> None:
        if seconds == _HOLD_SECONDS:
            released.wait()
        else:
            real_sleep(seconds)

    with patch("time.sleep", sleep):
        failpoint.enable(name, f'1*sleep("{_HOLD_SECONDS}s")')
        try:
            yield
        finally:
            failpoint.disable(name)
            released.set()
