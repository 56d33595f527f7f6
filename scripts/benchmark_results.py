"""Turn the reports of ``python -m bench`` into the documentation's figures, tables and charts."""

from __future__ import annotations

import re
import statistics
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator
from typing import Any, Final

from scripts.local_store_results import render_local_store_blocks
from scripts.markdown_blocks import format_table
from scripts.python_results import (
    render_further_features,
    render_python_blocks,
    render_python_headline,
)
from scripts.ratio_chart import draw_chart

Workload = dict[str, Any]
Reports = dict[str, dict[str, Any]]
"""The contents of the files in ``docs/results/bench``, by name without the suffix."""

SERVERS: Final = {"etcd": "etcd", "kvorum": "Kvorum"}
THROUGHPUT_REPORTS: Final = ("etcd-benchmark", "kubernetes-requests")
TOOL_LABELS: Final = {
    "tool-put-1": "put, 1 client",
    "tool-put-leader": "put to the leader, 1,000 clients",
    "tool-put-spread": "put, 1,000 clients",
    "tool-range-l-1": "get, 1 client",
    "tool-range-s-1": "serializable get, 1 client",
    "tool-range-l": "get, 1,000 clients",
    "tool-range-s": "serializable get, 1,000 clients",
    "tool-txn-put": "transaction, 100 clients",
}
"""The reports' own titles for these workloads are whole command lines."""
OVERVIEW_METRICS: Final = {
    "rate": "Throughput",
    "p99_ms": "p99 latency",
    "server_us": "CPU time per operation",
    "anonymous_mib": "Memory without mapped files",
    "peak_mib": "Peak memory with mapped files",
    "database_mib": "Database size",
}
PROFILE_METRICS: Final = {
    "p99_ms": "p99 latency of writes, ms",
    "list_p99_ms": "p99 latency of lists, ms",
    "watch_p99_ms": "p99 delay of watch events, ms",
    "server_us": "CPU time per write, µs",
    "anonymous_mib": "Memory, MiB",
    "database_mib": "Database size, MiB",
}
FULL_LOAD_COLUMNS: Final = {
    "rate": "per second",
    "p99_ms": "p99, ms",
    "server_us": "CPU, µs",
    "anonymous_mib": "memory, MiB",
    "database_mib": "database, MiB",
}
EVERYDAY_COLUMNS: Final = {
    "member_percent": "CPU, % of a core",
    "member_mib": "memory, MiB",
    "p50_ms": "update, ms",
    "read_p50_ms": "get, ms",
}
LISTED_WINS: Final = 5
TIE_MARGIN: Final = 0.05
"""Smaller differences are noise, as in the benchmark's own report."""

FAILOVER_SECTION: Final = """\
## Failover

`--cluster` measures the time from `kill -9` of the leader of three members to the next write.
Kvorum's followers notice that the process has exited, and start an election early. If the leader's
machine loses power or its network instead, Kvorum waits for the election timeout, as etcd does.

{table}"""


def get_workloads(reports: Reports, names: Iterable[str] = THROUGHPUT_REPORTS) -> list[Workload]:
    """Return the workloads of some reports. Raises ValueError if one failed, because the medians of
    its remaining rounds would look like a valid result."""
    workloads = [workload for name in names for workload in reports[name]["workloads"]]
    if failed := [workload["name"] for workload in workloads if workload["errors"]]:
        raise ValueError(f"cannot publish failed workloads: {', '.join(failed)}")
    return workloads


def select_workloads(reports: Reports, prefix: str) -> list[Workload]:
    return [workload for workload in get_workloads(reports) if workload["name"].startswith(prefix)]


def get_label(workload: Workload) -> str:
    return str(TOOL_LABELS.get(workload["name"], workload["title"]))


def format_metric(workload: Workload, metric: str, statistic: str = "median") -> list[str]:
    """Return etcd's value and Kvorum's."""
    values = (workload["summary"][server][metric][statistic] for server in SERVERS)
    return [f"{value:#.2g}" if value < 9.95 else f"{value:,.0f}" for value in values]


