"""Measure what a member costs at ordinary rates, where there is nothing to batch.

Three members with mutual TLS have 5,000 objects of 2 KB and one watcher each. ``kubeload`` sends
updates at random times through all members. There is no warm-up, latency starts when a request is
sent, and work after the end of a round is not counted. The results have these limits:

- By default, a run is too short for a Raft snapshot or a write of Kvorum's index, and nothing is
  compacted, so memory is still growing. ``--seconds 120`` gets closer to a steady state.
- Two thirds of the requests go to followers, so the median latency is a follower's.
- The slow disks and the relays between members add some latency of their own. Compare the servers,
  not the workloads.
- The CPU time of those, and of the kernel threads that run Kvorum's slow syncs, counts as that of
  other processes (``others_busy``).
"""

from __future__ import annotations

import ssl
import time
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from bench.cluster import Cluster
from bench.go_programs import start_go_program
from bench.loadgen.tls_and_auth import PortWithCredentials
from bench.process_usage import wait_for_deferred_work
from bench.round_metrics import CpuMeter, RoundMetrics
from bench.server_process import MemberProcess, ServerExecutable, ServerUnderTest
from bench.slow_disk import SlowDisk
from bench.workloads import BenchmarkSettings, Workload
from harness.certificates import CertificateAuthority
from harness.free_ports import free_port
from harness.heavyload import run_relay

OVERVIEW_METRICS: Final = ("member_percent", "member_mib", "p50_ms", "read_p50_ms")
DATA_FLAGS: Final = ("--keys=5000", "--value-bytes=2000")


class EverydayCluster(Cluster):
    """Three members with mutual TLS. With ``sync_ms``, each has a `SlowDisk`.
    ``round_trip_ms`` is added to each round trip between members."""

    def __init__(
        self, program: ServerExecutable, root: Path, sync_ms: int, round_trip_ms: int
    ) -> None:
        self._sync_ms, self._round_trip_ms = sync_ms, round_trip_ms
        self._resources = ExitStack()
        self._relays: dict[int, int] = {}
        """The port on which each member listens for peers, by the port of its relay."""
        self._ca = CertificateAuthority(root / "tls")
        cert, key, _ = self._ca.issue("client")
        self.client_flags = (f"--cacert={self._ca.ca_file}", f"--cert={cert}", f"--key={key}")
        self._context = ssl.create_default_context(cafile=self._ca.ca_file)
        self._context.load_cert_chain(cert, key)
        self._context.set_alpn_protocols(["h2"])
        super().__init__(program, root)

    def _create_member(self, name: str) -> MemberProcess:
        port = PortWithCredentials(free_port())
        port.context = self._context
        advertised_port = peer_port = free_port()
        if self._round_trip_ms:
            advertised_port = free_port()
            self._relays[advertised_port] = peer_port
        flags = [
            *self._flags,
            f"--listen-client-urls=https://127.0.0.1:{port}",
            f"--advertise-client-urls=https://127.0.0.1:{port}",
            f"--listen-peer-urls=https://127.0.0.1:{peer_port}",
        ]
        cert, key, _ = self._ca.issue(name)
        for prefix in ("--", "--peer-"):
            flags += [f"{prefix}cert-file={cert}", f"{prefix}key-file={key}"]
            flags += [f"{prefix}trusted-ca-file={self._ca.ca_file}", f"{prefix}client-cert-auth"]
        member = MemberProcess(self.program, self._root / name, tuple(flags), name)
        member.port, member.peer_url = port, f"https://127.0.0.1:{advertised_port}"
        return member

    def start(self) -> float:
        """Start the relays, the disks and the members. A cluster can be started only once."""
        for port, target in self._relays.items():
            self._resources.enter_context(run_relay(port, target, self._round_trip_ms))
        if self._sync_ms:
            for member in self.members:
                disk = SlowDisk(member.root / "disk")
                self._resources.callback(disk.unmount)
                disk.set_sync_delay(self._sync_ms)
                member.data_dir = disk.path / "data"
        return super().start()

    def stop_and_delete(self) -> None:
        self.stop()
        self._resources.close()
        super().stop_and_delete()


@dataclass(frozen=True, slots=True)
class EverydayWorkload:
    """Sends ``rate`` updates per second through all members, each followed by a get."""

    name: str
    rate: int
    sync_ms: int = 0
    round_trip_ms: int = 0

    @property
    def title(self) -> str:
        parts = [f"{self.rate} updates/s" if self.rate else "idle"]
        if self.sync_ms:
            parts.append(f"syncs of {self.sync_ms} ms")
        if self.round_trip_ms:
            parts.append(f"round trips of {self.round_trip_ms} ms")
        return ", ".join(parts)

    def prepare(self, server: ServerUnderTest) -> None:
        """The generator creates the objects before its first round."""

    def run_round(
        self, server: ServerUnderTest, round_number: int, settings: BenchmarkSettings
    ) -> RoundMetrics:
        assert isinstance(server, EverydayCluster)
        load = (f"--total={round(self.rate * settings.seconds)}", f"--duration={settings.seconds}s")
        flags = (*DATA_FLAGS, *load, *server.client_flags, "--pause")
        with start_go_program("kubeload", server.ports, "everyday", *flags) as generator:
            generator.read_message()
            wait_for_deferred_work(server.pids)
            meter = CpuMeter(server, generator.cpu_seconds)
            meter()
            generator.resume()
            result = generator.read_message()
            meter()
        return {**result["metrics"], **_compute_member_cost(server, meter)}


class EmptyMemberWorkload:
    """Measures a single member without data, clients or TLS."""

    name = "everyday-empty"
    title = "an empty single member"

    def prepare(self, server: ServerUnderTest) -> None:
        """No setup is needed."""

    def run_round(
        self, server: ServerUnderTest, round_number: int, settings: BenchmarkSettings
    ) -> RoundMetrics:
        meter = CpuMeter(server)
        meter()
        time.sleep(settings.seconds)
        meter()
        return _compute_member_cost(server, meter)


def _compute_member_cost(server: ServerUnderTest, meter: CpuMeter) -> RoundMetrics:
    count, usage = len(server.pids), meter.compute_utilization()
    return {
        "member_percent": 100 * usage.pop("server_busy") / count,
        "member_mib": server.read_memory_usage().anonymous / count,
        **usage,
    }


def create_everyday_server(
    program: ServerExecutable, root: Path, workload: Workload
) -> ServerUnderTest:
    if isinstance(workload, EverydayWorkload):
        return EverydayCluster(program, root, workload.sync_ms, workload.round_trip_ms)
    return MemberProcess(program, root)


def list_everyday_workloads() -> list[Workload]:
    return [
        EmptyMemberWorkload(),
        EverydayWorkload("everyday-idle", 0),
        EverydayWorkload("everyday-20", 20),
        EverydayWorkload("everyday-200", 200),
        EverydayWorkload("everyday-20-lan", 20, sync_ms=2, round_trip_ms=1),
        EverydayWorkload("everyday-200-lan", 200, sync_ms=2, round_trip_ms=1),
        EverydayWorkload("everyday-20-wan", 20, sync_ms=2, round_trip_ms=20),
        EverydayWorkload("everyday-200-wan", 200, sync_ms=2, round_trip_ms=20),
    ]
