"""``python -m bench``: benchmark Kvorum against etcd. Use ``--help`` to list the options."""

from __future__ import annotations

import argparse
import resource
import shutil
import signal
import sys
import tempfile
import time
from collections.abc import Callable, Sequence
from dataclasses import asdict
from fnmatch import fnmatch
from functools import partial
from pathlib import Path
from typing import Any, Final, Protocol, TypeVar

from bench import (
    celery_tasks,
    django_cache,
    everyday,
    kubernetes_profiles,
    local_store,
    report,
    request_kinds,
    run_series,
)
from bench.cluster import CLUSTER_FLAGS
from bench.cprofile_workload import profile_workload
from bench.failover import FailoverWorkload, create_cluster
from bench.go_workloads import list_go_workloads
from bench.large import command as large
from bench.large.steps import STEPS, Step
from bench.runner import ServerFactory, WorkloadResult, WorkloadRunner, create_server
from bench.server_process import COMMON_FLAGS, ServerExecutable
from bench.workloads import BenchmarkSettings, Workload, list_standard_workloads
from harness.etcd37_build import ensure_etcd37
from kvorum.compiled_modules import is_compiled

REPO_ROOT: Final = Path(__file__).resolve().parent.parent
RESULTS_DIR: Final = REPO_ROOT / "bench" / "results"
MIN_OPEN_FILES: Final = 8192

