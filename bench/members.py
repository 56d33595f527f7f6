"""Server processes: start, wait for the first answer, watch their CPU and memory, end."""

from __future__ import annotations

import os
import re
import shutil
import signal
import ssl
import subprocess
import time
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final, Protocol

from bench.client import PUT, RANGE, GrpcClient, RpcError
from bench.secure import PortWithCredentials
from bench.wire import LoadError
from kvorum.common.pb import etcdserverpb as pb
from tests.harness.certificates import CertificateAuthority
from tests.harness.ports import free_port

START_TIMEOUT_SECONDS: Final = 120.0
STOP_TIMEOUT_SECONDS: Final = 60.0
POLL_INTERVAL_SECONDS: Final = 0.002
TICKS_PER_SECOND: Final = os.sysconf("SC_CLK_TCK")
CPU_CLOCK: Final = 2
"""What clock_getcpuclockid(3) puts beside a process id: all that its threads have used."""

COMMON_FLAGS: Final = (
    "--snapshot-count=10000",
    "--quota-backend-bytes=8589934592",
    "--log-level=warn",
)
"""What both servers get, so that a default that differs between versions is not measured."""


@dataclass(frozen=True, slots=True)
class ServerProgram:
    """A server to measure: the label in the tables and the command before the flags."""

    label: str
    command: tuple[str, ...]

    def get_version(self) -> str:
        """The first line of ``--version``, or why there is none."""
        try:
            result = subprocess.run(
                [*self.command, "--version"], capture_output=True, text=True, timeout=30
            )
        except (OSError, subprocess.TimeoutExpired) as error:
            return f"unknown ({error})"
        lines = (result.stdout or result.stderr).strip().splitlines()
        return lines[0] if lines else "unknown"

    def get_major_minor(self) -> tuple[int, int]:
        """Major and minor of what ``--version`` says; (0, 0) if it says none."""
        match = re.search(r"\b(\d+)\.(\d+)\.", self.get_version())
        return (int(match[1]), int(match[2])) if match else (0, 0)


@dataclass(frozen=True, slots=True)
class MemoryUsage:
    """Resident memory in MiB: now, at its peak, and the part that is not backed by files."""

    resident: float
    peak: float
    anonymous: float


ReadinessProbe = Callable[[GrpcClient], object]
"""A request by whose answer a member is known to be up."""


def probe_with_get(client: GrpcClient) -> object:
    return client.call(RANGE, pb.RangeRequest(key=b"first"), pb.RangeResponse, timeout=30)


def probe_with_put(client: GrpcClient) -> object:
    return client.call(PUT, pb.PutRequest(key=b"first"), pb.PutResponse, timeout=30)


class ServerUnderTest(Protocol):
    """What is measured: one member, or a cluster of them."""

    @property
    def program(self) -> ServerProgram: ...

    @property
    def port(self) -> int:
        """The client port of the member to speak with."""
        ...

    @property
    def ports(self) -> Sequence[int]:
        """Those of all members."""
        ...

    def start(self) -> float: ...
    def stop(self) -> float: ...

    def wait_until_stable(self) -> None:
        """Be as a round should find it."""
        ...

    def stop_and_delete(self) -> None: ...
    def cpu_seconds(self) -> float: ...
    def read_memory_usage(self) -> MemoryUsage: ...


