"""``python -m bench.sidecar``: whether clients notice a sidecar that is stopped, dead or looping.

A few clients put keys at a steady pace, alone and next to noisy neighbors, while the sidecar is in
one of the `STATES`. The states alternate, and each measurement starts the member again on the same
data.
"""

from __future__ import annotations

import argparse
import os
import shutil
import signal
import subprocess
import sys
import time
from collections import defaultdict
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final

from bench.__main__ import chosen, data_root, say
from bench.measure import Sample
from bench.members import Member, Program
from bench.neighbour import of_neighbours
from bench.stats import summarize
from bench.wire import LoadError
from bench.workloads import Settings
from kvorum.sidecar.__main__ import NICENESS

SIGNALS: Final = {"stopped": signal.SIGSTOP, "killed": signal.SIGKILL, "looping": signal.SIGUSR1}
STATES: Final = ("off", "on", *SIGNALS, "other loop")
"""With "off" and "other loop", there is no sidecar. The latter is the baseline for "looping": an
unrelated process loops at the sidecar's priority."""
NEIGHBORS: Final = ("neighbour-quiet", "neighbour-watches", "neighbour-delete")
START_SECONDS: Final = 30.0

LOOP_ON_SIGNAL: Final = """
import signal, sys

def loop(*_):
    while True:
        pass

if "kvorum.sidecar" in sys.orig_argv:
    signal.signal(signal.SIGUSR1, loop)
"""
"""A ``sitecustomize`` module that makes an unmodified sidecar loop forever on SIGUSR1."""
OTHER_LOOP: Final = f"""
import contextlib, os

os.nice({NICENESS})
with contextlib.suppress(OSError), open("/proc/self/autogroup", "w") as session:
    session.write("{NICENESS}")
while True:
    pass
"""


def sidecar_of(member: Member) -> int:
    """Wait until the member's sidecar has started and is idle, and return its process ID."""
    deadline = time.monotonic() + START_SECONDS
    while time.monotonic() < deadline:
        for pid in Path(f"/proc/{member.pid}/task/{member.pid}/children").read_text().split():
            process = Path("/proc", pid)
            is_sidecar = b"kvorum.sidecar" in (process / "cmdline").read_bytes()
            if is_sidecar and b"poll" in (process / "wchan").read_bytes():
                return int(pid)
        time.sleep(0.05)
    raise LoadError(f"the sidecar did not start: {member.log_tail()}")


@contextmanager
def running(root: Path, state: str) -> Iterator[Member]:
    """Run a member on the data in ``root``, with its sidecar in ``state``."""
    has_sidecar = state not in ("off", "other loop")
    program = Program("kvorum", (str(Path(sys.executable).with_name("kvorum")),))
    member = Member(program, root, () if has_sidecar else ("--ui=off",))
    other = None
    try:
        member.start()
        if has_sidecar:
            pid = sidecar_of(member)
            os.kill(pid, signal.SIGPROF)  # skip its head start
            if state in SIGNALS:
                os.kill(pid, SIGNALS[state])
        elif state == "other loop":
            other = subprocess.Popen([sys.executable, "-c", OTHER_LOOP], start_new_session=True)
        yield member
    finally:
        member.kill()  # the sidecar exits with it
        if other is not None:
            other.kill()
            other.wait()


def row(title: str, samples: dict[str, list[Sample]], cell: Callable[[list[Sample]], str]) -> str:
    return title.ljust(20) + "".join(cell(samples[state]).rjust(20) for state in STATES)


def p99(samples: list[Sample]) -> str:
    found = summarize([sample["p99_ms"] for sample in samples])
    return f"{found.middle:.1f} ({found.low:.1f}..{found.high:.1f})"


def memory(samples: list[Sample]) -> str:
    return f"{max(sample['anonymous_mib'] for sample in samples):.0f}"


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m bench.sidecar", description=__doc__)
    parser.add_argument("--only", action="append", metavar="PATTERN", help="neighbors to run")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--seconds", type=float, default=2.0, help="of each measurement")
    parser.add_argument("--keys", type=int, default=20_000, help="the size of the store")
    options = parser.parse_args()
    workloads = chosen(options.only or NEIGHBORS, of_neighbours(options.keys, say))
    settings = Settings(options.rounds, options.seconds, 0.3, False)
    samples: dict[str, dict[str, list[Sample]]] = defaultdict(lambda: defaultdict(list))
    root = data_root(None)
    try:
        (root / "sitecustomize.py").write_text(LOOP_ON_SIGNAL)
        os.environ["PYTHONPATH"] = str(root)
        with running(root, "off") as member:
            workloads[0].prepare(member)
        for number, state in enumerate(STATES * options.rounds):
            with running(root, state) as member:
                for workload in workloads:
                    sample = workload.round(member, number, settings)
                    sample["anonymous_mib"] = member.memory().anonymous
                    samples[workload.name][state].append(sample)
    finally:
        shutil.rmtree(root, ignore_errors=True)
    for title, cell in (("p99 of puts, ms", p99), ("server memory, MiB", memory)):
        print(title.ljust(20) + "".join(state.rjust(20) for state in STATES))
        print("".join(f"{row(name, found, cell)}\n" for name, found in samples.items()))


if __name__ == "__main__":
    main()
