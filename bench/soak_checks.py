"""The statistics collected during a soak test, and the checks that decide whether the test passed.
This module does no I/O.

A run passes only if:

- no request failed, no read was stale, no event was lost, repeated or out of order, and no lease
  expired early or was not deleted;
- the p99 and maximum latency, the watch delay and the expiry delay are within their limits
  (``--max-p99``, ``--max-worst``, and 3 s after the TTL);
- during the second half of the run, memory and database size grow by at most 8 MiB or 5%
  (``--max-growth``), the log has fewer than five segments, and the numbers of file descriptors and
  threads do not grow.

Runs of less than five minutes check only correctness and latency, because memory use needs a few
minutes to settle.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Final

from bench.stats import Histogram, theil_sen_slope

MAX_VIOLATION_EXAMPLES: Final = 10

MIB: Final = 2**20


@dataclass(frozen=True, slots=True)
class SoakPassThresholds:
    """The thresholds that a soak test must meet to pass. Times are in seconds, sizes are in MiB,
    and proportions range from 0 to 1."""

    latency_p99: float = 0.1
    latency_worst: float = 3.0
    watch_p99: float = 0.2
    watch_worst: float = 3.0
    expiry_worst: float = 3.0
    early_expiry: float = 0.05
    growth_share: float = 0.05
    growth_mib: float = 8.0
    wal_mib: float = 5 * 64.0
    snapshots: int = 5
    handles: int = 8
    rate_share: float = 0.95


@dataclass(frozen=True, slots=True)
class ResourceSample:
    """The server's resource usage at one point in time. ``at`` is the number of seconds since the
    test started. Sizes are in MiB."""

    at: float
    resident: float
    anonymous: float
    database: float
    wal: float
    snapshots: int
    descriptors: int
    threads: int


@dataclass(slots=True)
class SoakStats:
    """The counters, histograms and violations collected during a run."""

    seconds: float = 0.0
    scheduled: int = 0
    operations: int = 0
    reads: int = 0
    events: int = 0
    catch_ups: int = 0
    expired: int = 0
    kept_alive: int = 0
    revoked: int = 0
    manual_compactions: int = 0
    auto_compactions: int = 0
    defragmentations: int = 0
    latency: Histogram = field(default_factory=Histogram)
    watch_delay: Histogram = field(default_factory=Histogram)
    expiry_delay: Histogram = field(default_factory=Histogram)
    earliest_expiry: float = 0.0
    samples: list[ResourceSample] = field(default_factory=list)
    violations: dict[str, int] = field(default_factory=dict)
    examples: list[str] = field(default_factory=list)

    def record_violation(self, kind: str, example: str) -> None:
        """Count a violation. Descriptions are kept only for the first few violations."""
        self.violations[kind] = self.violations.get(kind, 0) + 1
        if len(self.examples) < MAX_VIOLATION_EXAMPLES:
            self.examples.append(f"{kind}: {example}")


@dataclass(frozen=True, slots=True)
class SoakCheckResult:
    """The result of one check, shown as one line of the report."""

    name: str
    value: str
    bound: str
    passed: bool


VIOLATION_KINDS: Final = (
    "failed request",
    "stale read",
    "event lost",
    "event repeated or out of order",
    "unexpected event",
    "lease expired early",
    "lease not expired",
    "connection lost",
)


def run_soak_checks(
    stats: SoakStats, limits: SoakPassThresholds, *, long_run: bool
) -> list[SoakCheckResult]:
    """Run all checks. Maintenance and resource growth are checked only if ``long_run`` is set."""
    checks = [_check_zero(kind, stats.violations.get(kind, 0)) for kind in VIOLATION_KINDS]
    checks += [
        _check_zero(kind, count)
        for kind, count in stats.violations.items()
        if kind not in VIOLATION_KINDS
    ]
    checks += _check_latencies(stats, limits)
    checks += _check_minimum_activity(stats, limits)
    if long_run:
        checks += _check_maintenance_ran(stats) + check_resource_growth(stats.samples, limits)
    return checks


def _check_zero(kind: str, count: int) -> SoakCheckResult:
    return SoakCheckResult(kind, str(count), "0", count == 0)


def _check_at_most(
    name: str, value: float, bound: float, unit: str, factor: float = 1.0
) -> SoakCheckResult:
    scaled, limit = value * factor, bound * factor
    return SoakCheckResult(name, f"{scaled:,.1f} {unit}", f"<= {limit:,.1f} {unit}", value <= bound)


def _check_at_least(name: str, value: float, bound: float) -> SoakCheckResult:
    return SoakCheckResult(name, f"{value:,.0f}", f">= {bound:,.0f}", value >= bound)


def _check_latencies(stats: SoakStats, limits: SoakPassThresholds) -> list[SoakCheckResult]:
    latency, watch, expiry = stats.latency, stats.watch_delay, stats.expiry_delay
    return [
        _check_at_most("request p99", latency.percentile(99), limits.latency_p99, "ms", 1e3),
        _check_at_most("request worst", latency.largest, limits.latency_worst, "ms", 1e3),
        _check_at_most("watch delay p99", watch.percentile(99), limits.watch_p99, "ms", 1e3),
        _check_at_most("watch delay worst", watch.largest, limits.watch_worst, "ms", 1e3),
        _check_at_most("lease expiry worst delay", expiry.largest, limits.expiry_worst, "ms", 1e3),
    ]


def _check_minimum_activity(stats: SoakStats, limits: SoakPassThresholds) -> list[SoakCheckResult]:
    return [
        _check_at_least("operations", stats.operations, stats.scheduled * limits.rate_share),
        _check_at_least("events", stats.events, 1),
        _check_at_least("watches that caught up", stats.catch_ups, 1),
        _check_at_least("leases expired", stats.expired, 1),
    ]


def _check_maintenance_ran(stats: SoakStats) -> list[SoakCheckResult]:
    return [
        _check_at_least("leases kept alive", stats.kept_alive, 1),
        _check_at_least("leases revoked", stats.revoked, 1),
        _check_at_least("manual compactions", stats.manual_compactions, 1),
        _check_at_least("automatic compactions", stats.auto_compactions, 1),
        _check_at_least("defragmentations", stats.defragmentations, 1),
    ]


def check_resource_growth(
    samples: Sequence[ResourceSample], limits: SoakPassThresholds
) -> list[SoakCheckResult]:
    """Check that the server's resource usage does not grow during the second half of the run."""
    second_half = samples[len(samples) // 2 :]
    if len(second_half) < 3:
        return [SoakCheckResult("samples", str(len(samples)), ">= 5", False)]
    sizes: list[tuple[str, Callable[[ResourceSample], float]]] = [
        ("resident memory", lambda sample: sample.resident),
        ("anonymous memory", lambda sample: sample.anonymous),
        ("database file", lambda sample: sample.database),
    ]
    checks = [_check_size_growth(name, second_half, get_value, limits) for name, get_value in sizes]
    checks.append(_check_at_most("log files", max(p.wal for p in samples), limits.wal_mib, "MiB"))
    snapshots = max(sample.snapshots for sample in second_half)
    checks.append(_check_at_most("raft snapshot files", snapshots, limits.snapshots, ""))
    handles: list[tuple[str, Callable[[ResourceSample], float]]] = [
        ("descriptors", lambda sample: sample.descriptors),
        ("threads", lambda sample: sample.threads),
    ]
    for name, get_value in handles:
        growth = estimate_growth(second_half, get_value)
        checks.append(_check_at_most(f"{name}, growth", growth, float(limits.handles), ""))
    return checks


def estimate_growth(
    samples: Sequence[ResourceSample], get_value: Callable[[ResourceSample], float]
) -> float:
    """Estimate how much a value grew, by multiplying the slope of its trend line by the time span
    of the samples."""
    trend = theil_sen_slope([(sample.at, get_value(sample)) for sample in samples])
    return trend * (samples[-1].at - samples[0].at)


def _check_size_growth(
    name: str,
    samples: Sequence[ResourceSample],
    get_value: Callable[[ResourceSample], float],
    limits: SoakPassThresholds,
) -> SoakCheckResult:
    """Check that a size is stable. Growth of a few percent or a few MiB counts as noise."""
    highest = max(get_value(sample) for sample in samples)
    bound = max(limits.growth_mib, limits.growth_share * highest)
    check = _check_at_most(f"{name}, growth", estimate_growth(samples, get_value), bound, "MiB")
    return SoakCheckResult(
        check.name, f"{check.value} at {highest:,.1f}", check.bound, check.passed
    )


def format_check_results(checks: Sequence[SoakCheckResult]) -> str:
    """Format the check results as a table."""
    columns = ("name", "value")
    widths = [max(len(getattr(check, column)) for check in checks) for column in columns]
    return "\n".join(
        f"  {'ok  ' if check.passed else 'FAIL'}  {check.name.ljust(widths[0])}  "
        f"{check.value.rjust(widths[1])}  {check.bound}"
        for check in checks
    )
