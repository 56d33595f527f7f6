"""Starts test processes by forking, to avoid the cost of imports.

Starting a member takes 0.45 s of CPU time, or only 0.07 s if its modules are already imported. The
fork server imports everything once, and then forks a child for each member and each kvorumctl or
kvorumutl command. The child handles flags, environment variables and signals just like a normally
started process. This builds on `kvorum.testing.fork_server`, whose own members are embedded ones.
"""

from __future__ import annotations

import atexit
import ctypes
import functools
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
from pkgutil import walk_packages
from typing import IO, Any, Final, NamedTuple, NoReturn

from kvorum.testing.fork_server_client import ForkServerClient

TIMEOUT_SECONDS: Final = 60.0
_TOOL_PACKAGES: Final = {
    "kvorumctl": "kvorum._cli.ctl",
    "kvorumutl": "kvorum._cli.utl",
}
_LAZY_MODULES: Final = (
    "kvorum._member.api.rpc.auth",
    "kvorum._member.api.rpc.cluster",
    "kvorum._member.api.rpc.election",
    "kvorum._member.api.rpc.lock",
    "kvorum._member.api.rpc.maintenance",
    "kvorum._member.api.rpc.snapshot",
    "kvorum.client",
    "kvorum._wire.net.tls.acceptor",
    "kvorum._member.bootstrap.restart",
    "kvorum._wire.bolt.layout",
    "kvorum._operations.sidecar.__main__",
    "kvorum._operations.sidecar.insight.handlers.registry",
    "kvorum._hosting.daemon.startup",
    "kvorum._hosting.daemon.member_runner",
    "kvorum._member.server.repair.startup.failed_start",
    "kvorum._member.server.snapshots.db_stream",
    "kvorum._hosting.provisioning.maintenance",
    "kvorum._hosting.provisioning.member_certificate",
    "kvorum.client.blocking.client",
    "encodings.idna",
    "http",
    "lmdb.verify",
    "yaml",
)
"""Modules that a member imports lazily."""
_PR_SET_CHILD_SUBREAPER: Final = 36  # see prctl(2)
_CLONE_FS: Final = 0x200  # see unshare(2)


def wait_for_exit(process: subprocess.Popen[bytes] | ForkedProcess, timeout: float) -> None:
    """Return as soon as the process has exited, or after ``timeout`` seconds."""
    if process.poll() is not None:
        return
    if not hasattr(os, "pidfd_open"):  # Conda's build of Python lacks this function.
        deadline = time.monotonic() + timeout
        while process.poll() is None and time.monotonic() < deadline:
            time.sleep(0.01)
        return
    pidfd = os.pidfd_open(process.pid)
    try:
        select.select([pidfd], [], [], timeout)
    finally:
        os.close(pidfd)


class ForkedProcess:
    """A forked child process with an interface like `subprocess.Popen`."""

    def __init__(self, pid: int, args: Sequence[str]) -> None:
        self.pid = pid
        self.args = args
        self.returncode: int | None = None
        self.peak_memory_mib = 0
        """Peak resident memory. Set once the process has exited."""

    def poll(self) -> int | None:
        if self.returncode is None:
            pid, status, usage = os.wait4(self.pid, os.WNOHANG)
            if pid:
                self.returncode = os.waitstatus_to_exitcode(status)
                self.peak_memory_mib = usage.ru_maxrss >> 10
        return self.returncode

    def wait(self, timeout: float = TIMEOUT_SECONDS) -> int:
        """Wait for the process to exit, and return its exit code.

        Raises subprocess.TimeoutExpired if it is still running after ``timeout`` seconds.
        """
        wait_for_exit(self, timeout)
        code = self.poll()
        if code is None:
            raise subprocess.TimeoutExpired(list(self.args), timeout)
        return code

    def send_signal(self, signum: int) -> None:
        if self.poll() is None:
            os.kill(self.pid, signum)

    def kill(self) -> None:
        self.send_signal(signal.SIGKILL)


