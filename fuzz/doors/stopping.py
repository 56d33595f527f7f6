"""An operator stops a member after some work, and one of its helpers may hang."""

from __future__ import annotations

import os
import signal
import subprocess
import threading
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

from fuzz.chance import Chance
from fuzz.prepared import TOGETHER, puts
from fuzz.stopped import Stopped
from tests.harness.rpc import Client

TXN: Final = "/etcdserverpb.KV/Txn"
KEYS: Final = (0, 1_000, 45_000)
"""After some 30,000 changes a member writes its index."""
SECONDS: Final = 20.0
"""A member that stops does not wait for its helpers."""
LOOK: Final = 0.005
"""Seconds between two looks for new processes."""


@dataclass(frozen=True, slots=True)
class Stopping:
    """``keys`` are written, then the member gets SIGTERM. If it ``hangs``, so do all processes that
    it has started."""

    keys: int
    hangs: bool

    @property
    def what(self) -> str:
        return f"SIGTERM after {self.keys} keys{', while its helpers hang' if self.hangs else ''}"

    def ask(self, server: Any) -> bool:
        """Whether the member has ended in time."""
        assert isinstance(server, Stopped)
        server.renew()
        member = server.member
        member.start()
        assert member.process is not None
        helpers = _Helpers(member.process.pid)
        if self.hangs:
            helpers.start()
        try:
            with Client(member.endpoint) as client:
                client.at_once(TXN, list(puts(b"more/", self.keys, TOGETHER)))
            member.process.send_signal(signal.SIGTERM)
            member.wait_exit(timeout=SECONDS)
        except subprocess.TimeoutExpired:
            member.kill()
            return False
        finally:
            helpers.close()
        return True

    def differs(self, theirs: Any, ours: bool) -> str:
        return "" if ours else "SIGTERM does not end a member"

    def program(self) -> str:
        return repr(self)


class _Helpers(threading.Thread):
    """Stops the processes that a member starts, as soon as they are there."""

    def __init__(self, pid: int) -> None:
        super().__init__(daemon=True)
        self._tasks = Path(f"/proc/{pid}/task")
        self._stopped: set[int] = set()
        self._over = threading.Event()

    def run(self) -> None:
        while not self._over.wait(LOOK):
            with suppress(OSError):  # a thread, a process or the member has ended
                for children in self._tasks.glob("*/children"):
                    for pid in map(int, children.read_text().split()):
                        os.kill(pid, signal.SIGSTOP)
                        self._stopped.add(pid)

    def close(self) -> None:
        self._over.set()
        if self.is_alive():
            self.join()
        for pid in self._stopped:
            with suppress(OSError):
                os.kill(pid, signal.SIGKILL)


def stopping(chance: Chance) -> Stopping:
    return Stopping(chance.pick(KEYS), chance.often(50))
