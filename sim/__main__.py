"""The simulator's command line: ``python -m sim``. See ``--help`` for the options."""

from __future__ import annotations

import argparse
import gc
import itertools
import os
import random
import sys
import time
from collections.abc import Iterable, Iterator, Sequence
from multiprocessing import get_context
from threading import BoundedSemaphore
from typing import Final

# Compiled modules cannot be patched. Disable them here rather than in __init__.py, because the
# chaos tests also import this package, and their members must use the compiled modules.
os.environ.setdefault("KVORUM_NO_EXTENSIONS", "1")

from sim.run import RunReport, run_seed

MAX_DETAILED_FAILURES: Final = 5
"""Number of failures to print in full. Later ones get only a summary line."""
MAX_RANDOM_SEED: Final = 1_000_000_000


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the simulator. Return exit code 1 if any check failed."""
    options = build_parser().parse_args(arguments)
    if options.bugs is not None:
        from sim.mutation_runner import (
            run_mutation_tests,  # imported lazily: only needed for mutation testing
        )

        return run_mutation_tests(options.bugs, processes=options.processes)
    if options.seed is not None and options.seeds == 1 and options.minutes is None:
        return replay_seed(options.seed, trace=options.trace)
    first_seed = (
        random.SystemRandom().randrange(MAX_RANDOM_SEED) if options.seed is None else options.seed
    )
    if options.minutes is not None:
        seeds: Iterable[int] = generate_seeds_until_deadline(options.minutes, first_seed)
    else:
        seeds = range(first_seed, first_seed + options.seeds)
    return run_seeds_and_report(first_seed, seeds, options.processes)


def build_parser() -> argparse.ArgumentParser:
    """Build the argument parser."""
    parser = argparse.ArgumentParser(prog="python -m sim", description="Simulate a cluster.")
    add = parser.add_argument
    add("--seeds", type=int, default=1, metavar="N", help="number of seeds to run (default: 1)")
    add("--minutes", type=float, metavar="N", help="run seeds for N minutes instead")
    add("--seed", type=int, metavar="FIRST", help="first seed (default: random)")
    add("--trace", action="store_true", help="print the event trace (single seed only)")
    add("--processes", type=int, default=os.cpu_count() or 1, help="number of worker processes")
    add(
        "--bugs",
        nargs="*",
        metavar="NAME",
        help="inject bugs and report the seeds needed to find each",
    )
    return parser


def replay_seed(seed: int, *, trace: bool) -> int:
    """Run a single seed and print all its violations."""
    report = run_seed(seed, on_trace=print if trace else None)
    print(format_summary(report))
    for violation in report.violations:
        print(violation)
    return 0 if report.ok else 1


def generate_seeds_until_deadline(minutes: float, first_seed: int) -> Iterator[int]:
    """Yield consecutive seeds for the given number of minutes."""
    deadline = time.monotonic() + minutes * 60
    return itertools.takewhile(lambda _: time.monotonic() < deadline, itertools.count(first_seed))


def run_seeds_and_report(first_seed: int, seeds: Iterable[int], processes: int) -> int:
    """Run seeds in parallel, printing failures as they occur."""
    print(f"starting at seed {first_seed}", flush=True)
    started_at = time.monotonic()
    failed, completed, operations, advised = [], 0, 0, 0
    for report in run_seeds_in_pool(seeds, processes):
        completed += 1
        operations += report.operations
        advised += report.needed_operator
        if not report.ok:
            failed.append(report.seed)
            print_failure(report, brief=len(failed) > MAX_DETAILED_FAILURES)
        if completed % 100 == 0:
            print(f"{completed} seeds, {format_seed_rate(completed, started_at)}", flush=True)
    print(
        f"{completed} seeds from {first_seed}, {operations:,} operations,"
        f" {advised} with a member replaced as advised, {format_seed_rate(completed, started_at)},"
        f" {len(failed)} failed{': ' + ' '.join(map(str, sorted(failed))) if failed else ''}"
    )
    return 1 if failed else 0


def run_seeds_in_pool(seeds: Iterable[int], processes: int) -> Iterator[RunReport]:
    """Run the seeds, and yield a report as each run finishes. Worker processes are replaced
    periodically to limit memory growth."""
    if processes <= 1:
        yield from map(run_seed, seeds)
        return
    slots = BoundedSemaphore(2 * processes)  # otherwise the pool consumes all seeds at once

    def throttle_seeds() -> Iterator[int]:
        for seed in seeds:
            slots.acquire()
            yield seed

    # gc.freeze makes the garbage collector skip objects that were created at import time, which
    # speeds up the collection after each run.
    with get_context("spawn").Pool(processes, gc.freeze, maxtasksperchild=200) as pool:
        for report in pool.imap_unordered(run_seed, throttle_seeds()):
            slots.release()
            yield report


def print_failure(report: RunReport, *, brief: bool) -> None:
    """Print a failed run's violations and the command to replay it."""
    print(format_summary(report))
    if not brief:
        for violation in report.violations[:3]:
            print(violation[:4000])
        print(f"replay it with: python -m sim --seed {report.seed} --trace", flush=True)


def format_summary(report: RunReport) -> str:
    """Return a one-line summary of a run."""
    result = "passed" if report.ok else "FAILED"
    return (
        f"seed {report.seed} {result}: {report.operations} operations ({report.unknown} of unknown"
        f" outcome), revision {report.revision}, {report.events} events, {report.seconds:.2f} s"
    )


def format_seed_rate(completed: int, started_at: float) -> str:
    return f"{completed * 60 / (time.monotonic() - started_at):.0f} seeds per minute"


def reexec_with_fixed_hash_seed() -> None:
    """Re-execute Python with hash randomization disabled, so that replays are deterministic."""
    if os.environ.get("PYTHONHASHSEED") != "0":
        os.environ["PYTHONHASHSEED"] = "0"
        os.execv(sys.executable, [sys.executable, "-m", "sim", *sys.argv[1:]])


if __name__ == "__main__":
    reexec_with_fixed_hash_seed()
    sys.exit(main())