OverviewFormatter = Callable[[Sequence[WorkloadResult], Sequence[str]], str]


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the selected benchmarks and return the exit code, which is 1 if any of them failed."""
    options = build_parser().parse_args(arguments)
    if options.local or options.celery or options.cache:
        return compare_local_stores(options)
    steps = filter_workloads(options.only, STEPS.get(options.store_mode, ()))
    groups = filter_workloads(options.only, request_kinds.GROUPS if options.requests else ())
    is_standard = not (options.store_mode or options.requests)
    workloads = filter_workloads(options.only, list_workloads(options)) if is_standard else []
    selected: list[NamedWorkload] = [*steps, *groups, *workloads]
    if options.list:
        print("\n".join(f"{workload.name:24} {workload.title}" for workload in selected))
        return 0
    if not selected:
        print(f"no workload matches {options.only}; --list shows all", file=sys.stderr)
        return 2
    raise_descriptor_limit()
    root = create_data_root(options.data_root, keep=options.keep)
    try:
        if options.profile:
            return run_profile_command(options, root)
        if options.kubernetes:
            return compare_under_kubernetes(options, root)
        if steps:
            return compare_large_stores(options, steps, root)
        if groups:
            return compare_request_kinds(options, groups, root)
        return compare_servers(options, workloads, root)
    finally:
        if not options.keep:
            shutil.rmtree(root, ignore_errors=True)


def build_parser() -> argparse.ArgumentParser:
    """Build the command-line parser."""
    parser = argparse.ArgumentParser(
        prog="python -m bench", description="Benchmark Kvorum against etcd, with fsync enabled."
    )
    add = parser.add_argument
    add("--only", action="append", metavar="PATTERN", help="run only these, e.g. put*; repeatable")
    add("--list", action="store_true", help="list the workloads")
    add("--rounds", type=parse_positive_int, help="rounds per workload (3; 1 for --large, --cold)")
    add(
        "--seconds",
        type=float,
        help="seconds per round (2; 10 for --everyday; 360 for --kubernetes)",
    )
    add("--quick", action="store_true", help="one round of half a second: a smoke test")
    add("--requests", action="store_true", help="compare the CPU time of many kinds of requests")
    add("--celery", action="store_true", help="compare Celery on embed.local with Celery on Redis")
    add("--cache", action="store_true", help="compare Django's cache on Kvorum, Redis and SQLite")
    add("--local", action="store_true", help="compare embed.local with Redis and SQLite")
    add("--no-jobs", action="store_true", help="with --local: omit the queues, which take minutes")
    add("--cluster", action="store_true", help="measure the failover of three members")
    add("--everyday", action="store_true", help="measure the cost of a member at ordinary rates")
    add("--indexed", action="store_true", help="send headers through the HPACK table")
    add("--json", type=Path, metavar="FILE", help="report file (bench/results/TIME.json)")
    add("--etcd", metavar="PATH", help="the etcd binary (default: etcd 3.7, built with Go)")
    add("--kvorum", metavar="PATH", help="the kvorum binary (default: from this environment)")
    add("--data-root", type=Path, metavar="DIR", help="data directory, on a real disk (build/)")
    add("--profile", metavar="WORKLOAD", help="run one workload on Kvorum under cProfile")
    add("--server", choices=("etcd", "kvorum"), help="one server for --kubernetes, --large, --cold")
    add_kubernetes_options(parser)
    large.add_options(parser)
    return parser


def add_kubernetes_options(parser: argparse.ArgumentParser) -> None:
    add = parser.add_argument_group("Kubernetes profiles").add_argument
    add("--kubernetes", choices=kubernetes_profiles.PROFILES, help="imitate a control plane")
    add("--scale", type=float, default=1.0, help="factor for the number of objects (1)")
    add("--load", type=float, nargs="+", default=[1.0], help="factors for the write rates (1)")
    add("--search", action="store_true", help="find the highest passing load, starting at --load")
    add("--no-rereads", action="store_true", help="omit cache checks and the API server restart")


def list_workloads(options: argparse.Namespace) -> list[Workload]:
    """Return all workloads for the benchmark mode selected on the command line."""
    if options.everyday:
        return everyday.list_everyday_workloads()
    if options.cluster:
        return [FailoverWorkload()]
    return [*list_standard_workloads(), *list_go_workloads()]


def parse_positive_int(text: str) -> int:
    value = int(text)
    if value < 1:
        raise argparse.ArgumentTypeError("must be at least 1")
    return value


class NamedWorkload(Protocol):
    @property
    def name(self) -> str: ...

    @property
    def title(self) -> str: ...


WorkloadT = TypeVar("WorkloadT", bound=NamedWorkload)


def filter_workloads(
    patterns: Sequence[str] | None, workloads: Sequence[WorkloadT]
) -> list[WorkloadT]:
    """Return the workloads whose names match any of the patterns."""
    return [
        workload
        for workload in workloads
        if patterns is None or any(fnmatch(workload.name, pattern) for pattern in patterns)
    ]


def settings_from_options(options: argparse.Namespace) -> BenchmarkSettings:
    """Return the number and duration of rounds specified by the options. With --quick, the default
    is a single short round."""
    usual_seconds = 10.0 if options.everyday else 2.0
    seconds = options.seconds or (0.5 if options.quick else usual_seconds)
    rounds = options.rounds or (1 if options.quick else 3)
    return BenchmarkSettings(rounds, seconds, min(0.5, seconds / 2), options.indexed)


def raise_descriptor_limit() -> None:
    """Raise the open file limit, because the default is often too low for 1,000 connections."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    limit = MIN_OPEN_FILES if hard == resource.RLIM_INFINITY else min(hard, MIN_OPEN_FILES)
    if soft != resource.RLIM_INFINITY and soft < limit:
        resource.setrlimit(resource.RLIMIT_NOFILE, (limit, hard))


def create_data_root(directory: Path | None, *, keep: bool = False) -> Path:
    """Create a temporary directory for this run, or reuse a fixed one if ``keep`` is set. Warn if
    the directory is on a memory file system, where fsync costs nothing."""
    parent = directory or REPO_ROOT / "build"
    parent.mkdir(parents=True, exist_ok=True)
    root = parent if keep else Path(tempfile.mkdtemp(prefix="bench-", dir=parent))
    fs_type = report.get_filesystem_type(root)
    if fs_type in ("tmpfs", "ramfs"):
        print(f"WARNING: {root} is on {fs_type}: fsync costs nothing there", file=sys.stderr)
    return root


