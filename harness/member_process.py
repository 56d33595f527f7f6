"""Manages a real server process: its flags, directory, log and lifecycle."""

from __future__ import annotations

import http.client
import json
import os
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

from harness.forkserver import ForkedProcess, get_fork_server, wait_for_exit
from harness.free_ports import free_port
from harness.gevent_support import GEVENT_ACTIVE
from harness.polling import HANG_SECONDS, wait_for

if TYPE_CHECKING:
    from harness.certificates import CertKeyPair

# After a restart, a single-member etcd cluster waits for one election timeout before it elects a
# leader. With the default settings, that takes over a second.
FAST_ELECTION_FLAGS = ["--heartbeat-interval=10", "--election-timeout=100"]

KVORUM_BINARY = Path(sys.executable).parent / "kvorum"
_NO_FORK_ENV_PREFIXES = ("LD_", "PYTHON", "KVORUM_")
"""Prefixes of environment variables that are read when a program is loaded. A member that sets one
of these cannot be forked, because the variable would have no effect."""


def wait_for_exit_code(process: subprocess.Popen[bytes] | ForkedProcess, timeout: float) -> int:
    """Wait for the process to exit, and return its exit code. This is faster than ``Popen.wait``,
    which polls every 50 ms.

    Raises subprocess.TimeoutExpired if the process is still running after ``timeout`` seconds.
    """
    if GEVENT_ACTIVE:  # Its event loop reaps the process, so the pid may already be gone.
        return process.wait(timeout)
    deadline = time.monotonic() + timeout
    wait_for_exit(process, timeout)
    # If another thread is just polling the process, this one has to wait for its result.
    return process.wait(max(deadline - time.monotonic(), 0))


class MemberExitedError(AssertionError):
    """The server exited unexpectedly."""


