"""Two real etcds with the same ids: one for etcdctl, one for kvorumctl. Both get the same commands,
so they stay alike, and the tools must print the same."""

from __future__ import annotations

import difflib
import os
import re
import shlex
import signal
import subprocess
import sys
import tempfile
from collections.abc import Mapping, Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import IO, NamedTuple

from tests.harness.binaries import Binaries
from tests.harness.cluster import start_all, wait_storage_version
from tests.harness.forked import Forked, launcher
from tests.harness.member import Member, MemberFactory
from tests.harness.ports import free_port
from tests.harness.wait import wait_for

SECONDS = 20.0
QUICK_FLAGS = ("--log-level=error", "--unsafe-no-fsync", "--bcrypt-cost=4")
FORMATS = ("simple", "json", "fields", "protobuf", "table")

_CHANGING = (
    (rb"Member [ 0-9a-f]{16} ", b"Member <id> "),  # padded with spaces
    (rb"\b\d{16,20}\b", b"<id>"),
    (rb" ?\b[0-9a-f]{14,16}\b", b"<id>"),
    (rb"took[ =:\"]+[\d.]+[a-z\xc2\xb5]+", b"took <time>"),
    (rb'"Took" : [\d.]+[a-z\xc2\xb5]+', b"took <time>"),
    (rb"3\.[67](?![.\d])", b"<version>"),  # of the cluster, a moment after a downgrade has begun
    (rb"remaining\(\d+s\)", b"remaining(<time>)"),
    (rb'("ttl":|"TTL" : )\d+', rb"\1<time>"),
    (rb'("raft(Applied)?Index":|"Raft(Applied)?Index" : )\d+', rb"\1<index>"),
    (rb'("dbSize(InUse)?":|"DBSize(InUse)?" : )\d+', rb"\1<size>"),
)
"""What differs from run to run."""


class Printed(NamedTuple):
    out: bytes
    error: str
    code: int


class Twins:
    """``theirs`` is the server that etcdctl changes, ``ours`` the one of kvorumctl."""

    def __init__(self, tools: Binaries, make: MemberFactory) -> None:
        self.etcdctl = tools.etcdctl
        self.ids: list[str] = []
        """What ID stands for in commands: for the one server, and the other."""
        peer = f"http://127.0.0.1:{free_port()}"  # nobody goes there; ids are made of it
        flags = [f"--initial-advertise-peer-urls={peer}", f"--initial-cluster=m={peer}"]
        flags += [*QUICK_FLAGS, "--quota-backend-bytes=33554432"]
        self.theirs, self.ours = (make(tools.etcd, flags=flags) for _ in range(2))
        start_all((self.theirs, self.ours))
        wait_storage_version(self.theirs)
        wait_storage_version(self.ours)

    def run(
        self, args: Sequence[str], given: bytes = b"", **environ: str
    ) -> tuple[Printed, Printed]:
        """What etcdctl prints, and what we print."""
        with tempfile.TemporaryFile() as source:
            source.write(given)
            source.seek(0)
            etcdctl = subprocess.Popen(
                [self.etcdctl, "--endpoints", self.theirs.endpoint, *self._about(0, args)],
                stdin=source,
                stdout=subprocess.PIPE,
                stderr=subprocess.PIPE,
                env={"PATH": os.environ["PATH"], **environ},
            )
        ours = run_ours(["--endpoints", self.ours.endpoint, *self._about(1, args)], given, environ)
        try:
            out, told = etcdctl.communicate(timeout=SECONDS)
        finally:
            etcdctl.kill()
        lines = told.decode("utf-8", "replace").splitlines(keepends=True)
        error = "".join(line for line in lines if not line.startswith('{"level"'))
        return Printed(out, error, etcdctl.returncode), ours

    def _about(self, which: int, args: Sequence[str]) -> list[str]:
        return [self.ids[which] if arg == "ID" and self.ids else arg for arg in args]

    def plain(self, member: Member, printed: bytes) -> bytes:
        """An output without what differs from run to run."""
        printed = printed.replace(member.endpoint.encode(), b"<endpoint>")
        for pattern, name in _CHANGING:
            printed = re.sub(pattern, name, printed)
        return printed

    def difference(self, args: Sequence[str], given: bytes = b"", **environ: str) -> str:
        """Run a command with both tools. Empty if they agree."""
        theirs, ours = self.run(args, given, **environ)
        wanted, found = self.plain(self.theirs, theirs.out), self.plain(self.ours, ours.out)
        lines = []
        if wanted != found:
            texts = (repr(part)[2:-1].replace("\\n", "\n").split("\n") for part in (wanted, found))
            lines += difflib.unified_diff(*texts, "etcdctl", "kvorumctl", lineterm="")
        if theirs.code != ours.code:
            lines.append(f"exit code: {theirs.code} of etcdctl, {ours.code} of kvorumctl")
        said = _error_line(theirs.error)
        if said and not _error_line(ours.error).startswith(said.replace("etcdctl", "kvorumctl")):
            lines += [f"etcdctl:   {said}", f"kvorumctl: {ours.error.strip()}"]
        if not lines:
            return ""
        return "\n".join([f"$ {shlex.join(args)}", *lines])


