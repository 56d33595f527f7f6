"""Start, stop and kill instances of the application in writer_app.py, and check their output."""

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
from collections.abc import Callable, Iterable
from contextlib import suppress
from itertools import pairwise
from pathlib import Path
from typing import Any, TypeVar

from harness.free_ports import find_free_port_range
from harness.named_machines import NamedMachine
from harness.network_namespaces import make_netns_command
from harness.polling import HANG_SECONDS, wait_for
from harness.simulated_hosts import BASE_ENV
from kvorum._common.current_process import read_proc_stat
from kvorum._hosting.provisioning.member_dir import MemberDir

T = TypeVar("T")

CLUSTER_SECRET = "not-random-but-long-enough"
TIMEOUT_SECONDS = 90.0


def allocate_addresses(count: int) -> list[str]:
    return sorted(f"127.0.0.1:{find_free_port_range(3)}" for _ in range(count))


def is_running(pid: int) -> bool:
    return read_proc_stat(pid)[:1] not in ([], ["Z"])


def find_child_pids(pid: int) -> list[int]:
    pids = (int(name) for name in os.listdir("/proc") if name.isdigit())
    return [candidate for candidate in pids if read_proc_stat(candidate)[1:2] == [str(pid)]]


class WriterAppProcess:
    """One application instance. ``output`` accumulates across restarts."""

    def __init__(
        self,
        directory: Path,
        library: str,
        namespace: str,
        *,
        machine: NamedMachine | None = None,
        **settings: Any,
    ) -> None:
        directory.mkdir()
        self.machine = machine
        self.env = BASE_ENV
        self.settings = settings | {"data_dir": str(directory / "data")}
        self.secret = CLUSTER_SECRET
        self.member_dir = MemberDir(self.settings["data_dir"])
        self.process: subprocess.Popen[bytes] | None = None
        self._library, self._namespace = library, namespace
        self._output_path = directory / "output"
        self._output_path.touch()
        self._read_offset = 0
        self._old_logs = ""

    @property
    def address(self) -> str:
        return f"{self.machine.name}:2379" if self.machine else str(self.settings["address"])

    @property
    def output(self) -> str:
        return self._output_path.read_text().rpartition("\n")[0]

    @property
    def log(self) -> str:
        path = Path(self.member_dir.log_file)
        return self._old_logs + (path.read_text() if path.exists() else "")

    @property
    def pids(self) -> list[int]:
        """The application's process ID, followed by its member's process ID."""
        assert self.process is not None
        return [self.process.pid, *find_child_pids(self.process.pid)]

    def call(self, function: Callable[..., T], *args: Any, **kwargs: Any) -> T:
        """Call a function on this instance's machine."""
        if self.machine is None:
            return function(*args, **kwargs)
        return self.machine.call(function, *args, **kwargs)

    def start(self) -> None:
        script = str(Path(__file__).with_name("writer_app.py"))
        command = [sys.executable, script, self._library, json.dumps(self.settings)]
        self._read_offset = len(self.output)
        with self._output_path.open("ab") as output:
            self.process = self.call(
                subprocess.Popen,
                make_netns_command(self._namespace, command) if self._namespace else command,
                env=self.env,
                stdin=subprocess.PIPE,
                stdout=output,
                stderr=output,
            )
        assert self.process.stdin is not None
        with self.process.stdin as stdin:
            stdin.write(self.secret.encode())

    def wait_for_line(self, word: str) -> list[str]:
        """Wait for a line that starts with `word`, and return its remaining words."""

        def find_line() -> re.Match[str] | None:
            assert self.process is not None
            assert self.process.poll() is None, self.output[-3000:]
            return re.compile(rf"^{word}\b(.*)", re.MULTILINE).search(
                self.output, self._read_offset
            )

        match = wait_for(
            find_line, f"{word!r} from {self.address}", timeout=TIMEOUT_SECONDS, interval=0.1
        )
        self._read_offset = match.end()
        return match[1].split()

    def wait_for_write(self) -> None:
        """Wait until another write is acknowledged."""
        self._read_offset = len(self.output)
        self.wait_for_line("ack")

    def wait_for_text(self, text: str) -> None:
        wait_for(lambda: text in self.output, repr(text), timeout=TIMEOUT_SECONDS, interval=0.1)

    def fetch_keys(self) -> set[str]:
        self.wait_for_write()
        os.kill(self.pids[0], signal.SIGUSR1)
        return set(self.wait_for_line("keys"))

    def stop(self, signum: int = signal.SIGTERM) -> None:
        """Send a signal to the application but not to its member, and wait until both have
        stopped."""
        assert self.process is not None
        pids = self.pids
        self.process.send_signal(signum)
        exit_code = self.process.wait(TIMEOUT_SECONDS)
        assert exit_code == (0 if signum == signal.SIGTERM else -signum), self.output[-3000:]
        wait_for(lambda: not any(map(is_running, pids)), "the member to exit", timeout=HANG_SECONDS)
        self.process = None

    def delete_data(self) -> None:
        self._old_logs = self.log
        shutil.rmtree(self.member_dir.path)


WriterFactory = Callable[..., WriterAppProcess]


def send_signal(pids: Iterable[int], signum: int) -> None:
    for pid in pids:
        with suppress(ProcessLookupError):
            os.kill(pid, signum)


def kill_all(writers: Iterable[WriterAppProcess]) -> None:
    """Kill the applications, their members and the members' own processes simultaneously, and
    wait until none of them can touch a file."""
    running = [writer for writer in writers if writer.process is not None]
    pids = [pid for writer in running for pid in writer.pids]
    pids += [child for pid in pids for child in find_child_pids(pid)]
    send_signal(dict.fromkeys(pids), signal.SIGKILL)
    for writer in running:
        assert writer.process is not None
        writer.process.wait(TIMEOUT_SECONDS)
        writer.process = None
    wait_for(lambda: not any(map(is_running, pids)), "the members to exit")


def start_all(writers: list[WriterAppProcess]) -> None:
    for writer in writers:
        writer.start()
    for writer in writers:
        writer.wait_for_line("ack")


def read_ack_times(writers: Iterable[WriterAppProcess]) -> dict[str, float]:
    """Return the time at which each key's write was acknowledged."""
    acks = (re.findall(r"^ack (\S+) (\S+)$", writer.output, re.MULTILINE) for writer in writers)
    return {key: float(acked_at) for matches in acks for key, acked_at in matches}


def longest_write_gap(writers: Iterable[WriterAppProcess], since: float) -> float:
    """Return the longest interval, in seconds, in which no instance acknowledged a write."""
    now = time.monotonic()
    times = sorted(
        acked_at for acked_at in read_ack_times(writers).values() if since < acked_at < now
    )
    return max(later - earlier for earlier, later in pairwise([since, *times, now]))


def count_violations(writers: list[WriterAppProcess]) -> dict[str, int]:
    """Count the safety violations of each kind."""
    written = set(read_ack_times(writers))
    lost = {
        key
        for writer in writers
        if writer.process is not None
        for key in written - writer.fetch_keys()
    }
    text = "".join(writer.log + writer.output for writer in writers)
    leaders = defaultdict(set)
    for leader, term in re.findall(r"([\w.:]+) became leader at term (\d+)", text):
        leaders[term].add(leader)
    assert leaders, "the logs must show the elections"
    cluster_ids = set(re.findall(r'"cluster-id":"(\w+)"', text))
    return {
        "lost writes": len(lost),
        "terms with two leaders": sum(len(names) > 1 for names in leaders.values()),
        "extra clusters": len(sorted(cluster_ids)[1:]),
    }
