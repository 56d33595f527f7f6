"""Copy the latest results to ``docs/results``, and update the pages and charts that show them.

Only the text between ``<!-- begin NAME -->`` and ``<!-- end NAME -->`` is generated.
"""

from __future__ import annotations

import json
import shutil
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final

from scripts.benchmark_results import (
    render_charts,
    render_headline,
    render_performance_blocks,
    render_reference_blocks,
)
from scripts.large_store_results import render_large_store_blocks, render_large_store_chart
from scripts.markdown_blocks import fill_blocks, format_table

ROOT: Final = Path(__file__).resolve().parents[1]
PUBLISHED_DIR: Final = ROOT / "docs" / "results"

SERVERS: Final = {"kvorum": "Kvorum", "etcd": "etcd"}
COMPONENTS: Final = SERVERS | {"suites": "test suites", "kubernetes": "Kubernetes"}
INJECTED_BUGS: Final = {
    "conformance-stale-read": "A stale read",
    "conformance-dropped-event": "A dropped event",
    "conformance-unlogged-write": "An unlogged write",
    "kubernetes-dropped-event": "A dropped event under Kubernetes",
}
SHOWN_KUBERNETES_COUNTS: Final = ("leader kills", "acknowledged writes")
"""The other counts, and the seed, are only in the result file."""
NOT_RUN: Final = "not run"
MAX_PROBLEM_CHARS: Final = 200
"""Problem descriptions are truncated to this length, because they can include an entire response.
The full text is in the result file."""

Result = dict[str, Any]
Results = dict[str, Result]


def copy_results(source: Path, target: Path) -> None:
    """Copy the result files to ``target``, skipping those from partial runs. An existing file in
    ``target`` is kept unless a new result replaces it."""
    for path in sorted(source.glob("*.json")):
        if not path.stem.endswith("-partial"):
            target.mkdir(exist_ok=True)
            shutil.copy(path, target)


def load_results(directory: Path) -> Results:
    return {path.stem: json.loads(path.read_text()) for path in sorted(directory.glob("*.json"))}


def format_problem(problem: str) -> str:
    """Format a problem description as Markdown inline code that is safe to put in a table cell."""
    text = " ".join(problem.replace("`", "'").replace("|", " ").split())
    return f"`{text[:MAX_PROBLEM_CHARS]}{'...' if len(text) > MAX_PROBLEM_CHARS else ''}`"


def format_count(count: int | dict[str, int]) -> str:
    """Format either a single number or a test suite's counts by outcome (passed, failed and so
    on)."""
    if isinstance(count, int):
        return f"{count:,}"
    outcomes = {"passed": 0, "failed": 0} | dict(sorted(count.items()))
    text = ", ".join(f"{number:,} {outcome}" for outcome, number in outcomes.items())
    return text.replace("expected failure", "failed as expected")


def format_versions(result: Result, server: str) -> str:
    """Format the versions of the components used in a run. Leave out the server that was not being
    tested."""
    return ", ".join(
        f"{COMPONENTS.get(name, name)} {version}"
        for name, version in result["versions"].items()
        if name == server or name not in SERVERS
    )


def build_column(results: Results, command: str, server: str) -> dict[str, str]:
    """Return the table column for one server, as a mapping from row label to cell text."""
    name = f"{command}-{server}"
    if (result := results.get(name)) is None:
        return {"result": NOT_RUN}
    verdict = "passed" if result["passed"] else "**failed**"
    if result["passed"] and result.get("timeouts"):
        verdict = "passed, but etcd's checker timed out"
    counts = {
        label: format_count(count)
        for label, count in result["counts"].items()
        if command != "kubernetes" or label in SHOWN_KUBERNETES_COUNTS
    }
    return {
        "result": f"[{verdict}](../results/{name}.json)",
        **counts,
        "run": f"{result['date']}, {format_versions(result, server)}",
    }


def render_failures(results: Results, command: str) -> Iterator[str]:
    for server, title in SERVERS.items():
        if problems := results.get(f"{command}-{server}", {}).get("problems"):
            yield f"Unexpected results with {title}:"
            yield "\n".join(f"- {format_problem(problem)}" for problem in problems)


