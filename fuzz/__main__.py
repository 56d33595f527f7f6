"""``python -m fuzz``: send generated requests to every fuzz target. See ``--help`` for options."""

from __future__ import annotations

import argparse
import random
import signal
import sys
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from fuzz.fixtures.base import FixtureConfig, FixtureManager
from fuzz.runner import UNLIMITED, Finding, FuzzRunner
from fuzz.targets import TARGETS
from harness.etcd37_build import ensure_etcd37
from kvorum.testing.fork_server_client import ForkServerClient

MAX_SEED: Final = 1_000_000


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the fuzzer. Return exit code 1 if there are any findings."""
    options = build_parser().parse_args(arguments)
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))  # let cleanup code stop the servers
    seed = random.SystemRandom().randrange(MAX_SEED) if options.seed is None else options.seed
    etcd_path = options.etcd or ensure_etcd37()[0]
    print(f"seed {seed}, compared with {etcd_path or 'nothing (etcd 3.7 not found)'}", flush=True)
    config = FixtureConfig(ForkServerClient(), etcd_path)
    with tempfile.TemporaryDirectory(prefix="fuzz-") as directory:
        try:
            if options.bugs is not None:
                from fuzz.mutation_runner import (
                    run_mutation_tests,  # imported late because it loads server internals
                )

                return run_mutation_tests(options.bugs, options.seed, config, Path(directory))
            return fuzz_targets(options, seed, config, Path(directory))
        finally:
            config.forkserver.close()


def fuzz_targets(
    options: argparse.Namespace, seed: int, config: FixtureConfig, directory: Path
) -> int:
    """Fuzz each target for an equal share of the time. The targets run one after another, so that
    they do not interfere with each other."""
    findings: list[Finding] = []
    names = options.target or list(TARGETS)
    for name in names:
        started_at = time.monotonic()

        def on_finding(finding: Finding, started_at: float = started_at) -> None:
            findings.append(finding)
            print(f"\nafter {time.monotonic() - started_at:.0f} s: {finding}\n", flush=True)

        fixtures = FixtureManager(TARGETS[name].create_fixture, directory / name, config)
        runner = FuzzRunner(TARGETS[name], seed, fixtures, on_finding)
        try:
            runner.run(options.count, started_at + options.seconds / len(names))
        finally:
            fixtures.close()
        print(f"{name}: {runner.request_count:,} requests", flush=True)
    return 1 if findings else 0


def build_parser() -> argparse.ArgumentParser:
    """Build the command-line parser."""
    parser = argparse.ArgumentParser(prog="python -m fuzz", description=__doc__)
    add = parser.add_argument
    add("--seconds", type=float, default=60, metavar="N", help="total duration for all targets")
    add("--count", type=int, default=UNLIMITED, metavar="N", help="maximum requests per target")
    add("--seed", type=int, metavar="N", help="seed for the run (default: random)")
    add(
        "--target",
        action="append",
        choices=list(TARGETS),
        help="fuzz only this target (repeatable)",
    )
    add("--bugs", nargs="*", metavar="NAME", help="inject bugs and report how soon they are found")
    add("--etcd", type=Path, metavar="PATH", help="etcd 3.7 binary to compare with")
    return parser


if __name__ == "__main__":
    sys.exit(main())