class MemberProcess:
    """One server process with a data directory of its own under ``root``.

    ``name`` is the member's; a member of a cluster also gets ``--initial-cluster`` by `set_initial_cluster`.
    """

    def __init__(
        self, program: ServerProgram, root: Path, flags: tuple[str, ...] = (), name: str = "bench"
    ) -> None:
        self.program = program
        self.root = root
        self.name = name
        self.data_dir = root / "data"
        self.log_path = root / "server.log"
        self.start_timeout = START_TIMEOUT_SECONDS
        """Seconds for which a start may take."""
        self.port: int = free_port()
        self.peer_url = f"http://127.0.0.1:{free_port()}"
        self._initial_cluster = f"{name}={self.peer_url}"
        self._cluster_state = "new"
        self._flags = flags
        self._process: subprocess.Popen[bytes] | None = None
        root.mkdir(parents=True, exist_ok=True)

    @property
    def ports(self) -> Sequence[int]:
        return (self.port,)

    def wait_until_stable(self) -> None:
        """A member alone is always ready."""

    def set_initial_cluster(self, members: Iterable[MemberProcess], state: str) -> None:
        """Be one of several; ``state`` is new, or existing for one that comes later."""
        self._initial_cluster = ",".join(f"{member.name}={member.peer_url}" for member in members)
        self._cluster_state = state

    def build_command(self) -> list[str]:
        """The whole command line, the same for every program but its first words."""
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
        """Start the process; returns the seconds to the first answer."""
        started_at = time.perf_counter()
        self.spawn()
        self.wait_until_ready(probe)
        return time.perf_counter() - started_at

    def spawn(self) -> None:
        """Start the process and do not wait."""
        with self.log_path.open("ab") as log:
            self._process = subprocess.Popen(
                self.build_command(), stdin=subprocess.DEVNULL, stdout=log, stderr=log
            )

    def wait_until_ready(self, probe: ReadinessProbe = probe_with_get) -> None:
        """Wait for the first answer."""
        deadline = time.perf_counter() + self.start_timeout
        while not self._is_responding(probe):
            self.raise_if_exited()
            if time.perf_counter() > deadline:
                self.stop()
                raise LoadError(f"{self.program.label} did not answer: {self.read_log_tail()}")
            time.sleep(POLL_INTERVAL_SECONDS)

    def raise_if_exited(self) -> None:
        """Raises LoadError when the process has ended by itself."""
        code = None if self._process is None else self._process.poll()
        if code is not None:
            raise LoadError(f"{self.program.label} ended with {code}: {self.read_log_tail()}")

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
        """The end of the log, on one line."""
        text = self.log_path.read_text(errors="replace") if self.log_path.exists() else ""
        return " | ".join(text.strip().splitlines()[-3:])[-1000:]

    @property
    def pid(self) -> int:
        if self._process is None:
            raise LoadError(f"{self.program.label} is not running")
        return self._process.pid

    def is_running(self) -> bool:
        return self._process is not None and self._process.poll() is None

    def stop(self) -> float:
        """SIGTERM and wait, SIGKILL when that takes too long. Returns the seconds."""
        return self._signal_and_wait(signal.SIGTERM)

    def kill(self) -> None:
        """SIGKILL, as a crash."""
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
        """Stop and delete the data."""
        self.stop()
        shutil.rmtree(self.root, ignore_errors=True)

    def cpu_seconds(self) -> float:
        return get_process_cpu_seconds(self.pid)

    def reset_peak_memory(self) -> None:
        """Begin the peak of `read_memory_usage` anew."""
        Path(f"/proc/{self.pid}/clear_refs").write_text("5")

    def read_memory_usage(self) -> MemoryUsage:
        """Resident memory as the kernel counts it. LoadError if the process has ended by itself."""
        self.raise_if_exited()
        lines = _read_proc_file(f"/proc/{self.pid}/status").splitlines()
        sizes = {line.split(":")[0]: line.split()[1] for line in lines if line.endswith(" kB")}
        names = ("VmRSS", "VmHWM", "RssAnon")
        return MemoryUsage(*(int(sizes[name]) / 1024 for name in names))


class TlsMember(MemberProcess):
    """It can be spoken to by TLS, too: at the one port of ``ports``."""

    def __init__(self, program: ServerProgram, root: Path) -> None:
        super().__init__(program, root)
        ca = CertificateAuthority(root / "tls")
        cert, key, _ = ca.issue("bench")
        self._tls_port = PortWithCredentials(free_port())
        self._tls_port.context = ssl.create_default_context(cafile=ca.ca_file)
        self._tls_port.context.set_alpn_protocols(["h2"])
        urls = f"http://127.0.0.1:{self.port},https://127.0.0.1:{self._tls_port}"
        self._flags = (f"--listen-client-urls={urls}", f"--cert-file={cert}", f"--key-file={key}")

    @property
    def ports(self) -> Sequence[int]:
        return (self._tls_port,)


def _read_proc_file(path: str) -> str:
    try:
        return Path(path).read_text()
    except OSError as error:
        raise LoadError(f"the server is gone: {error}") from error


def get_process_cpu_seconds(pid: int) -> float:
    """User and system time of all threads of a process, of those that have ended, too."""
    try:
        return time.clock_gettime(~pid << 3 | CPU_CLOCK)
    except OSError as error:
        raise LoadError(f"process {pid} is gone: {error}") from error


def get_machine_cpu_seconds() -> float:
    """CPU time that anybody on this machine has used since it started, all cores added up."""
    fields = [int(field) for field in _read_proc_file("/proc/stat").split("\n", 1)[0].split()[1:9]]
    idle = fields[3] + fields[4]
    return (sum(fields) - idle) / TICKS_PER_SECOND
