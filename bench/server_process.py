"""Start and stop server processes, and measure their CPU and memory usage."""

from __future__ import annotations

import shutil
import signal
import ssl
import subprocess
import time
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final, Protocol

from bench.loadgen.grpc_client import PUT, RANGE, GrpcClient, RpcError
from bench.loadgen.socket_loop import LoadError
from bench.loadgen.tls_and_auth import PortWithCredentials
from bench.process_usage import MemoryUsage, list_descendants, read_cpu_usage, read_memory_usage
from harness.certificates import CertificateAuthority
from harness.free_ports import free_port
from kvorum._wire.pb import etcdserverpb as pb

START_TIMEOUT_SECONDS: Final = 120.0
STOP_TIMEOUT_SECONDS: Final = 60.0
POLL_INTERVAL_SECONDS: Final = 0.002
DATABASE_FILES: Final = ("db", "kvorum.mdb", "index.mdb")
"""etcd's database, and Kvorum's database and index."""

COMMON_FLAGS: Final = (
    "--snapshot-count=10000",
    "--quota-backend-bytes=8589934592",
    "--log-level=warn",
)
"""Flags for both servers, so that differing defaults do not affect the results."""


@dataclass(frozen=True, slots=True)
class ServerExecutable:
    """A server to benchmark. ``label`` is its name in the report, and ``command`` is its command
    line, excluding flags."""

    label: str
    command: tuple[str, ...]

    def get_version(self) -> str:
        """Return the versions that ``--version`` prints, or "unknown" if the command fails."""
        try:
            result = subprocess.run(
                [*self.command, "--version"], capture_output=True, text=True, timeout=30
            )
        except (OSError, subprocess.TimeoutExpired) as error:
            return f"unknown ({error})"
        lines = (result.stdout or result.stderr).strip().splitlines()
        own = [line for line in lines[1:] if line.startswith(("Kvorum Version:", "Compiled:"))]
        return ", ".join(lines[:1] + own) or "unknown"


ReadinessProbe = Callable[[GrpcClient], object]
"""Sends a request that succeeds once the member is ready."""


def probe_with_get(client: GrpcClient) -> object:
    return client.call(RANGE, pb.RangeRequest(key=b"first"), pb.RangeResponse, timeout=30)


def probe_with_put(client: GrpcClient) -> object:
    return client.call(PUT, pb.PutRequest(key=b"first"), pb.PutResponse, timeout=30)


class ServerUnderTest(Protocol):
    """The target of a benchmark: a single member or a cluster."""

    @property
    def program(self) -> ServerExecutable: ...

    @property
    def port(self) -> int:
        """The client port to send requests to."""
        ...

    @property
    def ports(self) -> Sequence[int]:
        """The client ports of all members."""
        ...

    @property
    def pids(self) -> Sequence[int]:
        """The IDs of all members' main processes."""
        ...

    def start(self) -> float: ...
    def stop(self) -> float: ...

    def wait_until_stable(self) -> None:
        """Wait until the server is ready for the next round."""
        ...

    def stop_and_delete(self) -> None: ...
    def read_database_sizes(self) -> dict[str, float]: ...
    def read_memory_usage(self) -> MemoryUsage: ...