def find_server_programs(options: argparse.Namespace) -> list[ServerExecutable]:
    """Return the two servers to compare. etcd comes first, because it is the baseline."""
    etcd, problem = (options.etcd, "") if options.etcd else ensure_etcd37()
    if etcd is None:
        raise SystemExit(f"Cannot build etcd 3.7: {problem}. Install Go, or pass --etcd PATH.")
    return [ServerExecutable("etcd", (str(etcd),)), find_kvorum_program(options)]


def find_selected_programs(options: argparse.Namespace) -> list[ServerExecutable]:
    if options.server == "kvorum":
        return [find_kvorum_program(options)]
    return [p for p in find_server_programs(options) if options.server in (None, p.label)]


def find_kvorum_program(options: argparse.Namespace) -> ServerExecutable:
    """Return the executable specified with --kvorum. The default is the one installed next to this
    Python interpreter."""
    path = options.kvorum or str(Path(sys.executable).parent / "kvorum")
    return ServerExecutable("kvorum", (path,))


def print_progress(text: str) -> None:
    print(text, file=sys.stderr, flush=True)


def compare_servers(options: argparse.Namespace, workloads: Sequence[Workload], root: Path) -> int:
    """Run the workloads, print the tables and write the JSON report."""
    programs = find_server_programs(options)
    settings = settings_from_options(options)
    labels = [program.label for program in programs]
    context = collect_run_context(options, programs, root, asdict(settings))
    make_server = select_server_factory(options)
    runner = WorkloadRunner(programs, root, settings, print_progress, make_server)
    results = [runner.run(workload) for workload in workloads]
    print_results(results, labels, select_overview(options))
    write_json_report(options, report.build_json_report(results, labels, context))
    return 1 if any(result.errors for result in results) else 0


def compare_request_kinds(
    options: argparse.Namespace, groups: Sequence[request_kinds.KindGroup], root: Path
) -> int:
    programs, rounds = find_server_programs(options), settings_from_options(options).rounds
    labels = [program.label for program in programs]
    context = collect_run_context(options, programs, root, {"rounds": rounds})
    results = [
        result
        for group in groups
        for result in request_kinds.run_group(group, programs, root, rounds, print_progress)
    ]
    print(report.format_overview(results, labels, request_kinds.OVERVIEW_METRICS))
    print(request_kinds.format_summary(results, labels))
    write_json_report(options, report.build_json_report(results, labels, context))
    return 0


def compare_large_stores(options: argparse.Namespace, steps: Sequence[Step], root: Path) -> int:
    settings = large.build_settings(options, steps, root)
    programs = find_selected_programs(options)
    labels = [program.label for program in programs]
    context = collect_run_context(options, programs, root, asdict(settings))
    results = large.run_steps(programs, root, settings, print_progress)
    print("\n\n".join(report.format_workload_table(result, labels) for result in results))
    write_json_report(options, report.build_json_report(results, labels, context))
    return 1 if any(map(large.has_failed, results)) else 0


def compare_under_kubernetes(options: argparse.Namespace, root: Path) -> int:
    """Run a --kubernetes profile. The exit code is 1 if the last server passes at no load."""
    settings = kubernetes_profiles.ProfileSettings(
        name=options.kubernetes,
        scale=options.scale,
        seconds=options.seconds or kubernetes_profiles.FULL_RUN_SECONDS,
        loads=options.load,
        search=options.search,
        rereads=not options.no_rereads,
    )
    programs = find_selected_programs(options)
    labels = [program.label for program in programs]
    context = collect_run_context(options, programs, root, asdict(settings))
    results = kubernetes_profiles.run_profile(programs, root, settings, print_progress)
    for result in results.values():
        print(report.format_workload_table(result, labels), end="\n\n")
    highest = {label: kubernetes_profiles.find_highest_load(results, label) for label in labels}
    for label, load in highest.items():
        print(f"{label}, highest passing: {settings.describe_load(load) if load else 'none'}")
    document = report.build_json_report(list(results.values()), labels, context)
    write_json_report(options, {"highest_passing_load": highest, **document})
    return 0 if highest[labels[-1]] else 1


