"""Format benchmark results as terminal tables and as JSON."""

from __future__ import annotations

import json
import math
import os
import platform
import re
import time
from collections.abc import Sequence
from pathlib import Path
from statistics import median
from typing import Any, Final

from bench.round_metrics import GENERATOR_CPU_THRESHOLD, METRICS, MetricSpec
from bench.runner import WorkloadResult
from bench.stats import MetricSummary
from harness.result_files import describe_run

OVERVIEW_METRICS: Final = ("rate", "p50_ms", "p99_ms", "server_us")
HIDDEN_METRICS: Final = ("others_busy", "late_p99_ms")
"""Diagnostic metrics that appear only in the JSON report and in warnings."""

OTHER_CPU_WARNING_CORES: Final = 0.15
SEND_DELAY_WARNING_MS: Final = 1.0


def _format_number(value: float, digits: int) -> str:
    return "-" if math.isnan(value) else f"{value:,.{digits}f}"


def _format_summary_cell(summary: MetricSummary | None, metric: MetricSpec) -> str:
    if summary is None:
        return "-"
    low, middle, high = (
        _format_number(value, metric.digits)
        for value in (summary.low, summary.median, summary.high)
    )
    return middle if low == high else f"{middle} ({low}..{high})"


def _classify_ratio(value: float, metric: MetricSpec) -> str:
    """Return "better" or "worse", depending on how the second server compares with the first. A
    difference of 5% or less is treated as noise, and yields an empty string."""
    if not metric.better or math.isnan(value) or 0.95 <= value <= 1.05:
        return ""
    return "better" if (value > 1) == (metric.better == "higher") else "worse"


def build_metric_rows(result: WorkloadResult, labels: Sequence[str]) -> list[list[str]]:
    """Return one row per metric. The columns are the title, each server's value, the ratio, and a
    "better" or "worse" label."""
    summaries = [result.summarize_metrics(label) for label in labels]
    ratios = result.compute_ratios(labels)
    table = []
    for name, metric in METRICS.items():
        if name in HIDDEN_METRICS or not any(name in summary for summary in summaries):
            continue
        cells = [_format_summary_cell(summary.get(name), metric) for summary in summaries]
        value = ratios.get(name, math.nan) if metric.better else math.nan
        table.append(
            [metric.title, *cells, _format_number(value, 2), _classify_ratio(value, metric)]
        )
    return table


def collect_warnings(result: WorkloadResult, labels: Sequence[str]) -> list[str]:
    """Return warnings about errors and about conditions that may distort the results."""
    warnings = [f"{label} FAILED: {error}" for label, error in result.errors.items()]
    for label in labels:
        summary = result.summarize_metrics(label)
        if not summary:
            continue
        lost = summary.get("lost")
        if lost is not None and lost.high > 0:
            warnings.append(f"{label} LOST up to {lost.high:,.0f} acknowledged puts")
        refused = summary.get("refused")
        if refused is not None and refused.median > 0:
            warnings.append(f"{label}: refused requests ({refused.median:,.0f}) were not timed")
        busy = summary.get("generator_busy")
        if busy is not None and busy.median > GENERATOR_CPU_THRESHOLD:
            warnings.append(
                f"{label}: the load generator may be the bottleneck ({busy.median:.0%} busy)"
            )
        others = summary.get("others_busy")
        if others is not None and others.median > OTHER_CPU_WARNING_CORES:
            warnings.append(f"{label}: other processes used {others.median:.2f} cores meanwhile")
        late = summary.get("late_p99_ms")
        if late is not None and late.median > SEND_DELAY_WARNING_MS:
            warnings.append(f"{label}: requests were sent late, p99 {late.median:.2f} ms")
    return warnings


def format_workload_table(result: WorkloadResult, labels: Sequence[str]) -> str:
    """Format the results of one workload as a table."""
    header = ["", *labels, _format_ratio_heading(labels), ""]
    table = [header, *build_metric_rows(result, labels)]
    widths = [max(len(row[column]) for row in table) for column in range(len(header))]
    lines = [f"{result.title}  [{result.name}]"]
    for row in table:
        cells = [row[0].ljust(widths[0])]
        cells += [cell.rjust(width) for cell, width in zip(row[1:-1], widths[1:-1], strict=True)]
        lines.append("  " + "  ".join([*cells, row[-1]]).rstrip())
    lines += [f"  ! {warning}" for warning in collect_warnings(result, labels)]
    return "\n".join(lines)


def _format_ratio_heading(labels: Sequence[str]) -> str:
    """Return the heading of the ratio column, such as "kvorum/etcd"."""
    return f"{labels[-1]}/{labels[0] if len(labels) == 2 else 'best'}"


