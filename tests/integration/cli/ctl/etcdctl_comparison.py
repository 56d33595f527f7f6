"""Compare kvorumctl with etcdctl, using one etcd server for each tool.

The servers have the same IDs and receive the same commands, so the tools must print the same
output.
"""

from __future__ import annotations

import difflib
import os
import pty
import re
import shlex
import signal
import subprocess
import sys
import tempfile
import termios
from collections.abc import Mapping, Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import IO, NamedTuple

from harness.forkserver import ForkedProcess, get_fork_server
from harness.free_ports import free_port
from harness.member_process import MemberFactory, MemberProcess
from harness.polling import HANG_SECONDS, wait_for
from harness.process_cluster import start_members, wait_for_storage_version
from harness.server_binaries import EtcdBinaries

TIMEOUT_SECONDS = 20.0
FAST_SERVER_FLAGS = ("--log-level=error", "--unsafe-no-fsync", "--bcrypt-cost=4")
OUTPUT_FORMATS = ("simple", "json", "fields", "protobuf", "table")

_VOLATILE_PATTERNS = (
    (rb"Member [ 0-9a-f]{16} ", b"Member <id> "),  # Member IDs are padded with spaces.
    (rb"\b\d{16,20}\b", b"<id>"),
    (rb" ?\b[0-9a-f]{14,16}\b", b"<id>"),
    (rb"took[ =:\"]+[\d.]+[a-z\xc2\xb5]+", b"took <time>"),
    (rb'"Took" : [\d.]+[a-z\xc2\xb5]+', b"took <time>"),
    (rb"3\.[67](?![.\d])", b"<version>"),  # the cluster version changes during a downgrade
    (rb"remaining\(\d+s\)", b"remaining(<time>)"),
    (rb'("ttl":|"TTL" : )\d+', rb"\1<time>"),
    (rb'("raft(Applied)?Index":|"Raft(Applied)?Index" : )\d+', rb"\1<index>"),
    (rb'("dbSize(InUse)?":|"DBSize(InUse)?" : )\d+', rb"\1<size>"),
)
"""(pattern, placeholder) pairs for masking output that varies between runs."""


class CommandResult(NamedTuple):
    out: bytes
    error: str
    code: int


class CtlComparisonServerPair:
    """Two identical etcd servers: one for etcdctl and one for kvorumctl."""

    def __init__(self, binaries: EtcdBinaries, member_factory: MemberFactory) -> None:
        self.etcdctl = binaries.etcdctl
        self.ids: list[str] = []
        """The values to substitute for an ``ID`` argument. The first is for etcdctl, and the second
        is for kvorumctl."""
        # Both servers advertise this peer URL, so that they derive the same IDs. Nothing connects
        # to it.
        peer = f"http://127.0.0.1:{free_port()}"
        flags = [f"--initial-advertise-peer-urls={peer}", f"--initial-cluster=m={peer}"]
        flags += [*FAST_SERVER_FLAGS, "--quota-backend-bytes=33554432"]
        self.etcdctl_server, self.kvorumctl_server = (
            member_factory(binaries.etcd, flags=flags) for _ in range(2)
        )
        start_members((self.etcdctl_server, self.kvorumctl_server))
        wait_for_storage_version(self.etcdctl_server)
        wait_for_storage_version(self.kvorumctl_server)

    def run_both(
        self, args: Sequence[str], stdin: bytes = b"", **environ: str
    ) -> tuple[CommandResult, CommandResult]:
        """Run a command with both tools, and return the results of etcdctl and kvorumctl."""
        with tempfile.TemporaryFile() as stdin_file:
            stdin_file.write(stdin)
            stdin_file.seek(0)
            etcdctl = subprocess.Popen(
                [
                    self.etcdctl,
                    "--endpoints",
                    self.etcdctl_server.endpoint,
                    *self._substitute_id(0, args),
                ],
                stdin=stdin_file,
                stdout=subprocess.PIPE,
                stderr=subprocess.PIPE,
                env={"PATH": os.environ["PATH"], **environ},
            )
        actual = run_kvorumctl(
            ["--endpoints", self.kvorumctl_server.endpoint, *self._substitute_id(1, args)],
            stdin,
            environ,
        )
        try:
            out, stderr = etcdctl.communicate(timeout=TIMEOUT_SECONDS)
        finally:
            etcdctl.kill()
        lines = stderr.decode("utf-8", "replace").splitlines(keepends=True)
        error = "".join(line for line in lines if not line.startswith('{"level"'))
        return CommandResult(out, error, etcdctl.returncode), actual

    def _substitute_id(self, index: int, args: Sequence[str]) -> list[str]:
        return [self.ids[index] if arg == "ID" and self.ids else arg for arg in args]

    def normalize_output(self, member: MemberProcess, output: bytes) -> bytes:
        """Replace values that vary between runs with placeholders."""
        output = output.replace(member.endpoint.encode(), b"<endpoint>")
        for pattern, placeholder in _VOLATILE_PATTERNS:
            output = re.sub(pattern, placeholder, output)
        return output

    def diff_output(self, args: Sequence[str], stdin: bytes = b"", **environ: str) -> str:
        """Run a command with both tools, and describe the differences. Return an empty string if
        there are none."""
        expected, actual = self.run_both(args, stdin, **environ)
        expected_out, actual_out = (
            self.normalize_output(self.etcdctl_server, expected.out),
            self.normalize_output(self.kvorumctl_server, actual.out),
        )
        lines = []
        if expected_out != actual_out:
            texts = (
                repr(part)[2:-1].replace("\\n", "\n").split("\n")
                for part in (expected_out, actual_out)
            )
            lines += difflib.unified_diff(*texts, "etcdctl", "kvorumctl", lineterm="")
        if expected.code != actual.code:
            lines.append(f"exit code: {expected.code} from etcdctl, {actual.code} from kvorumctl")
        expected_error = _extract_error_line(expected.error)
        if expected_error and not _extract_error_line(actual.error).startswith(
            expected_error.replace("etcdctl", "kvorumctl")
        ):
            lines += [f"etcdctl:   {expected_error}", f"kvorumctl: {actual.error.strip()}"]
        if not lines:
            return ""
        return "\n".join([f"$ {shlex.join(args)}", *lines])


