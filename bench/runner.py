"""Run a workload on both servers in alternating rounds, and collect the results."""

from __future__ import annotations

import os
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Final

from bench.auth_enabled_member import AuthEnabledMember
from bench.cluster import Cluster
from bench.loadgen.grpc_client import RpcError
from bench.loadgen.socket_loop import LoadError
from bench.process_usage import wait_for_deferred_work, wait_until_idle
from bench.round_metrics import METRICS, RoundMetrics, read_space_metrics
from bench.server_process import MemberProcess, ServerExecutable, ServerUnderTest, TlsMember
from bench.stats import MetricSummary, ratio, summarize
from bench.workloads import BenchmarkSettings, FixedRatePutWorkload, UnaryWorkload, Workload
from harness.go_build import GoError

ProgressLogger = Callable[[str], None]

EXPECTED_ERRORS: Final = (LoadError, GoError, RpcError, OSError, ValueError)
"""Errors caused by a misbehaving or missing program. Any other is a bug in the benchmark."""
MIN_PROBE_SECONDS: Final = 1.0
"""The baseline rate is measured for at least this long. In a shorter run, a single slow fsync could
skew the result."""


@dataclass(slots=True)
class WorkloadResult:
    """A workload's samples and errors, by server label."""

    name: str
    title: str
    samples: dict[str, list[RoundMetrics]] = field(default_factory=dict)
    errors: dict[str, str] = field(default_factory=dict)

    def summarize_metrics(self, label: str) -> dict[str, MetricSummary]:
        """Summarize each metric over all rounds."""
        samples = self.samples.get(label, [])
        names = {name: None for sample in samples for name in sample}
        return {
            name: summarize([sample[name] for sample in samples if name in sample])
            for name in names
        }

    def compute_ratios(self, labels: Sequence[str]) -> dict[str, float]:
        """Return a ratio for each metric, keyed by metric name. The ratio is the last label's
        median divided by the best median among the other labels."""
        *others, last = (self.summarize_metrics(label) for label in labels)
        ratios = {}
        for name in last:
            medians = [other[name].median for other in others if name in other]
            if medians:
                best = max if METRICS[name].better == "higher" else min
                ratios[name] = ratio(last[name].median, best(medians))
        return ratios


def get_server_order(round_number: int) -> tuple[int, int]:
    """Alternate which server goes first (A B, B A, ...), so that neither has an advantage."""
    return (0, 1) if round_number % 2 == 0 else (1, 0)


ServerFactory = Callable[[ServerExecutable, Path, Workload], ServerUnderTest]


def create_single_member(
    program: ServerExecutable, root: Path, workload: Workload
) -> MemberProcess:
    """Create a single member. Enable TLS if the workload's name ends in "-tls", or authentication
    if it ends in "-token"."""
    classes = {"tls": TlsMember, "token": AuthEnabledMember}
    return classes.get(workload.name.rpartition("-")[2], MemberProcess)(program, root)


def create_server(program: ServerExecutable, root: Path, workload: Workload) -> ServerUnderTest:
    """Create a cluster if the workload requires one, and a single member otherwise."""
    if getattr(workload, "member_count", 1) > 1:
        return Cluster(program, root)
    return create_single_member(program, root, workload)


class WorkloadRunner:
    """Compares two server programs. ``make_server`` creates the servers, with temporary data
    directories under ``root``."""

    def __init__(
        self,
        programs: Sequence[ServerExecutable],
        root: Path,
        settings: BenchmarkSettings,
        log: ProgressLogger,
        make_server: ServerFactory = create_server,
    ) -> None:
        self.programs = programs
        self.settings = settings
        self._root = root
        self._log = log
        self._make_server = make_server
        self._max_put_rates: dict[str, float] = {}

    def run(self, workload: Workload) -> WorkloadResult:
        """Run all rounds of a workload, giving each server a fresh data directory."""
        started_at = time.perf_counter()
        if isinstance(workload, FixedRatePutWorkload):
            workload.rate = workload.fraction * self._get_baseline_rate()
        result = WorkloadResult(workload.name, workload.title)
        members: list[ServerUnderTest] = [
            self._make_server(program, self._root / workload.name / str(number), workload)
            for number, program in enumerate(self.programs)
        ]
        try:
            self._run_rounds(workload, members, result)
        finally:
            for member in members:
                member.stop_and_delete()
        self._record_baseline_rate(result)
        self._log(f"{workload.name}: {time.perf_counter() - started_at:.1f} s")
        return result

    def _run_rounds(
        self, workload: Workload, members: list[ServerUnderTest], result: WorkloadResult
    ) -> None:
        for member in members:
            self._try_step(member, result, lambda m: self._start_and_prepare(workload, m))
        for number in range(self.settings.rounds):
            for index in get_server_order(number):
                self._try_step(
                    members[index], result, lambda m: self._run_round(workload, m, result)
                )
        for member in members:
            self._try_step(member, result, lambda m: self._record_space(m, result))

    def _try_step(
        self,
        member: ServerUnderTest,
        result: WorkloadResult,
        step: Callable[[ServerUnderTest], None],
    ) -> None:
        """Run a step on one server and record any error. Skip servers that have already failed."""
        label = member.program.label
        if label in result.errors:
            return
        try:
            step(member)
        except EXPECTED_ERRORS as error:
            result.errors[label] = str(error) or repr(error)
            self._log(f"{result.name}: {label} FAILED: {result.errors[label]}")
            member.stop()

    def _start_and_prepare(self, workload: Workload, member: ServerUnderTest) -> None:
        member.start()
        wait_until_idle(member.pids)  # the sidecar is still starting
        workload.prepare(member)
        wait_for_deferred_work(member.pids)

    def _run_round(
        self, workload: Workload, member: ServerUnderTest, result: WorkloadResult
    ) -> None:
        samples = result.samples.setdefault(member.program.label, [])
        os.sync()  # flush earlier writes, so that they do not slow down this round
        member.wait_until_stable()
        samples.append(workload.run_round(member, len(samples), self.settings))
        member.read_memory_usage()  # records the peak of children that may exit soon
        wait_until_idle(member.pids)  # leftover work must not slow down the other server

    def _record_space(self, member: ServerUnderTest, result: WorkloadResult) -> None:
        metrics = read_space_metrics(member)
        for sample in result.samples.get(member.program.label, []):
            sample.update(metrics)

    def _record_baseline_rate(self, result: WorkloadResult) -> None:
        baseline = self.programs[0].label
        if result.name == "put-10x10" and result.samples.get(baseline):
            self._max_put_rates[baseline] = result.summarize_metrics(baseline)["rate"].median

    def _get_baseline_rate(self) -> float:
        """Return the first server's throughput in the put-10x10 workload. Measure it now if that
        workload was skipped."""
        program = self.programs[0]
        if program.label not in self._max_put_rates:
            from bench.workloads import list_standard_workloads

            probe = next(
                workload for workload in list_standard_workloads() if workload.name == "put-10x10"
            )
            assert isinstance(probe, UnaryWorkload)
            member = MemberProcess(program, self._root / "capacity")
            try:
                member.start()
                settings = replace(
                    self.settings, seconds=max(MIN_PROBE_SECONDS, self.settings.seconds)
                )
                self._max_put_rates[program.label] = probe.run_round(member, 0, settings)["rate"]
            finally:
                member.stop_and_delete()
        return self._max_put_rates[program.label]