def format_ratio_range(workloads: list[Workload], metric: str) -> str:
    ratios = [workload["ratios"][metric] for workload in workloads]
    return f"{min(ratios):.1f} to {max(ratios):.1f}"


def join_distinct(values: Iterable[str]) -> str:
    return " and ".join(sorted(set(values)))


def get_etcd_version(context: dict[str, Any]) -> str:
    return str(context["versions"].get("etcd", "")).removeprefix("etcd Version: ")


def get_kvorum_version(context: dict[str, Any]) -> str:
    (version,) = re.findall(r"Kvorum Version: ([^,\s]+)", context["versions"]["kvorum"])
    return str(version)


def get_processor(context: dict[str, Any]) -> str:
    """Return the processor's name without trademark signs and filler words."""
    return re.sub(r"\((R|TM)\)| (Processor|CPU|@)", "", context["processor"])


def render_headline(reports: Reports) -> str:
    workloads = select_workloads(reports, "tool-")
    contexts = [reports[name]["context"] for name in THROUGHPUT_REPORTS]
    context = reports["etcd-benchmark"]["context"]
    return (
        f"{render_python_headline(reports)}\n\n"
        f"With etcd's own `benchmark` tool ({context['machine']}, {context['date']}),"
        f" Kvorum {get_kvorum_version(context)} has\n"
        f"**{format_ratio_range(workloads, 'rate')} times the throughput** of"
        f" etcd {join_distinct(map(get_etcd_version, contexts))}, and needs"
        f" **{format_ratio_range(workloads, 'anonymous_mib')} times the memory**"
        " without mapped files.\n"
        "With more cores, we expect etcd to be faster."
    )


def render_ordinary_rates(reports: Reports) -> str:
    everyday = get_workloads(reports, ["everyday"])
    return (
        "When idle or at ordinary rates, Kvorum needs"
        f" {format_ratio_range(everyday, 'member_percent')} times etcd's CPU time"
        f" and {format_ratio_range(everyday, 'member_mib')} times its memory without mapped files."
    )


def get_cpu_ratios(reports: Reports) -> dict[str, float]:
    """Return the ratio of the CPU time for each kind of request, the highest first."""
    ratios = {
        kind["name"]: kind["ratios"]["cpu_ms"] for kind in get_workloads(reports, ["requests"])
    }
    return dict(sorted(ratios.items(), key=lambda item: -item[1]))


def render_etcd_wins(reports: Reports) -> str:
    ratios = get_cpu_ratios(reports)
    wins = [f"{name} ({ratio:.1f})" for name, ratio in ratios.items() if ratio > 1 + TIE_MARGIN]
    return (
        f"Over {len(ratios)} kinds of requests, Kvorum needs"
        f" {statistics.geometric_mean(ratios.values()):.1f} times etcd's CPU time on average."
        f" **It needs more for {len(wins)} kinds.** The highest ratios are:"
        f" {'; '.join(wins[:LISTED_WINS])}."
    )


def render_charts(reports: Reports) -> dict[str, str]:
    """Return the charts by file name. The first two share a scale, because they appear side by
    side."""
    workloads = select_workloads(reports, "tool-")
    ratios_by_name = {
        name: {get_label(workload): workload["ratios"][metric] for workload in workloads}
        for name, metric in (("throughput", "rate"), ("memory", "anonymous_mib"))
    }
    axis_max = max(1, *(max(ratios.values()) for ratios in ratios_by_name.values()))
    charts = {
        f"bench-{name}.svg": draw_chart(
            f"Kvorum's {name}, relative to etcd",
            ratios,
            axis_max=axis_max,
            higher_is_better=name == "throughput",
        )
        for name, ratios in ratios_by_name.items()
    }
    cpu_ratios = get_cpu_ratios(reports)
    charts["bench-requests.svg"] = draw_chart(
        "Kvorum's CPU time, relative to etcd",
        cpu_ratios,
        axis_max=max(1, *cpu_ratios.values()),
        higher_is_better=False,
        tool="Go client",
    )
    return charts


