"""The metrics for one round: throughput, latency, and the CPU time used by the server and by the
load generator."""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Final

from bench.loadgen.load_generators import RequestTimings
from bench.loadgen.socket_loop import LoadError
from bench.process_usage import (
    CpuUsage,
    get_machine_cpu_seconds,
    read_cpu_usage,
    sum_cpu_usage,
    wait_for_deferred_work,
)
from bench.server_process import ServerUnderTest
from bench.stats import percentile

RoundMetrics = dict[str, float]
"""The results of one round, keyed by metric name. The metrics are defined in `METRICS`."""


@dataclass(frozen=True, slots=True)
class MetricSpec:
    """Describes how to display a metric. ``better`` says which direction is an improvement:
    'higher', 'lower', or an empty string if neither is."""

    title: str
    digits: int
    better: str


METRICS: Final = {
    "rate": MetricSpec("operations/s", 0, "higher"),
    "p50_ms": MetricSpec("p50 ms", 3, "lower"),
    "p99_ms": MetricSpec("p99 ms", 3, "lower"),
    "max_ms": MetricSpec("worst ms", 2, "lower"),
    "worst_second_ms": MetricSpec("p99 ms in the worst second", 0, "lower"),
    "worst_second": MetricSpec("  seconds after the start", 0, ""),
    "read_p50_ms": MetricSpec("reads p50 ms", 3, "lower"),
    "read_p99_ms": MetricSpec("reads p99 ms", 3, "lower"),
    "write_p50_ms": MetricSpec("writes p50 ms", 3, "lower"),
    "write_p99_ms": MetricSpec("writes p99 ms", 3, "lower"),
    "watch_p99_ms": MetricSpec("watch delay p99 ms", 1, "lower"),
    "watch_max_ms": MetricSpec("longest watch delay, ms", 1, "lower"),
    "list_p99_ms": MetricSpec("consistent lists p99 ms", 1, "lower"),
    "reread_seconds": MetricSpec("longest full read, s", 2, "lower"),
    "run_seconds": MetricSpec("duration, s", 1, ""),
    "elections": MetricSpec("elections", 0, ""),
    "server_busy": MetricSpec("server CPU, cores", 2, "lower"),
    "member_percent": MetricSpec("CPU % per member", 2, "lower"),
    "member_mib": MetricSpec("MiB per member", 1, "lower"),
    "server_us": MetricSpec("server CPU us/op", 1, "lower"),
    "main_thread_us": MetricSpec("  main thread (event loop)", 1, ""),
    "other_threads_us": MetricSpec("  other threads", 1, ""),
    "sidecar_us": MetricSpec("  sidecar", 1, ""),
    "other_processes_us": MetricSpec("  other processes", 1, ""),
    "peak_mib": MetricSpec("peak memory MiB", 1, "lower"),
    "peak_anonymous_mib": MetricSpec("peak anonymous MiB", 1, "lower"),
    "anonymous_mib": MetricSpec("anonymous MiB", 1, "lower"),
    "children_mib": MetricSpec("  child processes", 1, ""),
    "seconds": MetricSpec("seconds", 2, "lower"),
    "cpu_seconds": MetricSpec("server CPU, s", 1, "lower"),
    "cpu_ms": MetricSpec("server CPU, ms", 0, "lower"),
    "wall_ms": MetricSpec("wall time, ms", 1, "lower"),
    "start_seconds": MetricSpec("start to first get, s", 2, "lower"),
    "keys": MetricSpec("keys", 0, ""),
    "first_put_seconds": MetricSpec("seconds to first put", 3, "lower"),
    "first_put_cpu": MetricSpec("CPU seconds to first put", 3, "lower"),
    "during_p99_ms": MetricSpec("p99 ms meanwhile", 2, "lower"),
    "longest_put_ms": MetricSpec("longest put, ms", 1, "lower"),
    "failover_ms": MetricSpec("median of failovers, ms", 0, "lower"),
    "failover_max_ms": MetricSpec("longest failover, ms", 0, "lower"),
    "lost": MetricSpec("acknowledged puts lost", 0, "lower"),
    "failed": MetricSpec("failed requests", 0, "lower"),
    "expired_leases": MetricSpec("expired leases", 0, "lower"),
    "oom_kills": MetricSpec("processes killed for memory", 0, "lower"),
    "read_mib": MetricSpec("MiB read from disk", 0, "lower"),
    "member_read_mib": MetricSpec("  by the measured member", 0, "lower"),
    "reads_per_second": MetricSpec("  its reads per second", 0, ""),
    "written_mib": MetricSpec("MiB written to disk", 0, "lower"),
    "refused": MetricSpec("requests refused", 0, "lower"),
    "database_mib": MetricSpec("database MiB", 1, "lower"),
    "index_mib": MetricSpec("  index.mdb", 1, ""),
    "in_use_mib": MetricSpec("database in use, MiB", 1, "lower"),
    "last_growth_mib": MetricSpec("growth in last interval, MiB", 1, ""),
    "data_dir_mib": MetricSpec("data directory MiB", 1, "lower"),
    "generator_us": MetricSpec("generator CPU us/op", 1, ""),
    "generator_busy": MetricSpec("generator CPU, cores", 2, ""),
    "others_busy": MetricSpec("unrelated CPU, cores", 2, ""),
    "late_p99_ms": MetricSpec("sent late, p99 ms", 3, ""),
}

