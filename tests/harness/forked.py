"""Processes that are forked, where a program's imports would be most of its work.

A member that starts takes 0.45 s of CPU time, and 0.07 s without its imports. They are done once,
in a process of their own, and each member of the tests is a fork of that: the same program with the
same flags, environment and signals. So is a command of kvorumctl or kvorumutl.
"""

from __future__ import annotations

import atexit
import ctypes
import functools
import gc
import json
import os
import select
import signal
import socket
import subprocess
import sys
import tempfile
import threading
import time
import traceback
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from importlib import import_module
from pathlib import Path
from pkgutil import iter_modules
from typing import IO, Any, Final, NamedTuple, NoReturn

SECONDS: Final = 60.0
_TOOLS: Final = {"kvorumctl": "kvorum.commands.tools.ctl", "kvorumutl": "kvorum.commands.tools.utl"}
_LATER: Final = (
    "kvorum.member.api.rpc.auth",
    "kvorum.member.api.rpc.cluster",
    "kvorum.member.api.rpc.election",
    "kvorum.member.api.rpc.lock",
    "kvorum.member.api.rpc.maintenance",
    "kvorum.member.api.rpc.snapshot",
    "kvorum.client",
    "kvorum.common.net.tls.acceptor",
    "kvorum.member.bootstrap.restart",
    "kvorum.common.bolt.layout",
    "kvorum.sidecar.__main__",
    "yaml",
)
"""What a member imports only once it is asked for it."""
_PR_SET_CHILD_SUBREAPER: Final = 36  # of prctl(2)


def wait_for_exit(process: subprocess.Popen[bytes] | Forked, timeout: float) -> None:
    """Return as soon as the process has exited, or after ``timeout`` seconds."""
    if process.poll() is not None:
        return
    if not hasattr(os, "pidfd_open"):  # as in conda's Python
        until = time.monotonic() + timeout
        while process.poll() is None and time.monotonic() < until:
            time.sleep(0.01)
        return
    watched = os.pidfd_open(process.pid)
    try:
        select.select([watched], [], [], timeout)
    finally:
        os.close(watched)


class Forked:
    """A child of this process that was not started by `subprocess.Popen`, and is used like one."""

    def __init__(self, pid: int, args: Sequence[str]) -> None:
        self.pid = pid
        self.args = args
        self.returncode: int | None = None
        self.memory = 0
        """The most that it had, in MiB. Known once it has ended."""

    def poll(self) -> int | None:
        if self.returncode is None:
            pid, status, used = os.wait4(self.pid, os.WNOHANG)
            if pid:
                self.returncode = os.waitstatus_to_exitcode(status)
                self.memory = used.ru_maxrss >> 10
        return self.returncode

    def wait(self, timeout: float = SECONDS) -> int:
        """The exit code. Raises subprocess.TimeoutExpired."""
        wait_for_exit(self, timeout)
        code = self.poll()
        if code is None:
            raise subprocess.TimeoutExpired(list(self.args), timeout)
        return code

    def send_signal(self, number: int) -> None:
        if self.poll() is None:
            os.kill(self.pid, number)

    def kill(self) -> None:
        self.send_signal(signal.SIGKILL)


class Launcher:
    """The process that has the imports. It ends when this one does."""

    def __init__(self) -> None:
        self._turn = threading.Lock()
        self._control, theirs = socket.socketpair()
        self._control.settimeout(SECONDS)
        with theirs:
            self._process = subprocess.Popen(
                [sys.executable, "-P", __file__, str(theirs.fileno())],
                stdin=subprocess.DEVNULL,
                pass_fds=[theirs.fileno()],
                start_new_session=True,  # Ctrl-C is for the tests, which still want their members
            )

    def start(
        self,
        command: Sequence[str],
        env: Mapping[str, str],
        out: IO[bytes],
        *,
        errors: IO[bytes] | None = None,
        stdin: int | None = None,
        folder: Path | None = None,
    ) -> Forked:
        """Run one of our programs, or ``python -c`` with code that uses them. ``out`` takes what it
        prints, also on standard error if there is no ``errors``."""
        question = json.dumps([command, dict(env), str(folder or Path.cwd())]).encode()
        with self._turn, _adopting():
            files = [out.fileno(), (errors or out).fileno()]
            if stdin is not None:
                files.append(stdin)
            socket.send_fds(self._control, [question], files)
            answer = self._control.recv(100)
        assert answer, "the process that members are forked from has ended"
        return Forked(int(answer), command)

    def close(self) -> None:
        self._control.close()
        self._process.wait(SECONDS)


@functools.cache
def launcher() -> Launcher:
    """The one of this process, made when it is first asked for."""
    made = Launcher()
    atexit.register(made.close)
    return made


class Ended(NamedTuple):
    """A program that has come to its end."""

    code: int
    out: str
    errors: str
    memory: int
    """The most that it had, in MiB."""


def run_tool(
    command: Sequence[str], env: Mapping[str, str], *, folder: Path | None = None
) -> Ended:
    """Run a command of kvorumctl or kvorumutl. Raises subprocess.TimeoutExpired."""
    with tempfile.TemporaryFile() as out, tempfile.TemporaryFile() as errors:
        tool = launcher().start(command, env, out, errors=errors, folder=folder)
        try:
            code = tool.wait()
        finally:
            tool.kill()
        said = []
        for file in (out, errors):
            file.seek(0)
            said.append(file.read().decode("utf-8", "replace"))
        return Ended(code, *said, tool.memory)


