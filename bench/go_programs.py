"""Build and run the load generators that use etcd's Go client.

``python -m bench.go_programs`` prints their paths, so that you can run them by hand.
"""

from __future__ import annotations

import json
import select
import subprocess
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import IO, Any, Final

from bench.loadgen.socket_loop import LoadError
from bench.process_usage import get_process_cpu_seconds
from harness.go_build import GoError, build_go_binary

BENCH_DIR: Final = Path(__file__).parent
GO_PACKAGES: Final = {
    "kubeload": ("kubeload", "."),
    "benchmark": ("kubeload", "go.etcd.io/etcd/v3/tools/benchmark"),
    "requests": ("requests", "."),
}
"""Each program's module, which is a directory next to this file, and its package."""
OUTPUT_TIMEOUT_SECONDS: Final = 1200.0
"""etcd's client waits forever for a server that is down. This is enough to load a large store."""


def build_go_program(name: str) -> Path:
    """Build a program unless it is already cached. Raises LoadError if the build fails."""
    module, package = GO_PACKAGES[name]
    try:
        return Path(build_go_binary(BENCH_DIR / module, name, package))
    except GoError as error:
        raise LoadError(f"cannot build {name}: {error}") from error


@dataclass(frozen=True, slots=True)
class GoProcess:
    """A load generator. Its CPU time remains available after it has exited."""

    pid: int
    stdin: IO[bytes]
    stdout: IO[bytes]
    stderr: IO[bytes]

    def cpu_seconds(self) -> float:
        return get_process_cpu_seconds(self.pid)

    def wait_for_output(self, seconds: float) -> bool:
        return bool(select.select([self.stdout], [], [], seconds)[0])

    def read_line(self) -> bytes:
        """Return the next line of output. Raises LoadError if there is none."""
        if not self.wait_for_output(OUTPUT_TIMEOUT_SECONDS):
            raise LoadError(f"the load generator hung for {OUTPUT_TIMEOUT_SECONDS:g} s")
        if line := self.stdout.readline():
            return line
        self.stderr.seek(0)
        details = self.stderr.read().decode(errors="replace").strip()[-1000:]
        raise LoadError(f"the load generator failed: {details}")

    def read_message(self) -> dict[str, Any]:
        return dict(json.loads(self.read_line()))

    def resume(self) -> None:
        """Continue a program that has paused for a measurement."""
        self.stdin.write(b"\n")


@contextmanager
def start_go_program(
    name: str, ports: Sequence[int], *arguments: str, own_session: bool = False
) -> Iterator[GoProcess]:
    """Run a program against the members on ``ports``, and kill it when the context ends."""
    endpoints = ",".join(f"127.0.0.1:{port}" for port in ports)
    command = [str(build_go_program(name)), *arguments, f"--endpoints={endpoints}"]
    pipe = subprocess.PIPE
    with (
        tempfile.TemporaryFile() as stderr,
        subprocess.Popen(
            command,
            bufsize=0,
            stdin=pipe,
            stdout=pipe,
            stderr=stderr,
            start_new_session=own_session,
        ) as process,
    ):
        assert process.stdin is not None
        assert process.stdout is not None
        try:
            yield GoProcess(process.pid, process.stdin, process.stdout, stderr)
        finally:
            process.kill()


if __name__ == "__main__":
    print(*map(build_go_program, GO_PACKAGES), sep="\n")
