"""Does all runs of the matrix, or those given as arguments, and counts how they end."""

from __future__ import annotations

import sys
from argparse import ArgumentParser
from collections import Counter
from concurrent.futures import ProcessPoolExecutor, as_completed
from multiprocessing import get_context

from tests.e2e.corruption.matrix.plan import Run, pairwise
from tests.e2e.corruption.matrix.run import FAILED, attempt
from tests.harness.etcd37 import etcd37
from tests.harness.seeds import session_seed


def main() -> int:
    parser = ArgumentParser(prog="python -m corruption.matrix", description=__doc__)
    parser.add_argument("runs", nargs="*", help="such as new,missing,wal,leader,healthy,nobody")
    parser.add_argument("--seed", type=int, default=session_seed())
    parser.add_argument("--jobs", type=int, default=6, help="runs at a time (default: 6)")
    options = parser.parse_args()
    etcd, why = etcd37()
    if etcd is None:
        parser.error(why)
    runs = [Run(*text.split(",")) for text in options.runs] or pairwise(options.seed)
    print(f"{len(runs)} runs with --seed={options.seed}", flush=True)
    outcomes: Counter[str] = Counter()
    # Each process must choose its own ports, and grpcio does not survive a fork.
    with ProcessPoolExecutor(options.jobs, get_context("spawn")) as pool:
        for done in as_completed([pool.submit(attempt, run, options.seed, etcd) for run in runs]):
            outcome, line = done.result()
            outcomes[outcome] += 1
            print(line, flush=True)
    for outcome, number in outcomes.most_common():
        print(f"{number:5}  {outcome}")
    return 1 if outcomes[FAILED] else 0


if __name__ == "__main__":
    sys.exit(main())
