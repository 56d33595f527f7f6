"""``python -m bench.sidecar_fault_impact``: measure how a faulty sidecar affects clients.

A few clients write keys at a steady rate, with and without noisy neighbors. The benchmark cycles
the sidecar through `SIDECAR_STATES`. Before each measurement, it restarts the member with the same
data directory.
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

from bench.__main__ import create_data_root, filter_workloads, print_progress
from bench.loadgen.socket_loop import LoadError
from bench.noisy_neighbor import list_neighbor_workloads
from bench.round_metrics import RoundMetrics
from bench.server_process import MemberProcess, ServerExecutable
from bench.stats import summarize
from bench.workloads import BenchmarkSettings
from kvorum.sidecar.__main__ import NICENESS

SIGNAL_BY_STATE: Final = {
    "stopped": signal.SIGSTOP,
    "killed": signal.SIGKILL,
    "looping": signal.SIGUSR1,
}
SIDECAR_STATES: Final = ("off", "on", *SIGNAL_BY_STATE, "other loop")
"""In the states "off" and "other loop", the member has no sidecar. In "other loop", an unrelated
process runs a busy loop at the sidecar's priority, which provides a baseline for "looping"."""
NEIGHBOR_WORKLOADS: Final = ("neighbor-quiet", "neighbor-watches", "neighbor-delete")
START_TIMEOUT_SECONDS: Final = 30.0

LOOP_ON_SIGNAL_SCRIPT: Final = """
import signal, sys

def loop(*_):
    while True:
        pass

if "kvorum.sidecar" in sys.orig_argv:
    signal.signal(signal.SIGUSR1, loop)
"""
"""A ``sitecustomize`` module that makes an unmodified sidecar loop forever on SIGUSR1."""
BUSY_LOOP_SCRIPT: Final = f"""
import contextlib, os

os.nice({NICENESS})
with contextlib.suppress(OSError), open("/proc/self/autogroup", "w") as session:
    session.write("{NICENESS}")
while True:
    pass
"""


def wait_for_sidecar_pid(member: MemberProcess) -> int:
    """Wait until the member's sidecar has started and is idle, and return its process ID."""
    deadline = time.monotonic() + START_TIMEOUT_SECONDS
    while time.monotonic() < deadline:
        for pid in Path(f"/proc/{member.pid}/task/{member.pid}/children").read_text().split():
            process = Path("/proc", pid)
            is_sidecar = b"kvorum.sidecar" in (process / "cmdline").read_bytes()
            if is_sidecar and b"poll" in (process / "wchan").read_bytes():
                return int(pid)
        time.sleep(0.05)
    raise LoadError(f"the sidecar did not start: {member.read_log_tail()}")


@contextmanager
def run_member_with_sidecar_state(root: Path, state: str) -> Iterator[MemberProcess]:
    """Run a member on the data in ``root``, with its sidecar in ``state``."""
    has_sidecar = state not in ("off", "other loop")
    program = ServerExecutable("kvorum", (str(Path(sys.executable).with_name("kvorum")),))
    member = MemberProcess(program, root, () if has_sidecar else ("--ui=off",))
    busy_process = None
    try:
        member.start()
        if has_sidecar:
            pid = wait_for_sidecar_pid(member)
            os.kill(pid, signal.SIGPROF)  # make the sidecar lower its priority right away
            if state in SIGNAL_BY_STATE:
                os.kill(pid, SIGNAL_BY_STATE[state])
        elif state == "other loop":
            busy_process = subprocess.Popen(
                [sys.executable, "-c", BUSY_LOOP_SCRIPT], start_new_session=True
            )
        yield member
    finally:
        member.kill()  # the sidecar exits with the member
        if busy_process is not None:
            busy_process.kill()
            busy_process.wait()


def format_row(
    title: str,
    samples: dict[str, list[RoundMetrics]],
    format_cell: Callable[[list[RoundMetrics]], str],
) -> str:
    return title.ljust(20) + "".join(
        format_cell(samples[state]).rjust(20) for state in SIDECAR_STATES
    )


def format_p99(samples: list[RoundMetrics]) -> str:
    summary = summarize([sample["p99_ms"] for sample in samples])
    return f"{summary.median:.1f} ({summary.low:.1f}..{summary.high:.1f})"


def format_peak_memory(samples: list[RoundMetrics]) -> str:
    return f"{max(sample['anonymous_mib'] for sample in samples):.0f}"


def main() -> None:
    parser = argparse.ArgumentParser(
        prog="python -m bench.sidecar_fault_impact", description=__doc__
    )
    parser.add_argument("--only", action="append", metavar="PATTERN", help="neighbors to run")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--seconds", type=float, default=2.0, help="duration of a measurement")
    parser.add_argument("--keys", type=int, default=20_000, help="the size of the store")
    options = parser.parse_args()
    workloads = filter_workloads(
        options.only or NEIGHBOR_WORKLOADS, list_neighbor_workloads(options.keys, print_progress)
    )
    settings = BenchmarkSettings(options.rounds, options.seconds, 0.3, False)
    samples: dict[str, dict[str, list[RoundMetrics]]] = defaultdict(lambda: defaultdict(list))
    root = create_data_root(None)
    try:
        (root / "sitecustomize.py").write_text(LOOP_ON_SIGNAL_SCRIPT)
        os.environ["PYTHONPATH"] = str(root)
        with run_member_with_sidecar_state(root, "off") as member:
            workloads[0].prepare(member)
        for number, state in enumerate(SIDECAR_STATES * options.rounds):
            with run_member_with_sidecar_state(root, state) as member:
                for workload in workloads:
                    sample = workload.run_round(member, number, settings)
                    memory = member.read_memory_usage()
                    sample["anonymous_mib"] = memory.anonymous - memory.children
                    samples[workload.name][state].append(sample)
    finally:
        shutil.rmtree(root, ignore_errors=True)
    for title, format_cell in (
        ("p99 of puts, ms", format_p99),
        ("server memory, MiB", format_peak_memory),
    ):
        print(title.ljust(20) + "".join(state.rjust(20) for state in SIDECAR_STATES))
        print(
            "".join(
                f"{format_row(name, by_state, format_cell)}\n" for name, by_state in samples.items()
            )
        )


if __name__ == "__main__":
    main()
