"""Turn the reports of ``python -m bench --local``, ``--cache`` and ``--celery`` into tables."""

from __future__ import annotations

from statistics import median
from typing import Any, Final

from scripts.markdown_blocks import format_table

Report = dict[str, Any]

LOCAL, REDIS = "embed.local", "Redis"
SQLITE: Final = {"local": "SQLite and flock", "cache": "database"}
"""SQLite's name in each report."""
STORE_ROWS: Final = {
    "A script that writes under a lock and exits, s": ("local", "script, s"),
    "The server's memory, MiB": ("local", "memory, MiB"),
    "Disk space, MB": ("local", "disk, MB"),
    "`incr` in Django's cache, ms": ("cache", "incr"),
}
CELERY_ROWS: Final = {
    "CPU time per task in a backlog, 1 worker, ms": "backlog, 1",
    "CPU time per task in a backlog, 8 workers, ms": "backlog, 8",
    "CPU time per task, one at a time, 1 worker, ms": "one at a time, 1",
    "CPU time per task, one at a time, 8 workers, ms": "one at a time, 8",
    "Tasks per second in a backlog, 1 worker": "backlog, 1, per second",
    "Tasks per second in a backlog, 8 workers": "backlog, 8, per second",
}


def format_median(report: Report, store: str, figure: str) -> str:
    value = median(report["figures"][store][figure])
    if not value:
        return "none"
    return f"{value:#.2g}" if value < 9.95 else f"{value:,.0f}"


def describe_conditions(reports: dict[str, Report], name: str) -> str:
    context = reports[name]["context"]
    rounds = context["settings"]["rounds"]
    sample = f"median of {rounds} rounds" if rounds > 1 else "a single round"
    warning = "" if context["compiled"] else ", **not compiled**"
    return (
        f"[`--{name}`](../results/bench/{name}.json): {sample} on {context['machine']},"
        f" {context['date']}{warning}."
    )


def render_local_store_blocks(reports: dict[str, Report]) -> dict[str, str]:
    if missing := sorted({*SQLITE, "celery"} - reports.keys()):
        raise ValueError(f"{missing[0]}.json is missing: see bench/README.md")
    stores = [
        [label, *(format_median(reports[name], one, key) for one in (LOCAL, REDIS, SQLITE[name]))]
        for label, (name, key) in STORE_ROWS.items()
    ]
    tasks = [
        [label, *(format_median(reports["celery"], store, key) for store in (LOCAL, REDIS))]
        for label, key in CELERY_ROWS.items()
    ]
    header = ["", f"`{LOCAL}`", REDIS]
    store_table = format_table([*header, "SQLite"], stores, numeric=3)
    store_conditions = "\n".join(describe_conditions(reports, name) for name in SQLITE)
    task_table = format_table(header, tasks, numeric=2)
    return {
        "local-store": f"{store_table}\n\n{store_conditions}",
        "celery": f"{task_table}\n\n{describe_conditions(reports, 'celery')}",
    }