def _extract_error_line(text: str) -> str:
    """Return the ``Error:`` line, which scripts may depend on.

    Known mistakes in etcdctl's wording are corrected, so that they do not count as differences.
    """
    for line in text.splitlines():
        if line.startswith("Error: "):
            return line.partition("; got ")[0].replace("txn compare request", "txn request")
    return ""


KVORUMCTL_COMMAND = (
    sys.executable,
    "-c",
    "from kvorum.entry_points import kvorumctl; kvorumctl()",
)
"""The command that runs kvorumctl in a new interpreter."""


def _start_kvorumctl(
    args: Sequence[str], environ: Mapping[str, str], stdin: int, out: IO[bytes], errors: IO[bytes]
) -> ForkedProcess:
    env = {name: value for name, value in os.environ.items() if not name.startswith("ETCDCTL_")}
    env.update(environ)
    return get_fork_server().spawn(["kvorumctl", *args], env, out, stderr=errors, stdin=stdin)


class RunningCommand:
    """A long-running command, and the output that it has produced so far. The command is run with
    kvorumctl, unless a path to ``etcdctl`` is given."""

    def __init__(self, args: Sequence[str], *, etcdctl: Path | None = None, **environ: str) -> None:
        self._out = tempfile.TemporaryFile()  # noqa: SIM115 - closed by `wait_for_exit`
        self._error = tempfile.TemporaryFile()  # noqa: SIM115
        read_fd, self._stdin_fd = os.pipe()
        self.process: ForkedProcess | subprocess.Popen[bytes]
        if etcdctl is None:
            self.process = _start_kvorumctl(args, environ, read_fd, self._out, self._error)
        else:
            self.process = subprocess.Popen(
                [etcdctl, *args],
                stdin=read_fd,
                stdout=self._out,
                stderr=self._error,
                env={"PATH": os.environ["PATH"], **environ},
            )
        os.close(read_fd)

    @property
    def out(self) -> bytes:
        return os.pread(self._out.fileno(), 1 << 20, 0)

    @property
    def error(self) -> str:
        return os.pread(self._error.fileno(), 1 << 20, 0).decode("utf-8", "replace")

    def wait_for_output(self, text: bytes) -> None:
        """Wait until `text` appears on standard output."""

        def has_output() -> bool:
            assert self.process.poll() is None or text in self.out, self.error
            return text in self.out

        wait_for(has_output, f"{text!r} from {self.process.args!r}")

    def write_stdin(self, text: bytes) -> None:
        os.write(self._stdin_fd, text)

    def stop(self, signum: int = signal.SIGINT) -> CommandResult:
        """Send a signal, and wait for the command to exit."""
        self.process.send_signal(signum)
        return self.wait_for_exit()

    def wait_for_exit(self) -> CommandResult:
        """Close standard input, and wait for the command to exit."""
        os.close(self._stdin_fd)
        try:
            code = self.process.wait(TIMEOUT_SECONDS)
            return CommandResult(self.out, self.error, code)
        finally:
            self.process.kill()
            self._out.close()
            self._error.close()


def run_kvorumctl(args: Sequence[str], stdin: bytes, environ: Mapping[str, str]) -> CommandResult:
    """Run kvorumctl to completion."""
    with ExitStack() as stack:
        stdin_file, out, error = (stack.enter_context(tempfile.TemporaryFile()) for _ in range(3))
        stdin_file.write(stdin)
        stdin_file.seek(0)
        process = _start_kvorumctl(args, environ, stdin_file.fileno(), out, error)
        try:
            code = process.wait()
        finally:
            process.kill()
        out.seek(0)
        error.seek(0)
        return CommandResult(out.read(), error.read().decode("utf-8", "replace"), code)


def run_in_terminal(*args: str, width: int = 200, quit_after: bytes = b"") -> str:
    """Run kvorumctl in a pseudo-terminal and return its output. Press q once `quit_after`
    appears."""
    master_fd, slave_fd = pty.openpty()
    termios.tcsetwinsize(slave_fd, (50, width))
    process = subprocess.Popen(
        [*KVORUMCTL_COMMAND, *args], stdin=slave_fd, stdout=slave_fd, stderr=slave_fd
    )
    os.close(slave_fd)
    output = b""
    try:
        while data := os.read(master_fd, 4096):
            output += data
            if quit_after and quit_after in output:
                os.write(master_fd, b"q")
                quit_after = b""
    except OSError:  # the child has closed the terminal
        pass
    process.wait(HANG_SECONDS)
    os.close(master_fd)
    return output.decode()