GENERATOR_CPU_THRESHOLD: Final = 0.8
"""If the load generator uses more than this fraction of a core, it may be the bottleneck."""


@dataclass(frozen=True, slots=True)
class _CpuReading:
    timestamp: float
    server: CpuUsage
    generator: float
    machine: float


class CpuMeter:
    """Reads the CPU clocks when called. Call it at the start and end of a measurement."""

    def __init__(
        self, server: ServerUnderTest, generator_clock: Callable[[], float] = time.process_time
    ) -> None:
        self._server = server
        self._generator_clock = generator_clock
        self._readings: list[_CpuReading] = []
        self._killed: list[CpuUsage] = []
        self._initial = self._read_clocks()
        self._adjustments: list[CpuUsage] = []

    def __call__(self) -> None:
        self._readings.append(self._read_clocks())

    def remember_member(self, pid: int) -> None:
        """Keep the CPU time of a member that is about to be killed and restarted."""
        self._killed.append(read_cpu_usage(pid))

    def _read_server(self) -> CpuUsage:
        return sum_cpu_usage([*self._killed, *map(read_cpu_usage, self._server.pids)])

    def _read_clocks(self) -> _CpuReading:
        server, machine = self._read_server(), get_machine_cpu_seconds()
        return _CpuReading(time.perf_counter(), server, self._generator_clock(), machine)

    def add_deferred_work(self) -> None:
        """Wait until the server is idle, and count all of its work since the last reading."""
        wait_for_deferred_work(self._server.pids)
        self._adjustments.append(self._read_server().since(self._readings[-1].server))

    def add_deferred_work_of_children(self) -> None:
        """Like `add_deferred_work`, but for a measurement between a warm-up and a verification.

        Child processes lag behind the requests, so their work since the creation of the meter is
        divided between the warm-up and the measurement in proportion to the durations.
        """
        wait_for_deferred_work(self._server.pids)
        first, last = self._readings
        share = (last.timestamp - first.timestamp) / (last.timestamp - self._initial.timestamp)
        total = self._read_server().since(self._initial.server)
        counted = last.server.since(first.server)
        sidecar = share * total.sidecar - counted.sidecar
        others = share * total.other_processes - counted.other_processes
        self._adjustments.append(CpuUsage(sidecar=sidecar, other_processes=others))

    def compute_utilization(self) -> RoundMetrics:
        """Return how many cores were in use between the two readings."""
        first, last = self._readings
        elapsed = last.timestamp - first.timestamp
        server, generator = sum(last.server.since(first.server)), last.generator - first.generator
        others = last.machine - first.machine - server - generator
        return {
            "server_busy": server / elapsed,
            "generator_busy": generator / elapsed,
            "others_busy": max(0.0, others / elapsed),
        }

    def compute_cpu_metrics(self, operations: int) -> RoundMetrics:
        """Return the CPU time per operation and the CPU utilization between the two readings."""
        first, last = self._readings
        parts = sum_cpu_usage([last.server.since(first.server), *self._adjustments])._asdict()
        utilization = self.compute_utilization()
        del utilization["server_busy"]  # at full load, less is not better
        return {
            "server_us": sum(parts.values()) / operations * 1e6,
            **{f"{name}_us": seconds / operations * 1e6 for name, seconds in parts.items()},
            "generator_us": (last.generator - first.generator) / operations * 1e6,
            **utilization,
        }


def read_space_metrics(server: ServerUnderTest) -> RoundMetrics:
    """Return the memory usage of all processes, and the size of one member's database."""
    memory, files = server.read_memory_usage(), server.read_database_sizes()
    return {
        "peak_mib": memory.peak,
        "anonymous_mib": memory.anonymous,
        "children_mib": memory.children,
        "database_mib": sum(files.values()),
        "index_mib": files.get("index.mdb", 0.0),
    }


def compute_latency_percentiles(values: Sequence[float], prefix: str = "") -> RoundMetrics:
    """Return p50 and p99 in milliseconds, for latencies given in seconds."""
    ordered = sorted(values)
    return {
        f"{prefix}p50_ms": percentile(ordered, 50) * 1e3,
        f"{prefix}p99_ms": percentile(ordered, 99) * 1e3,
    }


def compute_round_metrics(timings: RequestTimings, meter: CpuMeter) -> RoundMetrics:
    """Compute the metrics that all workloads share."""
    operations = len(timings.latencies)
    if not operations:
        raise LoadError("no request completed during the measurement")
    meter.add_deferred_work_of_children()
    return {
        "rate": operations / timings.seconds,
        **compute_latency_percentiles(timings.latencies),
        "max_ms": max(timings.latencies) * 1e3,
        **meter.compute_cpu_metrics(operations),
    }