def format_overview(
    results: Sequence[WorkloadResult],
    labels: Sequence[str],
    columns: Sequence[str] = OVERVIEW_METRICS,
) -> str:
    """Format one line per workload, with the ratios of the main metrics."""
    lines = [
        f"{_format_ratio_heading(labels)},"
        " ratios of medians (higher is better for operations/s only)"
    ]
    width = max([18, *(len(result.name) for result in results)])
    lines.append(
        "  " + "".rjust(width) + "".join(METRICS[name].title.rjust(18) for name in columns)
    )
    for result in results:
        ratios = result.compute_ratios(labels)
        if not any(name in ratios for name in columns):
            continue
        cells = (_format_number(ratios.get(name, math.nan), 2).rjust(18) for name in columns)
        lines.append("  " + result.name.ljust(width) + "".join(cells))
    return "\n".join(lines)


def format_generator_cpu(results: Sequence[WorkloadResult], labels: Sequence[str]) -> str:
    """Summarize the CPU usage of the load generator itself."""
    costs = [
        (summary["generator_us"].median, summary["generator_busy"].median)
        for result in results
        for summary in (result.summarize_metrics(label) for label in labels)
        if "generator_us" in summary
    ]
    if not costs:
        return ""
    per_operation = sorted(cost for cost, _ in costs)
    return (
        f"load generator: CPU per operation {per_operation[0]:.1f}..{per_operation[-1]:.1f} us, "
        f"median {median(per_operation):.1f}; at most {max(busy for _, busy in costs):.0%} "
        "of one core"
    )


def get_filesystem_type(path: Path) -> str:
    """Return the type of the file system that contains ``path``."""
    path = path.resolve()
    longest_mount, fs_type = "", "unknown"
    for line in Path("/proc/self/mountinfo").read_text().splitlines():
        left, _, right = line.partition(" - ")
        mount = left.split()[4]
        inside = path == Path(mount) or Path(mount) in path.parents
        if inside and len(mount) >= len(longest_mount):
            longest_mount, fs_type = mount, right.split()[0]
    return fs_type


def measure_fsync_ms(root: Path, iterations: int = 200) -> float:
    """Return the median time to append and fdatasync 4 KiB, as a measure of disk speed."""
    path = root / "fsync-probe"
    durations = []
    descriptor = os.open(path, os.O_CREAT | os.O_WRONLY | os.O_TRUNC, 0o600)
    try:
        for _ in range(iterations):
            started_at = time.perf_counter()
            os.write(descriptor, b"\0" * 4096)
            os.fdatasync(descriptor)
            durations.append(time.perf_counter() - started_at)
    finally:
        os.close(descriptor)
        path.unlink()
    return median(durations) * 1e3


def _get_processor_name() -> str:
    match = re.search(r"model name\s*: (.*)", Path("/proc/cpuinfo").read_text())
    return match[1] if match else "unknown"


def collect_machine_info(root: Path) -> dict[str, Any]:
    """Return the date, the commit, and the properties of this machine that affect the results."""
    return {
        **describe_run(),
        "processor": _get_processor_name(),
        "memory_gib": round(os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE") / 2**30),
        "kernel": platform.release(),
        "filesystem": get_filesystem_type(root),
        "fdatasync_ms": round(measure_fsync_ms(root), 3),
        "load_average": os.getloadavg()[0],
    }


def build_json_report(
    results: Sequence[WorkloadResult], labels: Sequence[str], context: dict[str, Any]
) -> dict[str, Any]:
    """Build a JSON document with all samples, summaries and ratios."""
    return {
        "context": context,
        "servers": list(labels),
        "workloads": [
            {
                "name": result.name,
                "title": result.title,
                "errors": result.errors,
                "samples": result.samples,
                "summary": {label: _summary_to_json(result, label) for label in labels},
                "ratios": _replace_nan_with_none(result.compute_ratios(labels)),
                "notes": collect_warnings(result, labels),
            }
            for result in results
        ],
    }


def _summary_to_json(result: WorkloadResult, label: str) -> dict[str, dict[str, float]]:
    return {
        name: {"min": value.low, "median": value.median, "max": value.high}
        for name, value in result.summarize_metrics(label).items()
    }


def _replace_nan_with_none(values: dict[str, float]) -> dict[str, float | None]:
    return {name: None if math.isnan(value) else value for name, value in values.items()}


def write_json(path: Path, document: dict[str, Any]) -> None:
    """Write the report, creating its directory if necessary."""
    path.parent.mkdir(parents=True, exist_ok=True)
    # Further digits are noise, and make a committed report hard to read.
    rounded = json.loads(json.dumps(document), parse_float=lambda text: round(float(text), 4))
    path.write_text(json.dumps(rounded, indent=1) + "\n")
