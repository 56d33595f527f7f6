"""Controls the fork server and the member processes from the test process.

Both sides exchange lines of JSON: ``[number, request, *arguments]`` and
``[number, result, error]``. When a process is ready, it sends a result with the number 0.
"""

from __future__ import annotations

import json
import os
import select
import signal
import socket
import subprocess
import threading
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from tempfile import TemporaryFile
from typing import Any, Final

from kvorum._common.interpreter import start_python

RESPONSE_TIMEOUT_SECONDS: Final = 60.0
"""Seconds to wait for a response. Even on an overloaded machine, none arrives after that."""

INHERITED_PYTHON_ENV_VARS: Final = frozenset(
    {"PYTHONPATH", "PYTHONHOME", "PYTHONPYCACHEPREFIX", "PYTHONDONTWRITEBYTECODE"}
)
"""Environment variables that tell Python where to find its modules."""


class MemberError(Exception):
    """Raised when a member cannot do what a test asks for, or has stopped unexpectedly."""


class ProcessControlChannel:
    """Sends requests to another process, and waits for the responses. Thread-safe."""

    def __init__(self, sock: socket.socket) -> None:
        sock.settimeout(RESPONSE_TIMEOUT_SECONDS)
        self._socket = sock
        self._reader = sock.makefile("rb")
        self._lock = threading.Lock()
        self._last_request_id = 0

    def wait_ready(self) -> Any:
        """Wait until the process is ready, and return its first result. Raises the errors of
        `send_command`."""
        with self._lock:
            return self._read_response(0)

    def send_command(self, *command: object, pass_fds: Sequence[int] = ()) -> Any:
        """Send a request and return the result. ``pass_fds`` are sent along with it.

        Raises EOFError if the process has stopped, and MemberError if it cannot carry out the
        request.
        """
        with self._lock:
            self._last_request_id += 1
            line = json.dumps((self._last_request_id, *command), default=str).encode() + b"\n"
            try:
                if not pass_fds:
                    self._socket.sendall(line)
                else:
                    socket.send_fds(self._socket, [line], pass_fds)
            except OSError as error:
                raise EOFError from error
            return self._read_response(self._last_request_id)

    def _read_response(self, request_id: int) -> Any:
        """Read the response with this ID. Skip responses whose callers were interrupted by
        Ctrl-C."""
        response_id = -1
        while response_id != request_id:
            try:
                line = self._reader.readline()
            except TimeoutError:
                raise MemberError(
                    f"the member did not respond within {RESPONSE_TIMEOUT_SECONDS:g} s"
                ) from None
            except OSError:
                line = b""
            if not line:
                raise EOFError
            response_id, value, error = json.loads(line)
        if error:
            raise MemberError(error)
        return value

    @property
    def has_exited(self) -> bool:
        """Whether the other process has stopped. Do not use this while waiting for a response."""
        poller = select.poll()
        poller.register(self._socket, select.POLLIN)
        return bool(poller.poll(0)) and not self._socket.recv(1, socket.MSG_PEEK)

    def close(self) -> None:
        # The other end may already be closed.
        with suppress(OSError):
            # A fork of the tests may have a copy of the socket, which ``close`` alone would leave
            # open.
            self._socket.shutdown(socket.SHUT_RDWR)
        self._reader.close()
        self._socket.close()


class ForkServerClient:
    """Starts and controls the fork server (see the `fork_server` module). However the test process
    exits, the fork server then stops too, and removes all members and their data."""

    def __init__(self, python_args: Sequence[str] = ("-m", "kvorum.testing.fork_server")) -> None:
        """``python_args`` tell Python what to run.

        Raises MemberError if the process cannot start.
        """
        sock, child_sock = socket.socketpair()
        self._channel = ProcessControlChannel(sock)
        # A file instead of a pipe, because nothing reads from it while the tests run, and a full
        # pipe would block the process.
        self._output_file = TemporaryFile()  # noqa: SIM115 - closed by `close`
        with child_sock:
            self._process = start_python(
                [*python_args, str(child_sock.fileno())],
                stdin=subprocess.DEVNULL,
                stdout=self._output_file,
                stderr=self._output_file,
                env=_build_child_environment(),
                pass_fds=[child_sock.fileno()],
                # Ctrl-C is meant for the tests, which still need their members to clean up.
                start_new_session=True,
            )
        try:
            self.directory = Path(self._channel.wait_ready())
        except BaseException as error:
            self._output_file.seek(0)
            text = self._output_file.read().decode("utf-8", "replace")
            self.close()
            if isinstance(error, EOFError):
                raise MemberError(f"cannot start the process that runs members:\n{text}") from None
            raise

    def send_command(self, *command: object, pass_fds: Sequence[int] = ()) -> Any:
        """Send a request to the process from which members are forked. Raises MemberError."""
        try:
            return self._channel.send_command(*command, pass_fds=pass_fds)
        except EOFError:
            raise MemberError("the process that starts members was killed") from None

    def close(self) -> None:
        """Stop all members and remove their data."""
        self._channel.close()
        try:
            self._process.wait(RESPONSE_TIMEOUT_SECONDS)
        except subprocess.TimeoutExpired:
            self._process.kill()
            self._process.wait()
        self._output_file.close()


def _build_child_environment() -> dict[str, str]:
    """Return the environment without variables that make Python slow or strict, or measure its
    coverage."""
    inherited = {
        name: value
        for name, value in os.environ.items()
        if name in INHERITED_PYTHON_ENV_VARS or not name.startswith(("PYTHON", "COV"))
    }
    # Without this, macOS can abort a fork of a process that has ever had a second thread.
    return inherited | {"OBJC_DISABLE_INITIALIZE_FORK_SAFETY": "YES"}


class ForkedMemberProcess(ProcessControlChannel):
    """A handle to one process of a member. Each restart creates a new one."""

    def __init__(
        self, fork_server: ForkServerClient, directory: Path, settings: dict[str, object]
    ) -> None:
        self._fork_server = fork_server
        self.ready = False
        sock, child_sock = socket.socketpair()
        super().__init__(sock)
        with child_sock:
            self.pid = fork_server.send_command(
                "start", directory, settings, pass_fds=[child_sock.fileno()]
            )

    def wait_ready(self) -> None:
        """Wait until the member accepts clients. Raises EOFError and MemberError."""
        if not self.ready:
            super().wait_ready()
            self.ready = True

    def send_signal(self, signum: signal.Signals) -> None:
        """Send a signal, and wait until it has taken effect."""
        self._fork_server.send_command("signal", self.pid, signum)

    def kill(self) -> None:
        self.send_signal(signal.SIGKILL)
        self.close()