class MemberProcess:
    """A server process with its own data directory under ``root``.

    It forms a single-member cluster unless `set_initial_cluster` is called.
    """

    def __init__(
        self,
        program: ServerExecutable,
        root: Path,
        flags: tuple[str, ...] = (),
        name: str = "bench",
    ) -> None:
        self.program = program
        self.root = root
        self.name = name
        self.data_dir = root / "data"
        self.log_path = root / "server.log"
        self.start_timeout = START_TIMEOUT_SECONDS
        """The startup timeout, in seconds."""
        self.has_own_session = False
        self.port: int = free_port()
        self.peer_url = f"http://127.0.0.1:{free_port()}"
        self._initial_cluster = f"{name}={self.peer_url}"
        self._cluster_state = "new"
        self._flags = flags
        self._process: subprocess.Popen[bytes] | None = None
        self._peak_mib = 0.0  # remembered, because the peak of a child is lost when it exits
        root.mkdir(parents=True, exist_ok=True)

    @property
    def ports(self) -> Sequence[int]:
        return (self.port,)

    def wait_until_stable(self) -> None:
        """Do nothing, because a single member has no peers to wait for."""

    def set_initial_cluster(self, members: Iterable[MemberProcess], state: str) -> None:
        """Set the initial cluster membership. ``state`` is "new" to bootstrap a cluster, or
        "existing" to join one."""
        self._initial_cluster = ",".join(f"{member.name}={member.peer_url}" for member in members)
        self._cluster_state = state

    def build_command(self) -> list[str]:
        """Build the command line. All server programs get the same flags."""
        client_url = f"http://127.0.0.1:{self.port}"
        peer_url = self.peer_url
        return [
            *self.program.command,
            f"--name={self.name}",
            *COMMON_FLAGS,
            f"--data-dir={self.data_dir}",
            f"--listen-client-urls={client_url}",
            f"--advertise-client-urls={client_url}",
            f"--listen-peer-urls={peer_url}",
            f"--initial-advertise-peer-urls={peer_url}",
            f"--initial-cluster={self._initial_cluster}",
            f"--initial-cluster-state={self._cluster_state}",
            *self._flags,
        ]

    def start(self, probe: ReadinessProbe = probe_with_get) -> float:
        """Start the server, and return how many seconds it took to serve its first request."""
        started_at = time.perf_counter()
        self.spawn()
        self.wait_until_ready(probe)
        return time.perf_counter() - started_at

    def spawn(self) -> None:
        """Start the process without waiting for it to become ready."""
        self._peak_mib = 0.0
        with self.log_path.open("ab") as log:
            self._process = subprocess.Popen(
                self.build_command(),
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=self.has_own_session,
            )

    def wait_until_ready(self, probe: ReadinessProbe = probe_with_get) -> None:
        """Wait until the probe succeeds."""
        deadline = time.perf_counter() + self.start_timeout
        while not self._is_responding(probe):
            self.raise_if_exited()
            if time.perf_counter() > deadline:
                self.stop()
                raise LoadError(f"{self.program.label} did not respond: {self.read_log_tail()}")
            time.sleep(POLL_INTERVAL_SECONDS)

    def raise_if_exited(self) -> None:
        """Raise LoadError if the process has exited unexpectedly."""
        code = None if self._process is None else self._process.poll()
        if code is not None:
            raise LoadError(f"{self.program.label} exited with {code}: {self.read_log_tail()}")

    def _is_responding(self, probe: ReadinessProbe) -> bool:
        try:
            client = GrpcClient(self.port)
        except OSError:
            return False
        try:
            probe(client)
        except (LoadError, RpcError):
            return False
        finally:
            client.close()
        return True

    def read_log_tail(self) -> str:
        """Return the last lines of the log, joined into one line."""
        text = self.log_path.read_text(errors="replace") if self.log_path.exists() else ""
        return " | ".join(text.strip().splitlines()[-3:])[-1000:]

    @property
    def pid(self) -> int:
        if self._process is None:
            raise LoadError(f"{self.program.label} is not running")
        return self._process.pid

    @property
    def pids(self) -> Sequence[int]:
        return (self.pid,)

    def is_running(self) -> bool:
        return self._process is not None and self._process.poll() is None

    def stop(self) -> float:
        """Send SIGTERM, and then SIGKILL if the process does not exit in time. Return the elapsed
        time in seconds."""
        return self._signal_and_wait(signal.SIGTERM)

    def kill(self) -> None:
        """Send SIGKILL to simulate a crash."""
        self._signal_and_wait(signal.SIGKILL)

    def _signal_and_wait(self, signum: signal.Signals) -> float:
        if self._process is None:
            return 0.0
        started_at = time.perf_counter()
        self._process.send_signal(signum)
        try:
            self._process.wait(STOP_TIMEOUT_SECONDS)
        except subprocess.TimeoutExpired:
            self._process.kill()
            self._process.wait()
        self._process = None
        return time.perf_counter() - started_at

    def stop_and_delete(self) -> None:
        """Stop the process and delete its data."""
        self.stop()
        shutil.rmtree(self.root, ignore_errors=True)

    def cpu_seconds(self) -> float:
        """Return the CPU time of all of the member's processes."""
        return sum(read_cpu_usage(self.pid))

    def reset_peak_memory(self) -> None:
        """Reset the kernel's record of the peak resident memory."""
        self._peak_mib = 0.0
        for pid in (self.pid, *list_descendants(self.pid)):
            with suppress(FileNotFoundError, ProcessLookupError):
                Path(f"/proc/{pid}/clear_refs").write_text("5")

    def read_memory_usage(self) -> MemoryUsage:
        """Return the memory usage of all processes. Raises LoadError if the member has exited."""
        self.raise_if_exited()
        usage = read_memory_usage(self.pid)
        self._peak_mib = max(self._peak_mib, usage.peak)
        return usage._replace(peak=self._peak_mib)

    def read_database_sizes(self) -> dict[str, float]:
        """Return the disk space of each database file in MiB, excluding holes."""
        paths = (self.data_dir / "member" / "snap" / name for name in DATABASE_FILES)
        return {path.name: path.stat().st_blocks * 512 / 2**20 for path in paths if path.exists()}

    def read_data_dir_mib(self) -> float:
        """Return the disk space of the whole data directory, including the log."""
        blocks = 0
        for path in self.data_dir.rglob("*"):
            with suppress(FileNotFoundError):
                blocks += path.stat().st_blocks
        return blocks * 512 / 2**20


class TlsMember(MemberProcess):
    """A member that also serves TLS. ``ports`` contains only the TLS port."""

    def __init__(self, program: ServerExecutable, root: Path) -> None:
        super().__init__(program, root)
        ca = CertificateAuthority(root / "tls")
        cert, key, _ = ca.issue("bench")
        self.ca_file = ca.ca_file
        self._tls_port = PortWithCredentials(free_port())
        self._tls_port.context = ssl.create_default_context(cafile=ca.ca_file)
        self._tls_port.context.set_alpn_protocols(["h2"])
        urls = f"http://127.0.0.1:{self.port},https://127.0.0.1:{self._tls_port}"
        self._flags = (f"--listen-client-urls={urls}", f"--cert-file={cert}", f"--key-file={key}")

    @property
    def ports(self) -> Sequence[int]:
        return (self._tls_port,)
