"""Simulated hosts for ``kvorum up``. Each is a local directory and a pair of ports."""

from __future__ import annotations

import os
import signal
from collections.abc import Sequence
from pathlib import Path

from harness.forkserver import ForkedProcess, get_fork_server, run_cli_tool
from harness.free_ports import find_free_port_pair
from harness.member_process import KVORUM_BINARY, wait_for_exit_code
from harness.polling import wait_for
from kvorum._hosting.provisioning.member_dir import MemberDir
from kvorum.client import Client

TIMEOUT_SECONDS = 60.0
_INHERITED_ENV_VARS = ("PATH", "PYTHONPATH", "KVORUM_NO_EXTENSIONS")
BASE_ENV = {name: os.environ[name] for name in _INHERITED_ENV_VARS if name in os.environ}


class SimulatedHost:
    """A host with an address and a member directory. ``output`` is its terminal output."""

    def __init__(
        self, directory: Path, name: str, program: Sequence[str] = (str(KVORUM_BINARY),)
    ) -> None:
        directory.mkdir()
        self._program = program
        self.name = name
        self.env = dict(BASE_ENV)
        self.member_dir = MemberDir(str(directory / "kvorum"))
        self.address = f"127.0.0.1:{find_free_port_pair()}"
        self.process: ForkedProcess | None = None
        self._output_path = directory / "terminal"
        self._output_path.touch()

    @property
    def flags(self) -> list[str]:
        return ["--listen", self.address, "--data-dir", self.member_dir.path, "--name", self.name]

    @property
    def output(self) -> str:
        return self._output_path.read_text()

    def spawn_kvorum_up(self, *flags: str) -> None:
        """Start ``kvorum up`` without waiting for it."""
        self.spawn_kvorum("up", *self.flags, *flags)

    def spawn_kvorum(self, *args: str) -> None:
        """Start ``kvorum`` with these arguments."""
        assert self.process is None or self.process.poll() is not None, (
            f"{self.name} is already running"
        )
        self._output_path.write_text("")
        with self._output_path.open("ab") as output:
            self.process = get_fork_server().spawn([*self._program, *args], self.env, output)

    def up(self, *flags: str) -> str:
        """Run ``kvorum up``, wait until the member is ready, and return its join token."""
        self.spawn_kvorum_up(*flags)
        join_line = self.wait_for_line("--join")
        return join_line.rpartition(" ")[2]

    def wait_for_line(self, text: str) -> str:
        """Wait for an output line that contains ``text``, and return it."""

        def find_line() -> str | None:
            assert self.process is not None
            has_exited = self.process.poll() is not None
            lines = [line for line in self.output.split("\n")[:-1] if text in line]
            assert lines or not has_exited, f"{self.name} has exited:\n{self.output}"
            return lines[0] if lines else None

        return wait_for(find_line, f"{text!r} from {self.name}", timeout=TIMEOUT_SECONDS)

    def expect_up_failure(self, *flags: str, code: int = 1) -> str:
        """Run ``kvorum up``, check that it fails, and return its output."""
        self.spawn_kvorum_up(*flags)
        assert self.process is not None
        assert wait_for_exit_code(self.process, TIMEOUT_SECONDS) == code, self.output
        return self.output

    def run_ctl(self, *args: str, code: int = 0) -> str:
        """Run ``kvorumctl`` on this host with the default endpoint, and return its output."""
        result = run_cli_tool(["kvorumctl", *args], BASE_ENV | {"KVORUM_DIR": self.member_dir.path})
        assert result.code == code, result.stderr
        return result.stdout if code == 0 else result.stderr

    def run_doctor(self) -> str:
        """Return the output of ``kvorumctl doctor`` on this host, ignoring the exit code."""
        environment = BASE_ENV | {"KVORUM_DIR": self.member_dir.path}
        result = run_cli_tool(["kvorumctl", "doctor"], environment)
        return result.stdout + result.stderr

    def make_client(self) -> Client:
        """Return a client that uses this host's local credentials."""
        access = self.member_dir.load_access()
        assert access is not None
        return access.create_client()

    def stop(self, signum: int = signal.SIGTERM) -> None:
        assert self.process is not None
        self.process.send_signal(signum)
        wait_for_exit_code(self.process, TIMEOUT_SECONDS)


class SimulatedHostFactory:
    """Creates the hosts for a test. Closing the factory kills their processes."""

    def __init__(self, directory: Path, program: Sequence[str] = (str(KVORUM_BINARY),)) -> None:
        self._directory = directory
        self._program = program
        self._hosts: list[SimulatedHost] = []

    def __call__(self, name: str) -> SimulatedHost:
        host = SimulatedHost(self._directory / f"{len(self._hosts)}-{name}", name, self._program)
        self._hosts.append(host)
        return host

    def close(self) -> None:
        for host in self._hosts:
            if host.process is not None:
                host.stop(signal.SIGKILL)
