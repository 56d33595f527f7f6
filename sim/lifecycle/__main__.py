"""The command line: ``python -m sim.lifecycle``."""

from __future__ import annotations

import argparse
import os
import random
import sys
from collections import Counter
from multiprocessing import get_context

from sim.lifecycle.bugs import BUGS, find_bug
from sim.lifecycle.run import run_seed


def main() -> bool:
    """Return whether all checks have passed."""
    parser = argparse.ArgumentParser(
        prog="python -m sim.lifecycle", description="Simulate the life of an embed.join cluster."
    )
    add = parser.add_argument
    add("--seeds", type=int, default=1, metavar="N", help="number of seeds to run (default: 1)")
    add("--seed", type=int, default=random.randrange(10**9), help="first seed (default: random)")
    add("--trace", action="store_true", help="print the events of the first seed")
    add("--processes", type=int, default=os.cpu_count(), help="number of worker processes")
    add("--bugs", nargs="*", choices=BUGS, metavar="NAME", help="plant bugs, and search for them")
    options = parser.parse_args()
    if options.bugs is not None:
        return find_bugs(options.bugs or list(BUGS), options.processes)
    if options.trace:
        violation = run_seed(options.seed, print).violation
        print(violation or "passed")
        return not violation
    return run_seeds(range(options.seed, options.seed + options.seeds), options.processes)


def run_seeds(seeds: range, processes: int) -> bool:
    failed, exceptions, advice = 0, Counter[str](), Counter[str]()
    with get_context("fork").Pool(processes) as pool:
        for report in pool.imap(run_seed, seeds, chunksize=10):
            exceptions.update(report.exceptions or ["none"])
            advice.update(set(report.advice) or ["none"])
            if report.violation:
                failed += 1
                print(
                    f"seed {report.seed} ({', '.join(report.events)}): {report.violation}",
                    flush=True,
                )
    print(f"runs by exception: {dict(exceptions.most_common())}")
    print(f"runs by advice: {dict(advice.most_common())}")
    print(f"{len(seeds)} seeds from {seeds.start}, {failed} failed")
    return not failed


def find_bugs(names: list[str], processes: int) -> bool:
    has_found_all = True
    with get_context("fork").Pool(processes) as pool:
        for name, report in zip(names, pool.imap(find_bug, names), strict=True):
            result = report and f"seed {report.seed}: {report.violation.splitlines()[0]}"
            print(f"{name:24} {result or 'NOT FOUND'}", flush=True)
            has_found_all &= bool(report)
    return has_found_all


if __name__ == "__main__":
    sys.exit(not main())
