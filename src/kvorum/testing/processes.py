"""The tests' side of the processes in which members run.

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
import sys
import threading
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from tempfile import TemporaryFile
from typing import Any, Final

ANSWER_SECONDS: Final = 60.0
"""Seconds to wait for a response. Even on an overloaded machine, none arrives after that."""

PYTHON_SETTINGS: Final = frozenset(
    {"PYTHONPATH", "PYTHONHOME", "PYTHONPYCACHEPREFIX", "PYTHONDONTWRITEBYTECODE"}
)
"""Environment variables that tell Python where to find its modules."""


class MemberError(Exception):
    """Raised when a member cannot do what a test asks for, or has stopped unexpectedly."""


class Channel:
    """Sends requests to another process, and waits for the responses. Threads take turns."""

    def __init__(self, end: socket.socket) -> None:
        end.settimeout(ANSWER_SECONDS)
        self._end = end
        self._answers = end.makefile("rb")
        self._turn = threading.Lock()
        self._asked = 0

    def wait_ready(self) -> Any:
        """Wait until the process is ready, and return its first result. Raises the errors of
        `ask`."""
        with self._turn:
            return self._answer(0)

    def ask(self, *question: object, lent: socket.socket | None = None) -> Any:
        """Send a request and return the result. The socket ``lent`` is sent along with it.

        Raises EOFError if the process has stopped, and MemberError if it cannot carry out the
        request.
        """
        with self._turn:
            self._asked += 1
            line = json.dumps((self._asked, *question), default=str).encode() + b"\n"
            try:
                if lent is None:
                    self._end.sendall(line)
                else:
                    socket.send_fds(self._end, [line], [lent.fileno()])
            except OSError as error:
                raise EOFError from error
            return self._answer(self._asked)

    def _answer(self, wanted: int) -> Any:
        """Read the response with this number. Skip responses whose callers were interrupted by
        Ctrl-C."""
        number = -1
        while number != wanted:
            try:
                line = self._answers.readline()
            except TimeoutError:
                raise MemberError(
                    f"the member did not respond within {ANSWER_SECONDS:g} s"
                ) from None
            except OSError:
                line = b""
            if not line:
                raise EOFError
            number, value, error = json.loads(line)
        if error:
            raise MemberError(error)
        return value

    @property
    def ended(self) -> bool:
        """Whether the other process has stopped. Do not use this while waiting for a response."""
        poller = select.poll()
        poller.register(self._end, select.POLLIN)
        return bool(poller.poll(0)) and not self._end.recv(1, socket.MSG_PEEK)

    def close(self) -> None:
        # The other end may already be closed.
        with suppress(OSError):
            # A fork of the tests may have a copy of the socket, which ``close`` alone would leave
            # open.
            self._end.shutdown(socket.SHUT_RDWR)
        self._answers.close()
        self._end.close()


class Template:
    """The process from which members are forked; see the module `template`. However the tests'
    process ends, this one then stops, too, and removes all members and their data."""

    def __init__(self, program: Sequence[str] = ("kvorum.testing.template",)) -> None:
        """``program`` is the module to run, followed by its first arguments.

        Raises MemberError if the process cannot start.
        """
        end, theirs = socket.socketpair()
        self._channel = Channel(end)
        # A file instead of a pipe, because nothing reads from it while the tests run, and a full
        # pipe would block the process.
        self._errors = TemporaryFile()  # noqa: SIM115 - closed by `close`
        # With -P, Python does not mistake a module in the tests' directory for one of its own.
        command = [sys.executable, "-P", "-m", *program, str(theirs.fileno())]
        with theirs:
            self._process = subprocess.Popen(
                command,
                stdin=subprocess.DEVNULL,
                stdout=self._errors,
                stderr=self._errors,
                env=_environment(),
                pass_fds=[theirs.fileno()],
                # Ctrl-C is meant for the tests, which still need their members to clean up.
                start_new_session=True,
            )
        try:
            self.folder = Path(self._channel.wait_ready())
        except BaseException as error:
            self._errors.seek(0)
            text = self._errors.read().decode("utf-8", "replace")
            self.close()
            if isinstance(error, EOFError):
                raise MemberError(f"cannot start the process that runs members:\n{text}") from None
            raise

    def ask(self, *question: object, lent: socket.socket | None = None) -> Any:
        """Send a request to the process from which members are forked. Raises MemberError."""
        try:
            return self._channel.ask(*question, lent=lent)
        except EOFError:
            raise MemberError("the process that starts members was killed") from None

    def close(self) -> None:
        """Stop all members and remove their data."""
        self._channel.close()
        try:
            self._process.wait(ANSWER_SECONDS)
        except subprocess.TimeoutExpired:
            self._process.kill()
            self._process.wait()
        self._errors.close()


def _environment() -> dict[str, str]:
    """Return the environment without variables that make Python slow or strict, or measure its
    coverage."""
    kept = {
        name: value
        for name, value in os.environ.items()
        if name in PYTHON_SETTINGS or not name.startswith(("PYTHON", "COV"))
    }
    # Without this, macOS can abort a fork of a process that has ever had a second thread.
    return kept | {"OBJC_DISABLE_INITIALIZE_FORK_SAFETY": "YES"}


class Life(Channel):
    """One process of a member, from start to end."""

    def __init__(self, template: Template, folder: Path, settings: dict[str, object]) -> None:
        self._template = template
        self.ready = False
        end, theirs = socket.socketpair()
        super().__init__(end)
        with theirs:
            self.pid = template.ask("start", folder, settings, lent=theirs)

    def wait_ready(self) -> None:
        """Wait until the member accepts clients. Raises EOFError and MemberError."""
        if not self.ready:
            super().wait_ready()
            self.ready = True

    def signal(self, number: signal.Signals) -> None:
        """Send a signal, and wait until it has taken effect."""
        self._template.ask("signal", self.pid, number)

    def end(self) -> None:
        self.signal(signal.SIGKILL)
        self.close()
