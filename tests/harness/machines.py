"""Machines on which ``kvorum up`` is said: folders and ports of this one."""

from __future__ import annotations

import os
import signal
from collections.abc import Sequence
from pathlib import Path

from kvorum.client import Client
from kvorum.commands.up.home import Home
from tests.harness.forked import Forked, launcher, run_tool
from tests.harness.member import OURS, ended
from tests.harness.ports import two_free_ports
from tests.harness.wait import wait_for

SECONDS = 60.0
_KEPT = ("PATH", "PYTHONPATH", "KVORUM_PLAIN")
ENVIRONMENT = {name: os.environ[name] for name in _KEPT if name in os.environ}


class Machine:
    """One with an address, and a folder for a member. ``said`` is all that its terminal shows."""

    def __init__(self, folder: Path, name: str, program: Sequence[str] = (str(OURS),)) -> None:
        folder.mkdir()
        self._program = program
        self.name = name
        self.home = Home(str(folder / "kvorum"))
        self.address = f"127.0.0.1:{two_free_ports()}"
        self.process: Forked | None = None
        self._terminal = folder / "terminal"
        self._terminal.touch()

    @property
    def flags(self) -> list[str]:
        return ["--listen", self.address, "--data-dir", self.home.folder, "--name", self.name]

    @property
    def said(self) -> str:
        return self._terminal.read_text()

    def begin(self, *flags: str) -> None:
        """Say ``kvorum up``, and do not wait for what comes of it."""
        self.start("up", *self.flags, *flags)

    def start(self, *words: str) -> None:
        """Say ``kvorum`` with these words."""
        assert self.process is None or self.process.poll() is not None, f"{self.name} runs"
        self._terminal.write_text("")
        with self._terminal.open("ab") as terminal:
            self.process = launcher().start([*self._program, *words], ENVIRONMENT, terminal)

    def up(self, *flags: str) -> str:
        """Say ``kvorum up``, and wait until the member is ready. Returns its token for others."""
        self.begin(*flags)
        last = self.line_with("--join")
        return last.rpartition(" ")[2]

    def line_with(self, text: str) -> str:
        """The line of the terminal that has a text, once it is there."""

        def found() -> str | None:
            assert self.process is not None
            has_ended = self.process.poll() is not None
            lines = [line for line in self.said.split("\n")[:-1] if text in line]
            assert lines or not has_ended, f"{self.name} has ended:\n{self.said}"
            return lines[0] if lines else None

        return wait_for(found, f"{text!r} from {self.name}", timeout=SECONDS)

    def fails(self, *flags: str) -> str:
        """Say ``kvorum up``, which has to fail. Returns what it says."""
        self.begin(*flags)
        assert self.process is not None
        assert ended(self.process, SECONDS) == 1, self.said
        return self.said

    def ctl(self, *words: str, code: int = 0) -> str:
        """What ``kvorumctl`` prints here, without a flag that says whom to ask."""
        done = run_tool(["kvorumctl", *words], ENVIRONMENT | {"KVORUM_DIR": self.home.folder})
        assert done.code == code, done.errors
        return done.out if code == 0 else done.errors

    def doctor(self) -> str:
        """What ``kvorumctl doctor`` prints here, whatever its exit code."""
        environment = ENVIRONMENT | {"KVORUM_DIR": self.home.folder}
        done = run_tool(["kvorumctl", "doctor"], environment)
        return done.out + done.errors

    def client(self) -> Client:
        """As the machine's own user."""
        access = self.home.access()
        assert access is not None
        return access.client()

    def stop(self, number: int = signal.SIGTERM) -> None:
        assert self.process is not None
        self.process.send_signal(number)
        ended(self.process, SECONDS)


class Machines:
    """All of a test: they end with it."""

    def __init__(self, folder: Path, program: Sequence[str] = (str(OURS),)) -> None:
        self._folder = folder
        self._program = program
        self._made: list[Machine] = []

    def __call__(self, name: str) -> Machine:
        made = Machine(self._folder / f"{len(self._made)}-{name}", name, self._program)
        self._made.append(made)
        return made

    def close(self) -> None:
        for machine in self._made:
            if machine.process is not None:
                machine.stop(signal.SIGKILL)
