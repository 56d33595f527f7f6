"""Runs the programs in ``examples/`` as a user would."""

from __future__ import annotations

import os
import select
import signal
import subprocess
import sys
from typing import Self

from harness.member_process import wait_for_exit_code
from harness.polling import wait_for
from harness.user_project import ROOT
from kvorum._common.current_process import read_proc_stat

EXAMPLES_DIR = ROOT / "examples"
EXIT_TIMEOUT_SECONDS = 60.0

# Ignore the user's etcdctl settings. Also allow bytecode caching, without which these tests take
# twice as long.
_EXCLUDED_VARS = ("ETCDCTL_", "PYTHONDONTWRITEBYTECODE")
_BASE_ENV = {
    name: value for name, value in os.environ.items() if not name.startswith(_EXCLUDED_VARS)
}


class ExampleProcess:
    """A running example program. Its combined stdout and stderr are read line by line."""

    def __init__(self, name: str, *arguments: object, endpoint: str, **env: str) -> None:
        self.process = subprocess.Popen(
            [sys.executable, "-X", "faulthandler", str(EXAMPLES_DIR / name), *map(str, arguments)],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            env=_BASE_ENV | {"ETCDCTL_ENDPOINTS": endpoint, "PYTHONUNBUFFERED": "1"} | env,
        )
        assert self.process.stdout is not None
        self._output = self.process.stdout

    def read_line(self) -> str:
        """Return the next line without its newline, or an empty string at EOF."""
        return self._output.readline().rstrip("\n")

    def has_output(self) -> bool:
        """Return whether output can be read without blocking."""
        return bool(select.select([self._output], [], [], 0)[0])

    def write_line(self, text: str) -> None:
        """Write a line to the program's stdin."""
        assert self.process.stdin is not None
        self.process.stdin.write(text + "\n")
        self.process.stdin.flush()

    def read_until_exit(self, code: int = 0) -> list[str]:
        """Return the remaining output lines, and check that the program exits with ``code``."""
        lines = self._output.read().splitlines()
        assert wait_for_exit_code(self.process, EXIT_TIMEOUT_SECONDS) == code, lines
        return lines

    def interrupt(self) -> None:
        """Send Ctrl-C, and check that the program exits with KeyboardInterrupt."""
        # Wait until the program is idle, or it might miss the signal. Python discards a
        # KeyboardInterrupt that is raised in a finalizer. Also, if a signal arrives just before a
        # blocking call, Python does not handle it until the call returns.
        wait_for(lambda: read_proc_stat(self.process.pid)[0] == "S", "idle program")
        self.process.send_signal(signal.SIGINT)
        try:
            self.process.wait(EXIT_TIMEOUT_SECONDS)
        except subprocess.TimeoutExpired:
            # Make faulthandler print a traceback that shows where the program is stuck.
            self.process.send_signal(signal.SIGABRT)
        output = self._output.read()
        assert wait_for_exit_code(self.process, EXIT_TIMEOUT_SECONDS) == -signal.SIGINT, output
        assert "KeyboardInterrupt" in output

    def kill(self) -> None:
        """Kill the program without giving it a chance to clean up."""
        self.process.kill()
        wait_for_exit_code(self.process, EXIT_TIMEOUT_SECONDS)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exc: object) -> None:
        if self.process.poll() is None:
            self.kill()
        self._output.close()
        assert self.process.stdin is not None
        self.process.stdin.close()
