"""The programs of ``examples/``, run as their readers run them."""

from __future__ import annotations

import os
import select
import signal
import subprocess
import sys
from typing import Self

from kvorum.common.process import stat_fields
from tests.harness.member import ended
from tests.harness.project import ROOT
from tests.harness.wait import wait_for

EXAMPLES = ROOT / "examples"
END_SECONDS = 60.0

# Nothing of the user's own settings. And modules are compiled once, not for each program, which
# would double the time of these tests.
_LEFT_OUT = ("ETCDCTL_", "PYTHONDONTWRITEBYTECODE")
_ENVIRONMENT = {name: value for name, value in os.environ.items() if not name.startswith(_LEFT_OUT)}


class Program:
    """One that runs. Its output, errors included, is read line by line."""

    def __init__(self, name: str, *arguments: object, endpoint: str, **env: str) -> None:
        self.process = subprocess.Popen(
            [sys.executable, "-X", "faulthandler", str(EXAMPLES / name), *map(str, arguments)],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            env=_ENVIRONMENT | {"ETCDCTL_ENDPOINTS": endpoint, "PYTHONUNBUFFERED": "1"} | env,
        )
        assert self.process.stdout is not None
        self._output = self.process.stdout

    def line(self) -> str:
        """The next line, without its end; empty after the last."""
        return self._output.readline().rstrip("\n")

    def has_output(self) -> bool:
        """Whether `line` would have one at once."""
        return bool(select.select([self._output], [], [], 0)[0])

    def answer(self, text: str) -> None:
        """Type a line."""
        assert self.process.stdin is not None
        self.process.stdin.write(text + "\n")
        self.process.stdin.flush()

    def rest(self, code: int = 0) -> list[str]:
        """What it has yet to say. It has to end with this exit code."""
        lines = self._output.read().splitlines()
        assert ended(self.process, END_SECONDS) == code, lines
        return lines

    def interrupt(self) -> None:
        """Ctrl-C, which has to end it at once."""
        # Python loses a KeyboardInterrupt that is raised in a finalizer, and notices a signal that
        # arrives just before a blocking call only after that call.
        wait_for(lambda: stat_fields(self.process.pid)[0] == "S", "idle program")
        self.process.send_signal(signal.SIGINT)
        try:
            self.process.wait(END_SECONDS)
        except subprocess.TimeoutExpired:
            self.process.send_signal(signal.SIGABRT)  # faulthandler prints where it hangs
        said = self._output.read()
        assert ended(self.process, END_SECONDS) == -signal.SIGINT, said
        assert "KeyboardInterrupt" in said

    def kill(self) -> None:
        """Have it die without a farewell."""
        self.process.kill()
        ended(self.process, END_SECONDS)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exc: object) -> None:
        if self.process.poll() is None:
            self.kill()
        self._output.close()
        assert self.process.stdin is not None
        self.process.stdin.close()
