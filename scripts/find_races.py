"""Repeat a push's tests in real time, on an idle and on a busy machine, and list those that fail.

Some races need a fast machine and others a slow one. Those between two lines need frequent thread
switches, which the idle rounds force. Like a push, each round runs some tests with the sources, and
the others with the compiled modules. It has a new seed, and therefore a new sample of the slow
tests. The output is in build/races/.
"""

from __future__ import annotations

import argparse
import os
import re
import shutil
import subprocess
import sys
from collections import defaultdict
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import product
from pathlib import Path
from typing import Final

import pytest

ROOT: Final = Path(__file__).resolve().parents[1]
LOG_DIR: Final = ROOT / "build" / "races"
DEFAULT_MARKERS: Final = {
    "sources": "smoke or (interpreted_only and not quick)",
    "compiled": "not quick",
}
SAMPLE: Final = "--slow-minutes=8"
BUSY_LOOP: Final = "import os, sys\nwhile os.getppid() == int(sys.argv[1]): pass"
"""It ends by itself if this script is killed."""
FAILURE_LINE: Final = re.compile(
    r"^(?:FAILED|ERROR) (tests/\S+?\.py\S*?(?:\[.*?\])?)(?: - |$)", re.M
)


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser("python -m scripts.find_races", description=__doc__)
    add = parser.add_argument
    add("--idle", type=int, default=1, metavar="N", help="rounds on the idle machine")
    add("--busy", type=int, default=1, metavar="N", help="rounds beside a busy loop per core")
    add(
        "selection",
        nargs="*",
        help="after --, pytest's arguments (default: what a push runs in real time)",
    )
    options = parser.parse_args()
    if min(options.idle, options.busy) < 0 or not options.idle + options.busy:
        parser.error("--idle and --busy must add up to at least one round")
    return options


@contextmanager
def run_busy_loops(count: int) -> Iterator[None]:
    command = [sys.executable, "-c", BUSY_LOOP, str(os.getpid())]
    # Linux divides CPU time between sessions, so in one session they would count as one loop.
    loops = [subprocess.Popen(command, start_new_session=True) for _ in range(count)]
    try:
        yield
    finally:
        for loop in loops:
            loop.kill()
            loop.wait()


def run_round(selection: list[str], log_path: Path, *, compiled: bool, idle: bool) -> list[str]:
    """Run pytest once, and return the IDs of the tests that failed."""
    environment = os.environ | {
        "KVORUM_NO_EXTENSIONS": "" if compiled else "1",
        "KVORUM_TEST_SWITCH_THREADS": "1" if idle else "",
    }
    with log_path.open("w") as log:
        command = [sys.executable, "-m", "pytest", *selection]
        code = subprocess.call(command, cwd=ROOT, env=environment, stdout=log, stderr=log)
    output = log_path.read_text(errors="replace")
    failures: list[str] = FAILURE_LINE.findall(output.partition("short test summary info")[2])
    if code and not (failures and code == pytest.ExitCode.TESTS_FAILED):
        failures.append(f"pytest exited with code {code}")
    # At once, in case the later rounds are interrupted.
    summary = output.strip().rpartition("\n")[2]
    print(f"{log_path.stem}: {summary}", *failures, sep="\n    ", flush=True)
    return failures


def main() -> int:
    options = parse_arguments()
    shutil.rmtree(LOG_DIR, ignore_errors=True)
    LOG_DIR.mkdir(parents=True)
    rounds_by_test: defaultdict[str, list[str]] = defaultdict(list)
    for load, rounds, loops in (("idle", options.idle, 0), ("busy", options.busy, os.cpu_count())):
        with run_busy_loops(loops or 0):
            for number, build in product(range(1, rounds + 1), DEFAULT_MARKERS):
                name, compiled = f"{load}-{number}-{build}", build == "compiled"
                selection = options.selection or ["tests", "-m", DEFAULT_MARKERS[build], SAMPLE]
                log_path = LOG_DIR / f"{name}.log"
                for test in run_round(selection, log_path, compiled=compiled, idle=not loops):
                    rounds_by_test[test].append(name)
    for test, names in sorted(rounds_by_test.items()):
        print(f"\n{test}\n    failed in {', '.join(names)}")
    print(f"\nFailed tests: {len(rounds_by_test)}. The logs are in {LOG_DIR.relative_to(ROOT)}/.")
    return 1 if rounds_by_test else 0


if __name__ == "__main__":
    sys.exit(main())
