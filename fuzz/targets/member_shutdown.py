"""Writes to a member and then checks that it can be shut down, even if its subprocesses hang."""

from __future__ import annotations

import os
import signal
import subprocess
import threading
import time
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

from fuzz.fixtures.data_dir_cache import PUTS_PER_TXN, build_put_txns
from fuzz.fixtures.stopped_member_files import DataDirFixture
from fuzz.replayable_random_source import ReplayableRandomSource
from harness.grpc_client import GrpcClient

TXN: Final = "/etcdserverpb.KV/Txn"
KEY_COUNTS: Final = (0, 1_000, 45_000)
"""How many keys to write. The largest count triggers an index flush, which happens after about
30,000 changes."""
SHUTDOWN_TIMEOUT_SECONDS: Final = 20.0
"""Time limit for shutdown. A member must not wait for hung subprocesses."""
WORKER_START_SECONDS: Final = 2.0
"""Time for the flush to start its subprocess, which can be after the last response."""
POLL_INTERVAL_SECONDS: Final = 0.005
"""How often to check for new child processes."""


@dataclass(frozen=True, slots=True)
class ShutdownCase:
    """Writes `key_count` keys, and then sends SIGTERM to the member. If `freeze_children` is set,
    the member's subprocesses are suspended to simulate a hang."""

    key_count: int
    freeze_children: bool

    @property
    def description(self) -> str:
        suffix = ", with hung workers" if self.freeze_children else ""
        return f"SIGTERM after {self.key_count} keys{suffix}"

    def run(self, server: Any) -> bool:
        """Return whether the member exited in time."""
        assert isinstance(server, DataDirFixture)
        server.reset_files()
        member = server.member
        member.start()
        assert member.process is not None
        freezer = _ChildProcessFreezer(member.process.pid)
        if self.freeze_children:
            freezer.start()
        try:
            with GrpcClient(member.endpoint) as client:
                client.call_concurrently(
                    TXN, list(build_put_txns(b"more/", self.key_count, PUTS_PER_TXN))
                )
            if self.freeze_children and self.key_count == max(KEY_COUNTS):
                time.sleep(WORKER_START_SECONDS)
            member.process.send_signal(signal.SIGTERM)
            member.wait_exit(timeout=SHUTDOWN_TIMEOUT_SECONDS)
        except subprocess.TimeoutExpired:
            member.kill()
            return False
        finally:
            freezer.close()
        return True

    def describe_mismatch(self, expected: Any, actual: bool) -> str:
        return "" if actual else "SIGTERM does not stop the member"

    def format_reproducer(self) -> str:
        return repr(self)


class _ChildProcessFreezer(threading.Thread):
    """Sends SIGSTOP to a member's child processes as soon as they appear."""

    def __init__(self, pid: int) -> None:
        super().__init__(daemon=True)
        self._task_dir = Path(f"/proc/{pid}/task")
        self._frozen_pids: set[int] = set()
        self._closed = threading.Event()

    def run(self) -> None:
        while not self._closed.wait(POLL_INTERVAL_SECONDS):
            with suppress(OSError):  # a thread or process can exit during the scan
                for children in self._task_dir.glob("*/children"):
                    for pid in map(int, children.read_text().split()):
                        os.kill(pid, signal.SIGSTOP)
                        self._frozen_pids.add(pid)

    def close(self) -> None:
        self._closed.set()
        if self.is_alive():
            self.join()
        for pid in self._frozen_pids:
            with suppress(OSError):
                os.kill(pid, signal.SIGKILL)


def generate_shutdown_case(choices: ReplayableRandomSource) -> ShutdownCase:
    return ShutdownCase(choices.pick(KEY_COUNTS), choices.percent_chance(50))
