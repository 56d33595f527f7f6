"""Turn the reports of ``--large`` and ``--cold`` into tables and a chart.

Any report or step may be missing, because these runs take long and need much disk space.
"""

from __future__ import annotations

from typing import Any, Final

from scripts.benchmark_results import SERVERS, Reports
from scripts.line_chart import Line, draw_line_chart
from scripts.markdown_blocks import format_table

Figures = dict[str, float]
"""The medians of a step by metric. A step that failed has none."""
Run = dict[str, Figures]
"""One server's steps, by name."""

SIZE_REPORTS: Final = ("large-2gb", "large-8gb", "large-20gb")
CHART_NAME: Final = "bench-large.svg"
CHART_STEPS: Final = {
    "large-cold-restart": "cold start",
    "large-compaction": "compaction",
    "large-backup": "backup",
    "large-restore": "restore",
}
SHARED_COLUMNS: Final = {
    "seconds": "seconds",
    "during_p99_ms": "p99 of puts, ms",
    "longest_put_ms": "longest put, ms",
    "peak_anonymous_mib": "memory, MiB",
}
LARGE_COLUMNS: Final = SHARED_COLUMNS | {"failed": "failed puts"}
COLD_COLUMNS: Final = SHARED_COLUMNS | {"member_read_mib": "read, MiB"}
DETAILS: Final = {
    "seconds": {"cpu_seconds": "CPU: {}", "start_seconds": "start: {}"},
    "member_read_mib": {"reads_per_second": "{} reads/s"},
}
"""Metrics of single steps, which appear in parentheses in another metric's column."""
INCIDENTS: Final = {
    "failed": "failed requests",
    "elections": "elections",
    "expired_leases": "expired leases",
    "oom_kills": "processes killed for memory",
}


def get_run(report: dict[str, Any], server: str) -> Run:
    """Return a server's steps. A fill that only reused a kept store has no time, and is omitted."""
    run: Run = {}
    for step in report["workloads"]:
        summary = step["summary"].get(server, {})
        if server in step["errors"]:
            run[step["name"]] = {}
        elif "seconds" in summary:
            # The median would hide an incident that occurred in only one round.
            run[step["name"]] = {
                metric: values["max" if metric in INCIDENTS else "median"]
                for metric, values in summary.items()
            }
    return run


def get_titles(reports: list[dict[str, Any]]) -> dict[str, str]:
    """Return the steps' titles by name, in the order of the most complete report."""
    ordered = sorted((report["workloads"] for report in reports), key=len, reverse=True)
    return {step["name"]: step["title"] for steps in ordered for step in steps}


def format_number(value: float) -> str:
    return f"{value:#.2g}" if value < 9.95 and value != int(value) else f"{value:,.0f}"


def format_cell(figures: Figures | None, metric: str) -> str:
    if figures is None or metric not in figures:
        return "**failed**" if figures == {} and metric == "seconds" else "-"
    details = (
        f" ({template.format(format_number(figures[name]))})".replace(" ", "&nbsp;")
        for name, template in DETAILS.get(metric, {}).items()
        if name in figures
    )
    return format_number(figures[metric]) + "".join(details)


def render_runs(runs: dict[str, Run], titles: dict[str, str], heading: str) -> str:
    """Return a table with a row for each step, and a line in each cell for each run."""
    rows = [
        [
            title,
            "<br>".join(runs),
            *(
                "<br>".join(format_cell(run.get(name), metric) for run in runs.values())
                for metric in LARGE_COLUMNS
            ),
        ]
        for name, title in titles.items()
        if any(name in run for run in runs.values())
    ]
    header = ["step", heading, *LARGE_COLUMNS.values()]
    return format_table(header, rows, numeric=len(LARGE_COLUMNS)) if rows else ""


def render_warm(reports: Reports) -> str:
    if (report := reports.get("large-warm")) is None:
        return ""
    runs = {SERVERS[server]: get_run(report, server) for server in report["servers"]}
    return render_runs(runs, get_titles([report]), "server")


def get_runs_by_size(reports: Reports) -> dict[float, Run]:
    found = (reports[name] for name in SIZE_REPORTS if name in reports)
    return {r["context"]["settings"]["gigabytes"]: get_run(r, "kvorum") for r in found}


def get_chart_lines(reports: Reports) -> dict[str, Line]:
    runs = get_runs_by_size(reports)
    lines: dict[str, Line] = {
        label: {size: run[name]["seconds"] for size, run in runs.items() if run.get(name)}
        for name, label in CHART_STEPS.items()
    }
    return {label: line for label, line in lines.items() if line}


def render_sizes(reports: Reports) -> str:
    runs = {f"{size:g}&nbsp;GB": run for size, run in get_runs_by_size(reports).items()}
    titles = get_titles([reports[name] for name in SIZE_REPORTS if name in reports])
    table = render_runs(runs, titles, "size")
    image = f"![Line chart of durations against the size of the store](../assets/{CHART_NAME})"
    return f"{image}\n\n{table}" if get_chart_lines(reports) else table


def describe_incidents(figures: Figures) -> str:
    counts = [
        f"{text}: {figures[name]:,.0f}" for name, text in INCIDENTS.items() if figures.get(name)
    ]
    return ", ".join(counts) or ("none" if figures else "-")


def render_cold(reports: Reports) -> str:
    if (report := reports.get("cold")) is None:
        return ""
    titles = get_titles([report])
    rows = [
        [
            titles[name],
            describe_incidents(figures),
            *(format_cell(figures, m) for m in COLD_COLUMNS),
        ]
        for name, figures in get_run(report, "kvorum").items()
        if name != "cold-fill"
    ]
    header = ["step", "incidents", *COLD_COLUMNS.values()]
    return format_table(header, rows, numeric=len(COLD_COLUMNS)) if rows else ""


def render_large_store_blocks(reports: Reports) -> dict[str, str]:
    return {
        "large-warm": render_warm(reports),
        "large-sizes": render_sizes(reports),
        "cold": render_cold(reports),
    }


def render_large_store_chart(reports: Reports) -> dict[str, str]:
    """Return the chart by file name, or nothing if there are no results for it."""
    if not (lines := get_chart_lines(reports)):
        return {}
    subtitle = "One Kvorum member in 1 GiB of memory. Lower is better."
    return {CHART_NAME: draw_line_chart("Seconds by the size of the store", subtitle, lines)}