def build_overview_row(workloads: list[Workload], metric: str) -> list[str]:
    higher = sum(workload["ratios"][metric] > 1 + TIE_MARGIN for workload in workloads)
    lower = sum(workload["ratios"][metric] < 1 - TIE_MARGIN for workload in workloads)
    wins = (lower, higher) if metric == "rate" else (higher, lower)
    return [OVERVIEW_METRICS[metric], format_ratio_range(workloads, metric), *map(str, wins)]


def render_overview(reports: Reports) -> str:
    workloads = get_workloads(reports)
    rows = [build_overview_row(workloads, metric) for metric in OVERVIEW_METRICS]
    title = f"{len(workloads)} workloads"
    return format_table([title, "Kvorum ÷ etcd", "etcd wins", "Kvorum wins"], rows, numeric=3)


def render_workloads(workloads: list[Workload], columns: dict[str, str] = FULL_LOAD_COLUMNS) -> str:
    rows = [
        [
            get_label(workload) + ("&nbsp;†" if workload["notes"] else ""),
            "<br>".join(SERVERS.values()),
            *(
                "<br>".join(format_metric(workload, metric)) if metric in workload["ratios"] else ""
                for metric in columns
            ),
        ]
        for workload in workloads
    ]
    return format_table(["workload", "server", *columns.values()], rows, numeric=len(columns))


def group_profile_steps(reports: Reports) -> dict[str, list[Workload]]:
    """Return the steps of each Kubernetes profile, which can be spread over several reports. Steps
    that ran on different processors are kept apart, because their rates are not comparable."""
    profiles: dict[str, list[Workload]] = defaultdict(list)
    for report in reports.values():
        if "highest_passing_load" in report:
            settings = report["context"]["settings"]
            label = "`{name}`, scale {scale:g}, {seconds:g} s".format_map(settings)
            if not settings["rereads"]:
                label += ", no rereads"
            profiles[f"{label}, {get_processor(report['context'])}"] += report["workloads"]
    return {label: sorted(profiles[label], key=get_write_rate) for label in sorted(profiles)[::-1]}


def get_write_rate(step: Workload) -> int:
    """Return the rate that a step attempted, which reports have only in its title."""
    (rate,) = re.findall(r"([\d,]+) writes/s", step["title"])
    return int(rate.replace(",", ""))


def has_passed(step: Workload, server: str) -> bool:
    return server in step["samples"] and server not in step["errors"]


def describe_capacity(steps: list[Workload], server: str) -> list[str]:
    """Return the highest write rate that passed, and the next higher one that failed."""
    highest = max((get_write_rate(step) for step in steps if has_passed(step, server)), default=0)
    failures = (
        f"{get_write_rate(step):,}: {step['errors'][server].partition(':')[0]}"
        for step in steps
        if server in step["errors"] and get_write_rate(step) > highest
    )
    return [f"{highest:,}" if highest else "none", next(failures, "not run")]


def render_equal_loads(profiles: dict[str, list[Workload]]) -> Iterator[str]:
    for label, steps in profiles.items():
        if shared := [step for step in steps if all(has_passed(step, name) for name in SERVERS)]:
            step = shared[-1]
            yield f"Both servers passed at {get_write_rate(step):,} writes per second ({label}):"
            rows = [[title, *format_metric(step, name)] for name, title in PROFILE_METRICS.items()]
            yield format_table(["", *SERVERS.values()], rows, numeric=2)


def render_profiles(reports: Reports) -> str:
    profiles = group_profile_steps(reports)
    rows = [
        [label, title, *describe_capacity(steps, server)]
        for label, steps in profiles.items()
        for server, title in SERVERS.items()
    ]
    header = ["profile", "server", "highest rate that passed", "next rate that failed, and why"]
    return "\n\n".join([format_table(header, rows), *render_equal_loads(profiles)])


