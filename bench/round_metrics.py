"""The metrics for one round: throughput, latency, and the CPU time used by the server and by the
load generator."""

from __future__ import annotations

import time
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

from bench.loadgen.load_generators import RequestTimings
from bench.loadgen.socket_loop import LoadError
from bench.server_process import ServerUnderTest, get_machine_cpu_seconds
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
    "read_p50_ms": MetricSpec("reads p50 ms", 3, "lower"),
    "read_p99_ms": MetricSpec("reads p99 ms", 3, "lower"),
    "write_p50_ms": MetricSpec("writes p50 ms", 3, "lower"),
    "write_p99_ms": MetricSpec("writes p99 ms", 3, "lower"),
    "client_us": MetricSpec("client CPU us/op", 1, "lower"),
    "server_us": MetricSpec("server CPU us/op", 1, "lower"),
    "peak_mib": MetricSpec("peak memory MiB", 1, "lower"),
    "anonymous_mib": MetricSpec("anonymous MiB", 1, "lower"),
    "resident_mib": MetricSpec("resident MiB", 1, "lower"),
    "seconds": MetricSpec("seconds", 2, "lower"),
    "stop_seconds": MetricSpec("stop, s", 2, "lower"),
    "start_seconds": MetricSpec("start to first get, s", 2, "lower"),
    "restart_mib": MetricSpec("resident after start, MiB", 1, "lower"),
    "restart_anonymous_mib": MetricSpec("without mapped files, MiB", 1, "lower"),
    "keys": MetricSpec("keys", 0, ""),
    "first_put_seconds": MetricSpec("seconds to first put", 3, "lower"),
    "first_put_cpu": MetricSpec("CPU seconds to first put", 3, "lower"),
    "before_p99_ms": MetricSpec("p99 ms before", 2, "lower"),
    "during_p99_ms": MetricSpec("p99 ms meanwhile", 2, "lower"),
    "during_read_p99_ms": MetricSpec("gets p99 ms meanwhile", 2, "lower"),
    "during_write_p99_ms": MetricSpec("puts p99 ms meanwhile", 2, "lower"),
    "stall_ms": MetricSpec("longest stall ms", 1, "lower"),
    "failover_ms": MetricSpec("median of failovers, ms", 0, "lower"),
    "failover_max_ms": MetricSpec("longest failover, ms", 0, "lower"),
    "growth_mib": MetricSpec("leader's growth, MiB", 1, "lower"),
    "growth_anonymous_mib": MetricSpec("anonymous growth, MiB", 1, "lower"),
    "p99_times": MetricSpec("p99 meanwhile / before", 2, "lower"),
    "lost": MetricSpec("acknowledged puts lost", 0, "lower"),
    "failed": MetricSpec("failed requests", 0, "lower"),
    "lacking": MetricSpec("puts behind at the end", 0, "lower"),
    "lag_seconds": MetricSpec("seconds to catch up", 2, "lower"),
    "attacks": MetricSpec("attack rounds", 0, ""),
    "attacks_refused": MetricSpec("attack rounds rejected", 0, ""),
    "refused": MetricSpec("requests refused", 0, "lower"),
    "database_mib": MetricSpec("database MiB", 1, "lower"),
    "database_before_mib": MetricSpec("database before, MiB", 1, "lower"),
    "generator_us": MetricSpec("generator CPU us/op", 1, ""),
    "generator_busy": MetricSpec("generator CPU, cores", 2, ""),
    "neighbor_busy": MetricSpec("neighbor CPU, cores", 2, ""),
    "others_busy": MetricSpec("unrelated CPU, cores", 2, ""),
    "late_p99_ms": MetricSpec("sent late, p99 ms", 3, ""),
}

GENERATOR_CPU_THRESHOLD: Final = 0.8
"""If the load generator uses more than this fraction of a core, it may be the bottleneck."""


@dataclass(frozen=True, slots=True)
class _CpuReading:
    timestamp: float
    server: float
    generator: float
    machine: float


class CpuMeter:
    """Reads the CPU clocks when called. Call it at the start and end of a measurement."""

    def __init__(self, member: ServerUnderTest) -> None:
        self._member = member
        self._readings: list[_CpuReading] = []

    def __call__(self) -> None:
        server, machine = self._member.cpu_seconds(), get_machine_cpu_seconds()
        self._readings.append(
            _CpuReading(time.perf_counter(), server, time.process_time(), machine)
        )

    def compute_cpu_metrics(self, operations: int) -> RoundMetrics:
        """Return the CPU time per operation and the CPU utilization between the two readings."""
        first, last = self._readings
        elapsed = last.timestamp - first.timestamp
        server, generator = last.server - first.server, last.generator - first.generator
        others = last.machine - first.machine - server - generator
        return {
            "server_us": server / operations * 1e6,
            "generator_us": generator / operations * 1e6,
            "generator_busy": generator / elapsed,
            "others_busy": max(0.0, others / elapsed),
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
    return {
        "rate": operations / timings.seconds,
        **compute_latency_percentiles(timings.latencies),
        "max_ms": max(timings.latencies) * 1e3,
        **meter.compute_cpu_metrics(operations),
    }
