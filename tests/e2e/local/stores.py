"""Runs programs that call ``embed.local`` on one machine, whose clocks a test can change."""

from __future__ import annotations

import os
import select
import signal
import struct
import subprocess
import sys
from contextlib import suppress
from functools import cache
from pathlib import Path
from typing import Any, Final

from harness.polling import HANG_SECONDS, wait_for
from harness.simulated_hosts import BASE_ENV
from tests.e2e.up.writer_processes import is_running, send_signal

OPEN: Final = "from kvorum import embed\ndb = embed.local('data', timeout=60)\n"
_NAMESPACES: Final = ("unshare", "--net", "--pid", "--mount", "--fork", "--mount-proc")


@cache
def can_create_containers() -> bool:
    return (
        sys.platform == "linux"
        and not subprocess.run([*_NAMESPACES, "true"], capture_output=True).returncode
    )


class Machine:
    """The store is ``data`` in the programs' working directory."""

    def __init__(self, directory: Path) -> None:
        self.directory, self.data_dir = directory, directory / "data"
        self.slept = self._clock_error = 0.0
        self._clocks = directory / "clocks"
        self._clocks.write_bytes(bytes(16))
        site = str(Path(__file__).with_name("site"))
        self.env = BASE_ENV | {"PYTHONPATH": site, "TEST_CLOCKS": str(self._clocks)}
        self._programs: list[subprocess.Popen[str]] = []

    def change_clocks(self, *, sleep: float = 0, set_by: float = 0) -> None:
        self.slept += sleep
        self._clock_error += set_by
        with self._clocks.open("r+b") as file:
            file.write(struct.pack("dd", self.slept, self._clock_error))

    def start(
        self,
        *arguments: str,
        in_container: bool = False,
        python: Path | str = sys.executable,
        **options: Any,
    ) -> subprocess.Popen[str]:
        """Start Python. A container has its own network and process IDs, and mounts the store at
        another path."""
        command = [str(python), "-u", *arguments]
        if in_container:
            self.data_dir.mkdir(exist_ok=True)
            (self.directory / "container" / "data").mkdir(parents=True, exist_ok=True)
            enter = 'mount --bind data container/data && cd container && exec "$@"'
            command = [*_NAMESPACES, "sh", "-c", enter, "sh", *command]
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
        defaults = {"cwd": self.directory, "env": self.env, **pipes}
        self._programs = [program for program in self._programs if program.poll() is None]
        self._programs.append(subprocess.Popen(command, text=True, **defaults | options))
        return self._programs[-1]

    def run(self, code: str, **options: Any) -> str:
        """Run a script to its end, and return its output."""
        program = self.start("-c", code, **options)
        output, _ = program.communicate(timeout=2 * HANG_SECONDS)
        assert program.returncode == 0, output
        return output.strip()

    def hold(self, code: str, **options: Any) -> subprocess.Popen[str]:
        """Return once a script has run. Its process continues until its input is closed."""
        program = self.start("-c", f"{code}\nimport sys\nprint()\nsys.stdin.read()", **options)
        assert read_line(program) == "\n"
        return program

    def find_processes(self, word: str = "") -> list[int]:
        """Return the processes whose command has this word, including orphans."""
        found = []
        for process in Path("/proc").glob("[0-9]*"):
            with suppress(OSError):
                is_ours = os.fsencode(self._clocks) in (process / "environ").read_bytes()
                if is_ours and word in (process / "cmdline").read_text():
                    found.append(int(process.name))
        return found

    def find_members(self, package: str = "local_store") -> list[int]:
        """Return the members of any release, without children that have not replaced their program
        yet."""
        found = self.find_processes(f"-m\0kvorum._hosting.{package}\0")
        found += self.find_processes(f"-m\0kvorum.{package}\0")
        return [pid for pid in found if _read_parent(pid) not in found]

    def kill_all(self) -> None:
        while processes := self.find_processes():
            kill(processes)
        for program in self._programs:
            program.wait()


C_FORK: Final = f"""{OPEN}
import ctypes, os, signal, time
kept = db.lock(f"kept/{{os.getpid()}}").acquire()
time.sleep(0.3)  # Python itself only survives such a fork while its other threads are idle
(taken, tell_taken), name = os.pipe(), f"forked/{{os.getpid()}}"
if not (child := ctypes.PyDLL(None).fork()):
    signal.alarm(60)
    os.read(taken, 1)
    os._exit(bool(db.lock(name).acquire(blocking=False)))
with db.lock(name) as lock:
    os.write(tell_taken, b"x")
    status = os.waitpid(child, 0)[1]
    time.sleep(0.5)
    print("separate" if not status and db.commit(when=[lock, kept]) else status)
"""
"""Forks without Python's hooks, as uWSGI does. Both processes then want one lock."""


def _read_parent(pid: int) -> int:
    try:
        return int(Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[1])
    except OSError:
        return 0


def kill(pids: list[int]) -> None:
    send_signal(pids, signal.SIGKILL)
    wait_for(lambda: not any(map(is_running, pids)), "the processes to exit")


def read_line(program: subprocess.Popen[str]) -> str:
    """Return the response to a command; empty if the program has exited."""
    assert program.stdout is not None
    assert select.select([program.stdout], [], [], 2 * HANG_SECONDS)[0], "a call hangs"
    return program.stdout.readline()