def render_failover(reports: Reports) -> str:
    if "failover" not in reports:
        return ""
    (workload,) = get_workloads(reports, ["failover"])
    rows = [
        ["Median, ms", *format_metric(workload, "failover_ms")],
        ["Slowest, ms", *format_metric(workload, "failover_max_ms", "max")],
    ]
    return FAILOVER_SECTION.format(table=format_table(["", *SERVERS.values()], rows, numeric=2))


def render_commands(reports: Reports) -> str:
    """Summarize the commands on the first and smallest store, and tabulate those on the others."""
    stores: dict[str, dict[str, Workload]] = defaultdict(dict)
    for command in get_workloads(reports, ["commands"]):
        stores[command["title"]][command["name"].partition(": ")[2]] = command
    short = list(stores.pop(next(iter(stores))).values())
    times = [command["summary"]["kvorum"]["wall_ms"]["median"] for command in short]
    rows: dict[str, list[str]] = defaultdict(list)
    for commands in stores.values():
        for name, command in commands.items():
            _, time = format_metric(command, "wall_ms")
            rows[f"`{name}`"].append(f"{time} ({command['ratios']['wall_ms']:.1f})")
    table = format_table(
        ["command", *stores], ([name, *cells] for name, cells in rows.items()), numeric=len(stores)
    )
    return (
        f"A short command, such as `put` or `member list`, takes {min(times):.0f} to"
        f" {max(times):.0f} ms, which is {format_ratio_range(short, 'wall_ms')} times as long as"
        " with `etcdctl`. For longer ones, the table has milliseconds, and the ratio to etcd's"
        f" tool in parentheses.\n\n{table}"
    )


def describe_machine(context: dict[str, Any]) -> str:
    template = "{machine}, {memory_gib} GiB of memory, {filesystem}, Python {python}"
    return template.format_map(context)


def describe_run(context: dict[str, Any]) -> str:
    warning = "" if context["compiled"] else ", **not compiled**"
    return f"{context['date']}, commit `{context['commit']}`, {get_processor(context)}{warning}"


def list_contexts(report: dict[str, Any]) -> list[dict[str, Any]]:
    """A report is either one run, or a series of them."""
    return [run["context"] for run in report.get("runs", [report])]


def render_sources(reports: Reports) -> str:
    contexts = [context for report in reports.values() for context in list_contexts(report)]
    syncs = [context["fdatasync_ms"] for context in contexts]
    links: dict[str, list[str]] = defaultdict(list)
    for name, report in reports.items():
        for run, count in Counter(map(describe_run, list_contexts(report))).items():
            suffix = f" ({count} runs)" if count > 1 else ""
            links[run].append(f"[{name}](../results/bench/{name}.json){suffix}")
    return (
        f"Measured on {join_distinct(map(describe_machine, contexts))}, with disk syncs of"
        f" {min(syncs):.2f} to {max(syncs):.2f} ms, against"
        f" etcd {join_distinct(filter(None, map(get_etcd_version, contexts)))}.\n\n"
    ) + "\n".join(f"- {run}: {', '.join(links[run])}" for run in sorted(links))


def render_performance_blocks(reports: Reports) -> dict[str, str]:
    return {
        "headline": render_headline(reports),
        "overview": render_overview(reports),
        "ordinary-rates": render_ordinary_rates(reports),
        "etcd-wins": render_etcd_wins(reports),
        **render_python_blocks(reports),
        **render_local_store_blocks(reports),
    }


def render_reference_blocks(reports: Reports) -> dict[str, str]:
    return {
        "python-further": render_further_features(reports),
        "commands": render_commands(reports),
        "tool": render_workloads(select_workloads(reports, "tool-")),
        "kubernetes-requests": render_workloads(select_workloads(reports, "k8s-")),
        "everyday": render_workloads(get_workloads(reports, ["everyday"]), EVERYDAY_COLUMNS),
        "profiles": render_profiles(reports),
        "failover": render_failover(reports),
        "sources": render_sources(reports),
    }