@contextmanager
def _adopting() -> Iterator[None]:
    """Meanwhile, grandchildren whose parents end become children of this process."""
    prctl = ctypes.CDLL(None).prctl
    prctl(_PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)
    try:
        yield
    finally:
        prctl(_PR_SET_CHILD_SUBREAPER, 0, 0, 0, 0)


def _launch(control: socket.socket) -> None:
    """In the launcher: import, then fork a member for each question."""
    from kvorum.common.fast_imports import import_trees

    import_trees()
    import kvorum.commands.cli.run
    import kvorum.commands.up.main  # noqa: F401 - for the forks

    _hash_quickly()
    _try_one()
    assert threading.active_count() == 1, "a fork would lack the other threads"
    while True:
        question, files, _, _ = socket.recv_fds(control, 1 << 20, 3)
        if not question:  # the tests have ended, perhaps without stopping their members
            os.killpg(0, signal.SIGKILL)
        command, env, folder = json.loads(question)
        main = main_of(Path(command[0]).name)
        told, tell = os.pipe()
        middle = os.fork()
        if not middle:
            pid = os.fork()
            if not pid:
                control.close()
                os.closerange(told, tell + 1)
                os.chdir(folder)
                _live(main, files, command, env)
            os.write(tell, b"%d" % pid)
            os._exit(0)
        os.waitpid(middle, 0)  # from here on the member is the tests' child
        control.send(os.read(told, 100))
        for file in (*files, told, tell):
            os.close(file)


def _hash_quickly() -> None:
    """Make the hashes of passwords as cheap as bcrypt has them, whatever ``--bcrypt-cost`` says.
    With the usual cost each login takes 60 ms of CPU time, about as much as the start of a
    member."""
    import bcrypt

    gensalt = bcrypt.gensalt
    bcrypt.gensalt = lambda cost, prefix: gensalt(4, prefix)


def _try_one() -> None:
    """Run a member for a moment: what each would compute or import then is done. That is a quarter
    of the rest of a start."""
    for name in _LATER:
        import_module(name)
    from kvorum import embed

    anywhere = "http://127.0.0.1:0"
    with (
        tempfile.TemporaryDirectory() as folder,
        embed.run(data_dir=folder, listen_client_urls=anywhere, log_level="error"),
    ):
        pass
    gc.collect()
    gc.freeze()


@functools.cache
def main_of(program: str) -> Callable[[], int]:
    """Where a program begins. What its commands import is imported here, once."""
    if program.startswith("python"):
        return _run_code
    if program == "env":  # the fuzzer plants its faults in a new interpreter
        return lambda: os.execvp(program, sys.argv)
    package = _TOOLS.get(program)
    if package is None:
        return import_module("kvorum.commands.cli.server").main  # type: ignore[no-any-return]
    for module in iter_modules(import_module(package).__path__, f"{package}."):
        import_module(module.name)
    return import_module(f"{package}.main").main  # type: ignore[no-any-return]


def _fork_sidecar() -> None:
    """Fork the member's first sidecar now, before there are threads, and let it wait until the
    member asks for it. Its imports would cost four times as much as the start of a forked member.
    Later sidecars, and those of members that are not forked, start as usual."""
    from kvorum.common import helpers
    from kvorum.member.server.sidecar.process import MODULE
    from kvorum.sidecar.__main__ import main

    parent_end, child_end = socket.socketpair()
    if not (pid := os.fork()):
        parent_end.close()
        os.setsid()
        os.dup2(os.open(os.devnull, os.O_WRONLY), 1)
        environ, files, _, _ = socket.recv_fds(child_end, 1 << 20, 1)
        if files:
            os.environ.clear()
            os.environ.update(json.loads(environ))  # `kvorum up` adds the archive's credentials
            main(str(files[0]))
        os._exit(0)
    child_end.close()
    real_start = helpers.start

    def start(module: str, *arguments: str, **options: Any) -> Any:
        if module != MODULE:
            return real_start(module, *arguments, **options)
        helpers.start = real_start
        with parent_end:
            socket.send_fds(
                parent_end, [json.dumps(dict(os.environ)).encode()], options["pass_fds"]
            )
        return Forked(pid, [module])

    helpers.start = start


def _run_code() -> int:
    _, option, code, *arguments = sys.argv
    assert option == "-c"
    sys.argv = [option, *arguments]
    exec(code, {"__name__": "__main__"})
    return 0


def _live(
    main: Callable[[], int], files: list[int], command: list[str], env: dict[str, str]
) -> NoReturn:
    """In the fork: be the program, and never come back to the launcher's code."""
    code = 1
    try:
        for number, file in zip((1, 2, 0), files, strict=False):
            os.dup2(file, number)
            os.close(file)
        os.environ.clear()
        os.environ.update(env)
        sys.argv = command
        if Path(command[0]).name == "kvorum":
            _fork_sidecar()
        code = main()
    except SystemExit as end:
        code = end.code if isinstance(end.code, int) else 1
    except BaseException:
        traceback.print_exc()
    finally:
        sys.stdout.flush()
        sys.stderr.flush()
        os._exit(code)


if __name__ == "__main__":
    os.set_blocking(int(sys.argv[1]), True)  # gevent creates non-blocking sockets
    _launch(socket.socket(fileno=int(sys.argv[1])))