class ForkServer(ForkServerClient):
    """A process that preloads Kvorum and forks on request. It exits when the test process does."""

    def __init__(self) -> None:
        super().__init__([__file__])
        self._lock = threading.Lock()

    def spawn(
        self,
        command: Sequence[str],
        env: Mapping[str, str],
        stdout: IO[bytes],
        *,
        stderr: IO[bytes] | None = None,
        stdin: int | None = None,
        cwd: Path | None = None,
    ) -> ForkedProcess:
        """Start a Kvorum command or ``python -c`` in the calling thread's namespaces. ``stderr``
        defaults to ``stdout``."""
        fds = [stdout.fileno(), (stderr or stdout).fileno(), *([] if stdin is None else [stdin])]
        has_own_namespaces = not os.path.samefile("/proc/thread-self/ns/net", "/proc/self/ns/net")
        caller = threading.get_native_id() if has_own_namespaces else 0
        arguments = command, dict(env), cwd or Path.cwd(), caller
        with self._lock, _adopt_orphans():
            pid = self.send_command("spawn", *arguments, pass_fds=fds)
        return ForkedProcess(pid, command)


@functools.cache
def get_fork_server() -> ForkServer:
    """Return this process's fork server, starting it on first use."""
    server = ForkServer()
    atexit.register(server.close)
    return server


class ProcessResult(NamedTuple):
    """The result of a process that has exited."""

    code: int
    stdout: str
    stderr: str
    peak_memory_mib: int
    """Peak resident memory."""


def run_cli_tool(
    command: Sequence[str], env: Mapping[str, str], *, cwd: Path | None = None
) -> ProcessResult:
    """Run a kvorumctl or kvorumutl command.

    Raises subprocess.TimeoutExpired if the command does not finish in time.
    """
    with tempfile.TemporaryFile() as stdout, tempfile.TemporaryFile() as stderr:
        tool = get_fork_server().spawn(command, env, stdout, stderr=stderr, cwd=cwd)
        try:
            code = tool.wait()
        finally:
            tool.kill()
        outputs = []
        for file in (stdout, stderr):
            file.seek(0)
            outputs.append(file.read().decode("utf-8", "replace"))
        return ProcessResult(code, *outputs, tool.peak_memory_mib)


def enter_namespaces(task_id: int) -> None:
    """Move this thread into the network, UTS and mount namespaces of a process or thread."""
    libc, cwd = ctypes.CDLL(None, use_errno=True), os.getcwd()
    # A thread that shares its working directory with others cannot change its mount namespace.
    libc.unshare(_CLONE_FS)
    for kind in ("net", "uts", "mnt"):
        with open(f"/proc/{task_id}/ns/{kind}", "rb") as namespace:
            if libc.setns(namespace.fileno(), 0):
                raise OSError(ctypes.get_errno(), f"cannot enter {namespace.name}")
    os.chdir(cwd)


@contextmanager
def _adopt_orphans() -> Iterator[None]:
    """Temporarily make this process the parent of any orphaned descendants."""
    prctl = ctypes.CDLL(None).prctl
    prctl(_PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)
    try:
        yield
    finally:
        prctl(_PR_SET_CHILD_SUBREAPER, 0, 0, 0, 0)


class _CommandForker:
    """Handles the requests in the fork server."""

    def __init__(self, control: socket.socket) -> None:
        self._control = control

    def spawn(
        self, command: list[str], env: dict[str, str], cwd: str, caller: int, *fds: int
    ) -> int:
        """Fork twice, so that the test process becomes the command's parent. Return its ID."""
        main = load_entry_point(Path(command[0]).name)
        read_fd, write_fd = os.pipe()
        intermediate_pid = os.fork()
        if not intermediate_pid:
            if caller:
                enter_namespaces(caller)
            pid = os.fork()
            if not pid:
                self._control.close()
                os.close(read_fd)
                os.close(write_fd)
                os.chdir(cwd)
                _run_forked_child(main, fds, command, env)
            os.write(write_fd, b"%d" % pid)
            os._exit(0)
        os.waitpid(intermediate_pid, 0)
        pid = int(os.read(read_fd, 100))
        for fd in (*fds, read_fd, write_fd):
            os.close(fd)
        return pid


