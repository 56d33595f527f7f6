"""The connection to the program that started this process. `kvorum.embed.joined` is its other end.

The program writes its `JoinOrders` to standard input, so that the secret is in neither the command
line nor the environment. Any further line asks this process to leave. This process writes reports
to standard output. Each message is one line of JSON.
"""

from __future__ import annotations

import json
import os
import signal
import sys
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from select import select
from typing import Final, NoReturn

from kvorum.embed.orders import STOP_SECONDS, JoinOrders

_LOOK_SECONDS: Final = 0.2
"""The interval between two checks of whether the program is still running."""
_QUIET_SECONDS: Final = 3.0
"""Waits that are shorter than this are normal, and are not reported."""


class HostProgram:
    """The program that called `kvorum.embed.join`. This process stops when the program exits."""

    def __init__(self) -> None:
        self._reports = os.dup(1)
        os.dup2(2, 1)  # stray output must not be mistaken for a report
        with open(0, "rb", buffering=0, closefd=False) as source:  # leave the next line unread
            line = source.readline()
        if not line:
            sys.exit()
        self.orders = JoinOrders(**json.loads(line))
        self.leaves = False
        """Whether the program has reached the end of its ``with`` block."""
        self.is_needed: Callable[[], bool] = lambda: False
        """Whether another copy is about to take over this copy's seat."""
        self._lock = threading.Lock()
        self._last: dict[str, object] = {}
        self._waits_since = 0.0
        threading.Thread(target=self._watch, name="program", daemon=True).start()

    def report(self, kind: str, value: object) -> None:
        """Send a report, unless it repeats the previous one of its kind."""
        with self._lock, suppress(OSError):
            if self._last.get(kind) != value:
                self._last[kind] = value
                os.write(self._reports, f"{json.dumps([kind, value])}\n".encode())

    def confirm(self) -> None:
        """Report that the member serves clients right now, unless the program is not reading."""
        with self._lock, suppress(OSError):
            if select([], [self._reports], [], 0)[1]:
                os.write(self._reports, b'["serves", true]\n')

    def waits(self, reason: str) -> None:
        """Report what this copy is waiting for; empty if it no longer waits."""
        now = time.monotonic()
        if reason != self._last.get("reason"):
            self._waits_since = now
        self.report("reason", reason)
        if now - self._waits_since >= _QUIET_SECONDS or not reason:
            self.report("waiting", reason)

    def _watch(self) -> NoReturn:
        deadline = float("inf")
        # The end of the input is not enough, because a forked child may keep the pipe open.
        while os.getppid() == self.orders.program and time.monotonic() < deadline:
            if self.leaves and not self.is_needed():
                break
            if select([0], [], [], _LOOK_SECONDS)[0]:
                if not os.read(0, 1):
                    break
                self.leaves, deadline = True, time.monotonic() + self.orders.handover
        # A running member hands over its leadership and closes its files.
        os.kill(os.getpid(), signal.SIGTERM)
        time.sleep(STOP_SECONDS)
        os._exit(1)