def collect_run_context(
    options: argparse.Namespace,
    programs: Sequence[ServerExecutable],
    root: Path,
    settings: dict[str, Any],
) -> dict[str, Any]:
    """Print and return the machine details, settings and server versions of this run."""
    context = report.collect_machine_info(root)
    context["settings"] = settings
    context["flags"] = [
        *COMMON_FLAGS,
        *(CLUSTER_FLAGS if options.cluster or options.everyday else ()),
        *(kubernetes_profiles.PROFILE_FLAGS if options.kubernetes else ()),
    ]
    context["versions"] = {program.label: program.get_version() for program in programs}
    if not options.kvorum:
        context["compiled"] = is_compiled()
    elif "Compiled:" in (version := context["versions"].get("kvorum", "")):
        context["compiled"] = version.endswith("Compiled: yes")
    for name, value in context.items():
        print_progress(f"{name}: {value}")
    if context.get("compiled") is False:
        print_progress("WARNING: Kvorum's hot modules are not compiled: run `make setup`")
    return context


def write_json_report(options: argparse.Namespace, document: dict[str, Any]) -> None:
    path = options.json or RESULTS_DIR / time.strftime("%Y%m%d-%H%M%S.json")
    report.write_json(path, document)
    print_progress(f"wrote {path}")


def compare_local_stores(options: argparse.Namespace) -> int:
    modules = {"celery": celery_tasks, "cache": django_cache, "local": local_store}
    module = next(module for name, module in modules.items() if getattr(options, name))
    root = create_data_root(options.data_root)
    try:
        rounds = options.rounds or (1 if options.quick else 5)
        context = run_series.collect_context(root, {"rounds": rounds})
        if module is local_store:
            results = local_store.compare(root, rounds, with_jobs=not options.no_jobs)
        else:
            results = module.compare(root, rounds)
    finally:
        shutil.rmtree(root, ignore_errors=True)
    print(module.format_results(results))
    write_json_report(options, {"context": context, "figures": results})
    return 0


def select_server_factory(options: argparse.Namespace) -> ServerFactory:
    if options.everyday:
        return everyday.create_everyday_server
    return create_cluster if options.cluster else create_server


def select_overview(options: argparse.Namespace) -> OverviewFormatter:
    if options.everyday:
        return partial(report.format_overview, columns=everyday.OVERVIEW_METRICS)
    return report.format_overview


def print_results(
    results: Sequence[WorkloadResult], labels: Sequence[str], format_overview: OverviewFormatter
) -> None:
    """Print the tables. The overview comes last, so that it stays on the screen."""
    for result in results:
        print(report.format_workload_table(result, labels), end="\n\n")
    print(format_overview(results, labels))
    print(report.format_generator_cpu(results, labels))


def run_profile_command(options: argparse.Namespace, root: Path) -> int:
    """Profile the workload named by --profile."""
    matches = [
        workload
        for workload in (*list_standard_workloads(), *list_go_workloads())
        if workload.name == options.profile
    ]
    if not matches:
        print(f"no workload {options.profile}; --list shows all", file=sys.stderr)
        return 2
    path = RESULTS_DIR / f"{options.profile}.prof"
    path.parent.mkdir(parents=True, exist_ok=True)
    print(
        profile_workload(
            find_kvorum_program(options), matches[0], settings_from_options(options), root, path
        )
    )
    return 0


if __name__ == "__main__":
    # Turn signals into SystemExit, so that the cleanup code runs and stops the servers.
    for stop_signal in (signal.SIGTERM, signal.SIGHUP):
        signal.signal(stop_signal, lambda signum, frame: sys.exit(128 + signum))
    sys.exit(main())