def render_comparison(results: Results, command: str) -> str:
    columns = [build_column(results, command, server) for server in SERVERS]
    labels = dict.fromkeys(label for column in columns for label in column)
    rows = [[label, *(column.get(label, NOT_RUN) for column in columns)] for label in labels]
    table = format_table(["", *SERVERS.values()], rows)
    return "\n\n".join([table, *render_failures(results, command)])


def format_bug_result(name: str, result: Result | None) -> str:
    if result is None:
        return NOT_RUN
    outcome = f"[{'**not detected**' if result['passed'] else 'detected'}](../results/{name}.json)"
    # A run can also fail for an unrelated reason, so show the reader what failed.
    return " as ".join([outcome, *map(format_problem, result["problems"][:1])])


def render_injected_bugs(results: Results) -> str:
    return "\n".join(
        f"- {bug}: {format_bug_result(name, results.get(name))}"
        for name, bug in INJECTED_BUGS.items()
    )


def render_kubelet(result: Result) -> str:
    verdict = "passed" if result["passed"] else "**failed**"
    return (
        f"The run of {result['date']} [{verdict}](../results/kubelet.json), with"
        f" {format_versions(result, 'kvorum')}. Of its scenarios, {format_count(result['counts'])}."
    )


def describe_release(result: Result) -> str:
    return f"{result['versions']['kvorum']}, on {result['date']}"


def render_test_summary(results: Results) -> str:
    """Return the README's table of the results of etcd's suites and of Kubernetes."""
    suites, kubernetes = results["conformance-kvorum"], results["kubernetes-kvorum"]
    rows = [
        [f"etcd's `{name}` suite", format_count(counts), describe_release(suites)]
        for name, counts in suites["counts"].items()
    ]
    if not suites["passed"]:
        rows.append(["etcd's suites as a whole", "**Failed**", describe_release(suites)])
    outcome = "**Failed**"
    if kubernetes["passed"]:
        template = "Passed, with {acknowledged writes:,} writes and {leader kills} killed leaders"
        outcome = template.format_map(kubernetes["counts"])
    version = kubernetes["versions"]["kubernetes"]
    label = f"A Kubernetes {version} control plane, without nodes"
    rows.append([label, outcome, describe_release(kubernetes)])
    node = results["kubelet"]
    outcome = format_count(node["counts"]) if node["passed"] else "**Failed**"
    rows.append(["The Helm chart and `embed.join` on one node", outcome, describe_release(node)])
    return format_table(["Test", "Result", "Tested release"], rows)


def render_files() -> dict[Path, str]:
    """Return the contents that every generated file should have."""
    results, reports = load_results(PUBLISHED_DIR), load_results(PUBLISHED_DIR / "bench")
    pages = {
        "README.md": {"headline": render_headline(reports), "tests": render_test_summary(results)},
        "docs/evaluate/performance.md": render_performance_blocks(reports),
        "docs/reference/benchmarks.md": (
            render_reference_blocks(reports) | render_large_store_blocks(reports)
        ),
        "docs/evaluate/how-kvorum-is-tested.md": {
            "conformance": render_comparison(results, "conformance"),
            "kubernetes": render_comparison(results, "kubernetes"),
            "kubelet": render_kubelet(results["kubelet"]),
            "injected-bugs": render_injected_bugs(results),
        },
    }
    images = render_charts(reports) | render_large_store_chart(reports)
    charts = {ROOT / "docs" / "assets" / name: svg for name, svg in images.items()}
    return charts | {ROOT / name: fill_blocks(ROOT / name, pages[name]) for name in pages}


def main() -> None:
    copy_results(ROOT / "build" / "results", PUBLISHED_DIR)
    try:
        files = render_files()
    except ValueError as error:
        raise SystemExit(f"no page was changed: {error}") from None
    for path, text in files.items():
        path.write_text(text)
        print(f"Wrote {path.relative_to(ROOT)}")


if __name__ == "__main__":
    main()