def _run_fork_server(control: socket.socket) -> None:
    from kvorum.testing import fork_server

    _use_min_bcrypt_cost()
    for name in _LAZY_MODULES:
        import_module(name)
    with tempfile.TemporaryDirectory() as directory:
        fork_server.warm_up(directory)
    fork_server.serve_requests(control, _CommandForker(control), "")
    os.killpg(0, signal.SIGKILL)  # the members that the tests have left running


def _use_min_bcrypt_cost() -> None:
    """Hash passwords with the minimum bcrypt cost, regardless of ``--bcrypt-cost``.

    At the default cost, each login takes 60 ms of CPU time, about as much as starting a member.
    """
    import bcrypt

    gensalt = bcrypt.gensalt
    bcrypt.gensalt = lambda cost, prefix: gensalt(4, prefix)


@functools.cache
def load_entry_point(program: str) -> Callable[[], int]:
    """Return a program's main function, and preload the modules of its subcommands."""
    if program.startswith("python"):
        return _exec_code_from_argv
    # The fuzzer runs `env`, because it needs a fresh interpreter to inject its mutations.
    if program == "env":
        return lambda: os.execvp(program, sys.argv)
    package = _TOOL_PACKAGES.get(program)
    if package is None:
        return import_module("kvorum._cli.server.main").main
    for module in walk_packages(import_module(package).__path__, f"{package}."):
        import_module(module.name)
    return import_module(f"{package}.main").main


def _fork_sidecar() -> None:
    """Fork the member's first sidecar process before the member starts any threads.

    The sidecar stays idle until the member needs it. Forking saves the time spent on its imports,
    which would take four times as long as starting a forked member.

    A sidecar is still started in a new interpreter when it is restarted, or when its member was not
    forked.
    """
    from kvorum._common import worker_processes
    from kvorum._member.server.sidecar.supervisor import SIDECAR_MODULE
    from kvorum._operations.sidecar.__main__ import main

    parent_end, child_end = socket.socketpair()
    if not (pid := os.fork()):
        parent_end.close()
        os.setsid()
        os.dup2(os.open(os.devnull, os.O_WRONLY), 1)
        environ, fds, _, _ = socket.recv_fds(child_end, 1 << 20, 1)
        if fds:
            os.environ.clear()
            # Use the member's current environment, because `kvorum up` adds the credentials for the
            # backup archive after the fork.
            os.environ.update(json.loads(environ))
            main(str(fds[0]))
        os._exit(0)
    child_end.close()
    real_start = worker_processes.start_worker_process

    def start_subprocess(module: str, *arguments: str, **options: Any) -> Any:
        if module != SIDECAR_MODULE:
            return real_start(module, *arguments, **options)
        worker_processes.start_worker_process = real_start
        with parent_end:
            socket.send_fds(
                parent_end, [json.dumps(dict(os.environ)).encode()], options["pass_fds"]
            )
        return ForkedProcess(pid, [module])

    worker_processes.start_worker_process = start_subprocess


def _exec_code_from_argv() -> int:
    _, option, code, *arguments = sys.argv
    assert option == "-c"
    sys.argv = [option, *arguments]
    exec(code, {"__name__": "__main__"})
    return 0


def _run_forked_child(
    main: Callable[[], int], fds: Sequence[int], command: list[str], env: dict[str, str]
) -> NoReturn:
    """Run the program in the forked child, and exit without returning to the fork server's loop."""
    code = 1
    try:
        for target_fd, fd in zip((1, 2, 0), fds, strict=False):
            os.dup2(fd, target_fd)
            os.close(fd)
        os.environ.clear()
        os.environ.update(env)
        sys.argv = command
        if Path(command[0]).name == "kvorum":
            _fork_sidecar()
        code = main()
    except SystemExit as error:
        code = error.code if isinstance(error.code, int) else 1
    except BaseException:
        traceback.print_exc()
    finally:
        sys.stdout.flush()
        sys.stderr.flush()
        os._exit(code)


if __name__ == "__main__":
    os.set_blocking(int(sys.argv[1]), True)  # gevent creates non-blocking sockets
    _run_fork_server(socket.socket(fileno=int(sys.argv[1])))
