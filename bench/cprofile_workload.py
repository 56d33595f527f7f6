"""Run one workload against a Kvorum member under cProfile."""

from __future__ import annotations

import io
import pstats
import shutil
import sys
from pathlib import Path
from typing import Final

from bench.loadgen.socket_loop import LoadError
from bench.round_metrics import METRICS
from bench.runner import create_single_member
from bench.server_process import ServerExecutable
from bench.workloads import BenchmarkSettings, FixedRatePutWorkload, Workload

WRAPPER_SCRIPT: Final = Path(__file__).with_name("cprofile_wrapper.py")
REPORT_LINES: Final = 40
PROFILED_RATE: Final = 2_000
"""The number of puts per second to send while profiling. The profiler makes the member several
times slower than usual."""


def profile_workload(
    program: ServerExecutable,
    workload: Workload,
    settings: BenchmarkSettings,
    root: Path,
    output: Path,
) -> str:
    """Return a report of the most expensive functions, and write the raw profile to ``output``.

    Only the main thread, which runs the event loop, is profiled. The program must be a Python
    script. Raises LoadError if no profile was written.
    """
    if isinstance(workload, FixedRatePutWorkload):
        workload.rate = PROFILED_RATE
    script = shutil.which(program.command[0]) or program.command[0]
    command = (sys.executable, str(WRAPPER_SCRIPT), str(output), script)
    member = create_single_member(
        ServerExecutable(program.label, command), root / "profile", workload
    )
    output.unlink(missing_ok=True)
    try:
        member.start()
        workload.prepare(member)
        sample = workload.run_round(member, 0, settings)
        member.stop()
        if not output.exists():
            raise LoadError(f"no profile was written: {member.read_log_tail()}")
    finally:
        member.stop_and_delete()
    text = io.StringIO()
    stats = pstats.Stats(str(output), stream=text)
    stats.strip_dirs().sort_stats("tottime").print_stats(REPORT_LINES)
    metrics = (f"{METRICS[name].title}: {value:,.2f}" for name, value in sample.items())
    return "\n".join((text.getvalue(), workload.name, *metrics, str(output)))