class MemberProcess:
    """A server process that keeps its directory and ports across restarts."""

    may_fork = True

    def __init__(
        self,
        binary: Path,
        directory: Path,
        *,
        flags: Sequence[str] = (),
        env: Mapping[str, str] | None = None,
        name: str = "m",
    ) -> None:
        self.binary = binary
        self.directory = directory
        self.name = name
        self.flags = list(flags)
        self.env = dict(env or {})
        self.data_dir = directory / "data"
        self.log_path = directory / "server.log"
        self.client_port = free_port()
        self.peer_port = free_port()
        self.initial_cluster: str | None = ""
        """The value of ``--initial-cluster``. Use an empty string for a single-member cluster, or
        None to omit the flag."""
        self.peer_scheme = "http"
        self.paused = False
        self.process: subprocess.Popen[bytes] | ForkedProcess | None = None
        directory.mkdir(parents=True, exist_ok=True)

    @property
    def endpoint(self) -> str:
        return f"127.0.0.1:{self.client_port}"

    @property
    def peer_url(self) -> str:
        return f"{self.peer_scheme}://127.0.0.1:{self.peer_port}"

    @property
    def running(self) -> bool:
        return self.process is not None and self.process.poll() is None

    @property
    def serving(self) -> bool:
        return self.running and not self.paused

    def build_command(self) -> list[str]:
        client, peer = f"http://{self.endpoint}", self.peer_url
        initial = self.initial_cluster or f"{self.name}={peer}"
        return [
            str(self.binary),
            f"--name={self.name}",
            f"--data-dir={self.data_dir}",
            f"--listen-client-urls={client}",
            f"--advertise-client-urls={client}",
            f"--listen-peer-urls={peer}",
            f"--initial-advertise-peer-urls={peer}",
            *([] if self.initial_cluster is None else [f"--initial-cluster={initial}"]),
            *self.flags,
        ]

    def add_tls_listener(self, url: str, pair: CertKeyPair, ca: str) -> MemberProcess:
        """Add a TLS listener at ``url`` that requires a client certificate signed by ``ca``."""
        self.flags += [
            f"--listen-client-urls=http://{self.endpoint},{url}",
            f"--cert-file={pair.cert}",
            f"--key-file={pair.key}",
            f"--trusted-ca-file={ca}",
            "--client-cert-auth",
        ]
        return self

    def enable_peer_tls(self, pair: CertKeyPair, ca: str) -> None:
        """Use TLS between members, and require a certificate signed by ``ca``."""
        self.peer_scheme = "https"
        self.flags += [
            f"--peer-cert-file={pair.cert}",
            f"--peer-key-file={pair.key}",
            f"--peer-trusted-ca-file={ca}",
            "--peer-client-cert-auth",
        ]

    def spawn(self, extra_env: Mapping[str, str] | None = None) -> None:
        """Start the process without waiting for it to be ready.

        The environment is minimal, as it would be under a supervisor. Only PATH and the variables
        that select the code under test are inherited.
        """
        assert not self.running, f"{self.name} is already running"
        self.paused = False
        names = ("PATH", "PYTHONPATH", "KVORUM_NO_EXTENSIONS")
        inherited = {name: os.environ[name] for name in names if name in os.environ}
        overrides = self.env | dict(extra_env or {})
        env = {"PATH": os.defpath} | inherited | overrides
        command = self.build_command()
        # Commands with a wrapper, such as `ip netns exec`, cannot use the fork server.
        # gevent reaps every child process, and keeps the exit status only of those that it started.
        can_fork = self.may_fork and Path(command[0]) == KVORUM_BINARY and not GEVENT_ACTIVE
        with self.log_path.open("ab") as log:
            if can_fork and not any(name.startswith(_NO_FORK_ENV_PREFIXES) for name in overrides):
                self.process = get_fork_server().spawn(command, env, log)
                return
            self.process = subprocess.Popen(
                command, stdin=subprocess.DEVNULL, stdout=log, stderr=log, env=env
            )

    def start(self, *, timeout: float = HANG_SECONDS) -> MemberProcess:
        """Start the member and wait until it is healthy."""
        self.spawn()
        self.wait_ready(timeout=timeout)
        return self

    def wait_ready(self, *, timeout: float = HANG_SECONDS) -> None:
        wait_for(self._is_healthy, f"health of {self.name}", timeout=timeout)

    def _is_healthy(self) -> bool:
        if not self.running:
            raise MemberExitedError(f"{self.name} exited with {self.exit_code}:\n{self.log_tail()}")
        status, body = self.http_get("/health", timeout=2.0)
        return status == 200 and json.loads(body).get("health") == "true"

    def http_get(self, path: str, *, timeout: float = HANG_SECONDS) -> tuple[int, bytes]:
        """Send an HTTP/1.1 GET request, and return ``(status, body)``. The status is 0 if the
        server does not respond."""
        connection = http.client.HTTPConnection("127.0.0.1", self.client_port, timeout=timeout)
        try:
            connection.request("GET", path)
            response = connection.getresponse()
            return response.status, response.read()
        except (OSError, http.client.HTTPException):
            return 0, b""
        finally:
            connection.close()

    @property
    def exit_code(self) -> int | None:
        return None if self.process is None else self.process.poll()

    def wait_exit(self, *, timeout: float = HANG_SECONDS) -> int:
        """Wait for the process to exit, and return its exit code. The code is negative if the
        process was killed by a signal."""
        assert self.process is not None
        return wait_for_exit_code(self.process, timeout)

    def pause(self) -> None:
        """Send SIGSTOP and wait until all threads have finished their disk I/O and stopped."""
        assert self.process is not None
        self.paused = True
        self.process.send_signal(signal.SIGSTOP)
        if self.running:
            os.waitid(os.P_PID, self.process.pid, os.WSTOPPED | os.WEXITED | os.WNOWAIT)

    def resume(self) -> None:
        assert self.process is not None
        self.process.send_signal(signal.SIGCONT)
        self.paused = False

    def stop(self) -> int:
        """Send SIGTERM and wait for the process to exit."""
        return self._signal_and_wait(signal.SIGTERM)

    def kill(self) -> int:
        """Send SIGKILL and wait for the process to exit."""
        return self._signal_and_wait(signal.SIGKILL)

    def _signal_and_wait(self, signum: signal.Signals) -> int:
        assert self.process is not None
        if self.process.poll() is None:
            self.process.send_signal(signum)
        try:
            return wait_for_exit_code(self.process, HANG_SECONDS)
        except subprocess.TimeoutExpired:
            self.process.kill()
            self.process.wait(HANG_SECONDS)
            raise

    def log_text(self) -> str:
        return self.log_path.read_text("utf-8", "replace") if self.log_path.exists() else ""

    def log_tail(self, lines: int = 15) -> str:
        return "\n".join(self.log_text().splitlines()[-lines:])

    def log_entries(self) -> list[dict[str, Any]]:
        """Return the parsed log entries, skipping lines that are not JSON objects."""
        entries = []
        for line in self.log_text().splitlines():
            try:
                entry = json.loads(line)
            except ValueError:
                continue
            if isinstance(entry, dict):
                entries.append(entry)
        return entries

    def clear_log(self) -> None:
        """Delete a stopped member's log file, so that the log shows only the output of the next
        run."""
        assert not self.running
        self.log_path.unlink(missing_ok=True)

    def snap_dir(self) -> Path:
        return self.data_dir / "member" / "snap"

    def wal_dir(self) -> Path:
        return self.data_dir / "member" / "wal"

    def wal_files(self) -> list[Path]:
        return sorted(self.wal_dir().glob("*.wal"))

    def database_path(self) -> Path:
        """Return the path of the database: ``db`` for etcd, ``kvorum.mdb`` for Kvorum."""
        lmdb_path = self.snap_dir() / "kvorum.mdb"
        return lmdb_path if lmdb_path.exists() else self.snap_dir() / "db"


class MemberFactory:
    """Creates members, each in its own subdirectory. Closing the factory kills all of them."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.members: list[MemberProcess] = []

    def __call__(
        self,
        binary: Path,
        *,
        flags: Sequence[str] = (),
        env: Mapping[str, str] | None = None,
        directory: Path | None = None,
        name: str = "m",
    ) -> MemberProcess:
        member_dir = directory or self.directory / f"{binary.name}-{len(self.members)}"
        member = MemberProcess(binary, member_dir, flags=flags, env=env, name=name)
        self.members.append(member)
        return member

    def close(self) -> None:
        for member in self.members:
            if member.running:
                member.kill()
            # Delete the data now. Each member preallocates 64 MB WAL files, which would add up to a
            # lot of disk space over a whole test run.
            shutil.rmtree(member.data_dir, ignore_errors=True)
