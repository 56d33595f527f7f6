"""Starts and disturbs the copies of the program in `writer`, and checks what they have printed."""

from __future__ import annotations

import json
import os
import re
import shutil
import signal
import subprocess
import sys
import time
from collections import defaultdict
from collections.abc import Iterable
from contextlib import suppress
from itertools import pairwise
from pathlib import Path
from typing import Any

from kvorum.commands.up.home import Home
from kvorum.common.process import stat_fields
from tests.harness.machines import ENVIRONMENT
from tests.harness.network import inside
from tests.harness.wait import wait_for

SECRET = "not random, but long enough"
SECONDS = 90.0


def is_running(pid: int) -> bool:
    return stat_fields(pid)[:1] not in ([], ["Z"])


def children_of(pid: int) -> list[int]:
    processes = (int(name) for name in os.listdir("/proc") if name.isdigit())
    return [one for one in processes if stat_fields(one)[1:2] == [str(pid)]]


class Writer:
    """One copy. ``output`` has what all of its runs have printed."""

    def __init__(self, folder: Path, library: str, namespace: str, **settings: Any) -> None:
        folder.mkdir()
        self.address: str = settings["address"]
        self.settings = settings | {"data_dir": str(folder / "data")}
        self.home = Home(self.settings["data_dir"])
        self.process: subprocess.Popen[bytes] | None = None
        self._library, self._namespace = library, namespace
        self._output = folder / "output"
        self._output.touch()
        self._seen = 0
        self._old_logs = ""

    @property
    def output(self) -> str:
        return self._output.read_text().rpartition("\n")[0]

    @property
    def log(self) -> str:
        path = Path(self.home.log)
        return self._old_logs + (path.read_text() if path.exists() else "")

    @property
    def pids(self) -> list[int]:
        """The program, followed by its member's process."""
        assert self.process is not None
        return [self.process.pid, *children_of(self.process.pid)]

    def start(self) -> None:
        program = str(Path(__file__).with_name("writer.py"))
        command = [sys.executable, program, self._library, json.dumps(self.settings)]
        self._seen = len(self.output)
        with self._output.open("ab") as output:
            self.process = subprocess.Popen(
                inside(self._namespace, command) if self._namespace else command,
                env=ENVIRONMENT,
                stdin=subprocess.PIPE,
                stdout=output,
                stderr=output,
            )
        assert self.process.stdin is not None
        with self.process.stdin as line:
            line.write(SECRET.encode())

    def next_line(self, word: str) -> list[str]:
        """Wait for a line that starts with this word, and return the rest of it."""

        def found() -> re.Match[str] | None:
            assert self.process is not None
            assert self.process.poll() is None, self.output[-3000:]
            return re.compile(rf"^{word}\b(.*)", re.MULTILINE).search(self.output, self._seen)

        line = wait_for(found, f"{word!r} from {self.address}", timeout=SECONDS, every=0.1)
        self._seen = line.end()
        return line[1].split()

    def writes(self) -> None:
        """Wait until another write is acknowledged."""
        self._seen = len(self.output)
        self.next_line("ack")

    def keys(self) -> set[str]:
        self.writes()
        os.kill(self.pids[0], signal.SIGUSR1)
        return set(self.next_line("keys"))

    def stop(self, number: int = signal.SIGTERM) -> None:
        """Send a signal to the program alone, and wait until its member has stopped, too."""
        assert self.process is not None
        pids = self.pids
        self.process.send_signal(number)
        code = self.process.wait(SECONDS)
        assert code == (0 if number == signal.SIGTERM else -number), self.output[-3000:]
        wait_for(lambda: not any(map(is_running, pids)), "the end of the member", timeout=15)
        self.process = None

    def wipe(self) -> None:
        self._old_logs = self.log
        shutil.rmtree(self.home.folder)


def send(pids: Iterable[int], number: int) -> None:
    for pid in pids:
        with suppress(ProcessLookupError):
            os.kill(pid, number)


def kill_all(writers: Iterable[Writer]) -> None:
    """Kill the programs and their members at the same moment."""
    running = [one for one in writers if one.process is not None]
    send([pid for one in running for pid in one.pids], signal.SIGKILL)
    for one in running:
        assert one.process is not None
        one.process.wait(SECONDS)
        one.process = None


def start_all(writers: list[Writer]) -> None:
    for one in writers:
        one.start()
    for one in writers:
        one.next_line("ack")


def acknowledged(writers: Iterable[Writer]) -> dict[str, float]:
    """Return when each write was acknowledged."""
    lines = (re.findall(r"^ack (\S+) (\S+)$", one.output, re.MULTILINE) for one in writers)
    return {key: float(at) for found in lines for key, at in found}


def longest_gap(writers: Iterable[Writer], since: float) -> float:
    """Return the longest time without an acknowledged write at any copy, in seconds."""
    now = time.monotonic()
    times = sorted(at for at in acknowledged(writers).values() if since < at < now)
    return max(later - earlier for earlier, later in pairwise([since, *times, now]))


def violations(writers: list[Writer]) -> dict[str, int]:
    """Count what must never happen."""
    written = set(acknowledged(writers))
    lost = {key for one in writers if one.process is not None for key in written - one.keys()}
    text = "".join(one.log + one.output for one in writers)
    leaders = defaultdict(set)
    for leader, term in re.findall(r"([\w.:]+) became leader at term (\d+)", text):
        leaders[term].add(leader)
    assert leaders, "the logs must show the elections"
    clusters = set(re.findall(r'"cluster-id":"(\w+)"', text))
    return {
        "lost writes": len(lost),
        "terms with two leaders": sum(len(found) > 1 for found in leaders.values()),
        "further clusters": len(sorted(clusters)[1:]),
    }
