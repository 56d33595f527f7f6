"""Turn the runs of ``bench.api`` and ``bench.shared_reads`` into figures and tables.

The ratios to Redis vary between runs by more than within one, so each figure is the median of the
runs, with their range.
"""

from __future__ import annotations

from collections.abc import Sequence
from statistics import geometric_mean, median
from typing import Any, Final

from scripts.markdown_blocks import format_table

Run = dict[str, Any]
Reports = dict[str, dict[str, Any]]

API, SHARED_READS, FURTHER = "python-api", "shared-reads", "python-further"
MIN_HEADLINE_RUNS: Final = 3
"""With fewer, one lucky run would move the median."""
OTHER_COMPARISONS: Final = ("baseline", "etcd", "pause")
"""With one of these settings, a run does not measure what the pages say."""


def get_runs(reports: Reports, name: str) -> list[Run]:
    """Raises ValueError if the runs are too few, or do not measure the same."""
    runs: list[Run] = reports.get(name, {}).get("runs", [])
    needed = 1 if name == FURTHER else MIN_HEADLINE_RUNS
    if len(runs) < needed:
        raise ValueError(f"{name}.json has {len(runs)} of {needed} runs: see bench/README.md")
    if len({tuple(row["name"] for row in run["rows"]) for run in runs}) > 1:
        raise ValueError(f"the runs in {name}.json have different rows")
    for run in runs:
        settings = run["context"]["settings"]
        if any(map(settings.get, OTHER_COMPARISONS)) or settings.get("scale", 1) != 1:
            raise ValueError(f"{name}.json has a run with other conditions: {settings}")
    return runs


def list_names(runs: Sequence[Run], group: str) -> list[str]:
    return [row["name"] for row in runs[0]["rows"] if row["group"] == group]


def list_values(runs: Sequence[Run], name: str, field: str = "ratio") -> list[float]:
    """Return one row's value in each run."""
    return [row[field] for run in runs for row in run["rows"] if row["name"] == name]


def list_means(runs: Sequence[Run], group: str) -> list[float]:
    """Return the geometric mean of a group's ratios in each run."""
    return [
        geometric_mean(row["ratio"] for row in run["rows"] if row["group"] == group) for run in runs
    ]


def format_ratio(ratio: float) -> str:
    return f"{ratio:.3f}" if ratio < 0.0995 else f"{ratio:.2f}"


def format_range(ratios: Sequence[float]) -> str:
    return f"{format_ratio(min(ratios))} to {format_ratio(max(ratios))}"


def format_figure(ratios: Sequence[float]) -> str:
    return f"**{format_ratio(median(ratios))}** ({format_range(ratios)})"


def format_microseconds(time: float) -> str:
    return f"{time:.1f}" if time < 9.95 else f"{time:,.0f}"


def render_python_headline(reports: Reports) -> str:
    calls, reads = get_runs(reports, API), get_runs(reports, SHARED_READS)
    machines = " and ".join(sorted({run["context"]["machine"] for run in calls + reads}))
    dates = sorted({run["context"]["date"] for run in calls + reads})
    period = " to ".join(sorted({dates[0], dates[-1]}))
    counts = " and ".join(map(str, sorted({len(calls), len(reads)})))
    rows = [
        [
            "A repeated `get` of 1 KB, which needs no request",
            format_figure(list_values(reads, "get, 1 KB")),
            format_figure(list_values(reads, "get, paced")),
        ],
        [
            "Calls that need a request, such as writes, locks and queues, on average",
            format_figure(list_means(calls, "headline")),
            format_figure(list_means(calls, "paced")),
        ],
    ]
    table = format_table(["Kvorum's time ÷ Redis's", "in a loop", "after a pause"], rows, numeric=2)
    return (
        "This compares `embed.local` with redis-py and a Redis that syncs every write, on one"
        f" machine ({machines}, {period}).\n"
        f"Each figure is the median of {counts} runs, with their range, and depends on the host."
        f"\n\n{table}\n\n"
        "The pause is 5 ms before the `get`, and 0.15 s before the others. The averages cover"
        f" {len(list_names(calls, 'headline'))} kinds of calls in a loop, and"
        f" {len(list_names(calls, 'paced'))} after a pause."
    )


def render_group(runs: Sequence[Run], group: str) -> str:
    header = ["call", "µs", "Kvorum ÷ Redis"]
    has_range = len(runs) > 1
    if has_range:
        header.append(f"range of {len(runs)} runs")
    rows = []
    for name in list_names(runs, group):
        time, ratios = median(list_values(runs, name, "kvorum_us")), list_values(runs, name)
        row = [name, format_microseconds(time), format_ratio(median(ratios))]
        rows.append([*row, format_range(ratios)] if has_range else row)
    table = format_table(header, rows, numeric=len(header) - 1)
    return table if has_range else f"{table}\n\nThese figures are from a single run."


def render_python_blocks(reports: Reports) -> dict[str, str]:
    calls, reads = get_runs(reports, API), get_runs(reports, SHARED_READS)
    return {
        "python-shared": render_group(reads, "without a request"),
        "python-mixes": render_group(reads, "mixes"),
        "python-requests": render_group(calls, "headline"),
        "python-cache-and-first-reads": render_group(reads, "with a request"),
        "python-paced": render_group(calls, "paced"),
    }


def render_further_features(reports: Reports) -> str:
    return render_group(get_runs(reports, FURTHER), "further")