def _error_line(text: str) -> str:
    """What scripts may look for. Of what they do not, etcdctl's own slips are left out."""
    for line in text.splitlines():
        if line.startswith("Error: "):
            return line.partition("; got ")[0].replace("txn compare request", "txn request")
    return ""


PROGRAM = (sys.executable, "-c", "from kvorum.commands.tools.ctl.main import start; start()")
"""kvorumctl as a program of its own."""


def _start(
    args: Sequence[str], environ: Mapping[str, str], stdin: int, out: IO[bytes], errors: IO[bytes]
) -> Forked:
    env = {name: value for name, value in os.environ.items() if not name.startswith("ETCDCTL_")}
    env.update(environ)
    return launcher().start(["kvorumctl", *args], env, out, errors=errors, stdin=stdin)


class Running:
    """A command that goes on, with what it has printed so far. ``etcdctl`` runs it, or ours."""

    def __init__(self, args: Sequence[str], *, etcdctl: Path | None = None, **environ: str) -> None:
        self._out = tempfile.TemporaryFile()  # noqa: SIM115 - closed by `end`
        self._error = tempfile.TemporaryFile()  # noqa: SIM115
        source, self._input = os.pipe()
        self.process: Forked | subprocess.Popen[bytes]
        if etcdctl is None:
            self.process = _start(args, environ, source, self._out, self._error)
        else:
            self.process = subprocess.Popen(
                [etcdctl, *args],
                stdin=source,
                stdout=self._out,
                stderr=self._error,
                env={"PATH": os.environ["PATH"], **environ},
            )
        os.close(source)

    @property
    def out(self) -> bytes:
        return os.pread(self._out.fileno(), 1 << 20, 0)

    @property
    def error(self) -> str:
        return os.pread(self._error.fileno(), 1 << 20, 0).decode("utf-8", "replace")

    def wait_for(self, text: bytes) -> None:
        """Wait until it has printed something."""

        def is_there() -> bool:
            assert self.process.poll() is None or text in self.out, self.error
            return text in self.out

        wait_for(is_there, f"{text!r} from {self.process.args!r}")

    def write(self, text: bytes) -> None:
        os.write(self._input, text)

    def stop(self, number: int = signal.SIGINT) -> Printed:
        """Send a signal, and wait for the end."""
        self.process.send_signal(number)
        return self.end()

    def end(self) -> Printed:
        """Wait for the end. Nothing more stands on standard input."""
        os.close(self._input)
        try:
            code = self.process.wait(SECONDS)
            return Printed(self.out, self.error, code)
        finally:
            self.process.kill()
            self._out.close()
            self._error.close()


def run_ours(args: Sequence[str], given: bytes, environ: Mapping[str, str]) -> Printed:
    """Run kvorumctl to its end."""
    with ExitStack() as stack:
        source, out, error = (stack.enter_context(tempfile.TemporaryFile()) for _ in range(3))
        source.write(given)
        source.seek(0)
        fork = _start(args, environ, source.fileno(), out, error)
        try:
            code = fork.wait()
        finally:
            fork.kill()
        out.seek(0)
        error.seek(0)
        return Printed(out.read(), error.read().decode("utf-8", "replace"), code)
