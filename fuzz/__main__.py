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

from fuzz.doors import DOORS
from fuzz.hunt import ENDLESS, Finding, Hunt
from fuzz.world import Means, Worlds
from kvorum.testing.processes import Template
from tests.harness.etcd37 import etcd37

SPREAD: Final = 1_000_000


def main(arguments: Sequence[str] | None = None) -> int:
    """Run what the command line asks for; the exit code is 1 when anything was found."""
    options = parser().parse_args(arguments)
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))  # so that the servers end, too
    seed = random.SystemRandom().randrange(SPREAD) if options.seed is None else options.seed
    reference = options.etcd or etcd37()[0]
    print(f"seed {seed}, compared with {reference or 'nothing: there is no etcd 3.7'}", flush=True)
    means = Means(Template(), reference)
    with tempfile.TemporaryDirectory(prefix="fuzz-") as folder:
        try:
            if options.bugs is not None:
                from fuzz.bugs import hunt_all  # it knows the insides of a member

                return hunt_all(options.bugs, options.seed, means, Path(folder))
            return at_each_door(options, seed, means, Path(folder))
        finally:
            means.template.close()


def at_each_door(options: argparse.Namespace, seed: int, means: Means, folder: Path) -> int:
    """Each has the same share of the time; one after the other, so that none waits for another."""
    found: list[Finding] = []
    names = options.door or list(DOORS)
    for name in names:
        began = time.monotonic()

        def tell(finding: Finding, began: float = began) -> None:
            found.append(finding)
            print(f"\nafter {time.monotonic() - began:.0f} s: {finding}\n", flush=True)

        worlds = Worlds(DOORS[name].world, folder / name, means)
        hunt = Hunt(DOORS[name], seed, worlds, tell)
        try:
            hunt.go(options.count, began + options.seconds / len(names))
        finally:
            worlds.close()
        print(f"{name}: {hunt.done:,} requests", flush=True)
    return 1 if found else 0


def parser() -> argparse.ArgumentParser:
    """The command line."""
    parse = argparse.ArgumentParser(prog="python -m fuzz", description=__doc__)
    add = parse.add_argument
    add("--seconds", type=float, default=60, metavar="N", help="for how long, all doors together")
    add("--count", type=int, default=ENDLESS, metavar="N", help="requests at each door at most")
    add("--seed", type=int, metavar="N", help="what decides everything (a random one)")
    add("--door", action="append", choices=list(DOORS), help="only this one; may be repeated")
    add("--bugs", nargs="*", metavar="NAME", help="plant faults, and tell how soon they are found")
    add("--etcd", type=Path, metavar="PATH", help="the etcd 3.7 to compare with")
    return parse


if __name__ == "__main__":
    sys.exit(main())
