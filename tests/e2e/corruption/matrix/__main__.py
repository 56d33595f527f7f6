"""Runs the corruption matrix and counts the outcomes. To run only some of the cases, pass them as
arguments."""

from __future__ import annotations

import sys
from argparse import ArgumentParser
from collections import Counter
from concurrent.futures import ProcessPoolExecutor, as_completed
from multiprocessing import get_context

from harness.etcd37_build import ensure_etcd37
from harness.porcupine import build_porcupine
from harness.random_seeds import get_session_seed
from tests.e2e.corruption.matrix.case_runner import FAILED_OUTCOME, run_and_report_case
from tests.e2e.corruption.matrix.pairwise_cases import CorruptionCase, select_pairwise_cases


def main() -> int:
    parser = ArgumentParser(prog="python -m tests.e2e.corruption.matrix", description=__doc__)
    parser.add_argument(
        "runs", nargs="*", help="cases to run, such as new,missing,wal,leader,healthy,nobody"
    )
    parser.add_argument("--seed", type=int, default=get_session_seed())
    parser.add_argument("--jobs", type=int, default=6, help="parallel jobs (default: 6)")
    options = parser.parse_args()
    etcd, reason = ensure_etcd37()
    if etcd is None:
        parser.error(reason)
    build_porcupine()  # fail before the first case if Go is missing
    cases = [CorruptionCase(*text.split(",")) for text in options.runs] or select_pairwise_cases(
        options.seed
    )
    print(f"{len(cases)} cases with --seed={options.seed}", flush=True)
    outcomes: Counter[str] = Counter()
    # Spawn the workers instead of forking them, because each one must choose its own ports and
    # grpcio is not fork-safe.
    with ProcessPoolExecutor(options.jobs, get_context("spawn")) as pool:
        for future in as_completed(
            [pool.submit(run_and_report_case, case, options.seed, etcd) for case in cases]
        ):
            outcome, line = future.result()
            outcomes[outcome] += 1
            print(line, flush=True)
    for outcome, count in outcomes.most_common():
        print(f"{count:5}  {outcome}")
    return 1 if outcomes[FAILED_OUTCOME] else 0


if __name__ == "__main__":
    sys.exit(main())
