"""Run etcd's robustness, e2e and common test suites against Kvorum.

The extra suite `stalls` runs the robustness scenarios with only the failpoints that sleep.

To resume an interrupted run, repeat the same command. If the code has changed, the run starts over.
"""

from __future__ import annotations

import argparse
import asyncio
import hashlib
import os
import sys
import tempfile
from collections import Counter
from pathlib import Path
from typing import Any, Final

from harness.etcd37_build import ensure_etcd37_binaries
from harness.go_build import GoError
from harness.injected_bugs import BUGS, write_buggy_server
from harness.result_files import describe_run, run_git, write_result_file
from harness.server_binaries import EtcdBinaries, find_kvorum_binary, get_etcd_full_version
from harness.user_project import ROOT
from kvorum.compiled_modules import is_compiled
from kvorum.version import VERSION
from tests.suites.conformance.outcomes import (
    Outcome,
    count_results,
    find_leaves,
    load_expected_failures,
    reject_unexpected_skips,
)
from tests.suites.conformance.runner import ConformanceRun
from tests.suites.conformance.sandbox import check_sandbox
from tests.suites.conformance.suites import (
    ALL_SUITES,
    RANDOMIZED_TESTS,
    ROOT_MODULE,
    SUITES,
    TESTS_MODULE,
    download_module,
    explain_history,
    select_jobs,
)

DEFAULT_ROUNDS: Final = 5
"""Five rounds of 8 scenarios, plus the 10 regression scenarios, add up to 50 runs."""


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        "python -m tests.suites.conformance", description=__doc__, fromfile_prefix_chars="@"
    )
    add = parser.add_argument
    add("tests", nargs="*", help="SUITE, SUITE/TEST, SUITE/TEST/SUBTEST, or @FILE (default: all)")
    add("--rounds", type=int, default=DEFAULT_ROUNDS, help="repetitions of the randomized tests")
    add("--jobs", type=int, default=(os.cpu_count() or 1) + 1, help="tests to run in parallel")
    add("-x", "--fail-fast", action="store_true", help="stop after the first failure")
    server = parser.add_mutually_exclusive_group()
    server.add_argument("--etcd", action="store_true", help="test etcd itself, as a control")
    server.add_argument("--bug", choices=BUGS, help="inject a bug, which must fail the run")
    options = parser.parse_args()
    if min(options.rounds, options.jobs) < 1:
        parser.error("--rounds and --jobs must be at least 1")
    return options


def get_run_name(options: argparse.Namespace) -> str:
    """Return the name of the result file. A partial run gets a different name so that it does not
    overwrite the results of a full run."""
    name = f"conformance-{options.bug or ('etcd' if options.etcd else 'kvorum')}"
    is_partial = options.tests or options.rounds < DEFAULT_ROUNDS
    return f"{name}-partial" if is_partial and not options.bug else name


def get_run_dir(options: argparse.Namespace) -> Path:
    """Return the directory for this run. Two runs share a directory only if they run the same tests
    against the same code."""
    code = run_git("rev-parse", "HEAD"), run_git("diff", "HEAD"), os.environ.get("KVORUM_BIN")
    digest = hashlib.sha256(repr((code, options.tests, options.rounds)).encode()).hexdigest()
    return ROOT / "build" / get_run_name(options) / digest[:8]


def link_programs(bin_dir: Path, etcd: EtcdBinaries, options: argparse.Namespace) -> None:
    """Create a directory of executables for each suite. The server under test appears there under
    the name ``etcd``."""
    server, problem = (etcd.etcd, "") if options.etcd else find_kvorum_binary(None)
    if server is None:
        sys.exit(problem)
    if options.bug:
        server = write_buggy_server(bin_dir / "kvorum", options.bug)
    for suite in ALL_SUITES:
        (bin_dir / suite).mkdir()
        for name, path in {
            "etcd": server,
            "etcdctl": etcd.etcdctl,
            "etcdutl": etcd.etcdutl,
        }.items():
            (bin_dir / suite / name).symlink_to(path)


def summarize_outcomes(outcomes: list[Outcome]) -> dict[str, Any]:
    faults = Counter(
        test.rpartition("/")[2]
        for outcome in outcomes
        for test in find_leaves(outcome.statuses)
        if test.startswith(RANDOMIZED_TESTS) and outcome.statuses[test] != "SKIP"
    )
    return {
        "passed": not any(outcome.problems for outcome in outcomes),
        "counts": count_results(outcomes),
        "problems": sorted(problem for outcome in outcomes for problem in outcome.problems),
        "timeouts": sorted(test for outcome in outcomes for test in outcome.timeouts),
        "skipped": sorted({outcome.test for outcome in outcomes if outcome.result == "skipped"}),
        "random_faults": dict(sorted(faults.items())),
    }


def print_summary(run: ConformanceRun) -> None:
    for report in run.list_reports():
        print(f"\nHistory in {report}:", flush=True)
        print(explain_history(report))
    for name, outcome in run.outcomes.items():
        if outcome.problems:
            print("", *outcome.problems, f"Log: {run.get_log_path(name)}", sep="\n")
        for test in outcome.timeouts:
            print(f"\n{test}: etcd's checker timed out. The check by revision accepts the history.")
    print()
    for suite, counts in count_results(run.outcomes.values()).items():
        print(f"{suite:11}", ", ".join(f"{name}: {count}" for name, count in counts.most_common()))


def main() -> int:
    options = parse_arguments()
    result = describe_run() | {"arguments": sys.argv[1:], "compiled": is_compiled()}
    check_sandbox()
    print("Building etcd and its test suites. The first time, this takes minutes.", flush=True)
    etcd, problem = ensure_etcd37_binaries()
    if etcd is None:
        sys.exit(f"Cannot build etcd: {problem}")
    try:
        jobs = select_jobs(options.tests or SUITES, options.rounds)
        download_module(ROOT_MODULE)
    except (GoError, ValueError) as error:
        sys.exit(f"Cannot run the tests: {error}")
    result["versions"] = {
        "kvorum": VERSION,
        "etcd": ".".join(map(str, get_etcd_full_version(etcd.etcd))),
        "suites": download_module(TESTS_MODULE)["Version"].removeprefix("v"),
    }
    expected = load_expected_failures("etcd" if options.etcd else "kvorum")
    run = ConformanceRun(get_run_dir(options), jobs, expected)
    with tempfile.TemporaryDirectory() as bin_dir:
        link_programs(Path(bin_dir), etcd, options)
        asyncio.run(run.execute(Path(bin_dir), options.jobs, fail_fast=options.fail_fast))
    if not options.etcd:  # our etcd build has no failpoints
        run.outcomes = reject_unexpected_skips(run.outcomes)
    print_summary(run)
    result |= summarize_outcomes(list(run.outcomes.values()))
    print("Results:", write_result_file(get_run_name(options), result))
    return 0 if result["passed"] else 1


if __name__ == "__main__":
    try:
        sys.exit(main())
    except KeyboardInterrupt:
        sys.exit("\nInterrupted. Run the same command again to resume.")
