"""``python -m fuzz``: made-up requests at every door. ``--help`` tells the options."""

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

from fuzz.doors import TARGETS
from fuzz.hunt import UNLIMITED, Finding, FuzzRunner
from fuzz.world import FixtureConfig, FixtureManager
from kvorum.testing.processes import ForkServerClient
from tests.harness.etcd37 import ensure_etcd37

MAX_SEED: Final = 1_000_000


def main(arguments: Sequence[str] | None = None) -> int:
    """Run what the command line asks for; the exit code is 1 when anything was found."""
    options = build_parser().parse_args(arguments)
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))  # so that the servers end, too
    seed = random.SystemRandom().randrange(MAX_SEED) if options.seed is None else options.seed
    etcd_path = options.etcd or ensure_etcd37()[0]
    print(f"seed {seed}, compared with {etcd_path or 'nothing: there is no etcd 3.7'}", flush=True)
    config = FixtureConfig(ForkServerClient(), etcd_path)
    with tempfile.TemporaryDirectory(prefix="fuzz-") as directory:
        try:
            if options.bugs is not None:
                from fuzz.bugs import run_mutation_tests  # it knows the insides of a member

                return run_mutation_tests(options.bugs, options.seed, config, Path(directory))
            return fuzz_targets(options, seed, config, Path(directory))
        finally:
            config.forkserver.close()


def fuzz_targets(
    options: argparse.Namespace, seed: int, config: FixtureConfig, directory: Path
) -> int:
    """Each has the same share of the time; one after the other, so that none waits for another."""
    findings: list[Finding] = []
    names = options.door or list(TARGETS)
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
    """The command line."""
    parser = argparse.ArgumentParser(prog="python -m fuzz", description=__doc__)
    add = parser.add_argument
    add("--seconds", type=float, default=60, metavar="N", help="for how long, all doors together")
    add("--count", type=int, default=UNLIMITED, metavar="N", help="requests at each door at most")
    add("--seed", type=int, metavar="N", help="what decides everything (a random one)")
    add("--door", action="append", choices=list(TARGETS), help="only this one; may be repeated")
    add("--bugs", nargs="*", metavar="NAME", help="plant faults, and tell how soon they are found")
    add("--etcd", type=Path, metavar="PATH", help="the etcd 3.7 to compare with")
    return parser


if __name__ == "__main__":
    sys.exit(main())
