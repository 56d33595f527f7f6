"""Profiles that imitate a Kubernetes control plane, and the search for the highest passing load.

``kubeload`` sends the requests and decides whether a step passes. This module runs the members, and
measures their processes.

Three API servers write the resources in `PROFILES`. One in five pod writes creates a pod, one
deletes a pod, and 1% of the updates and deletes conflict. At any load, there are 500 gets and 50
consistent lists per second. Each API server has one connection per resource and member, without
TLS, and watches everything except events. At most 1,800 requests of a kind are in flight; later
ones wait, which counts as latency and as "sent late". The generator uses at most half of the cores.
With three members, it gets a higher CPU priority if you run it as root.

``--scale`` multiplies the number of objects, and ``--load`` the write rates. ``--search`` doubles
or halves the load, and then bisects to within 15%, in at most eight steps.

A step has four equal intervals. In each of the first three, every API server rereads all objects,
and a compaction follows. One API server restarts in the second interval. In the third, the leader
of a cluster is killed, and is started again after 2 s. Event leases expire after half an interval.
A step thus reads the store ten times, however short it is, so reduce ``--scale`` along with
``--seconds``, or pass ``--no-rereads``.

A step ends as soon as it cannot pass. It passes if:

- 99% of the writes take less than 1 s from the time they were due, including conflicts and retries;
- every event arrives within 3 s of sending its write, and every consistent list takes under 3 s;
- every watcher receives every acknowledged write once and in order, and no get is stale;
- every reread finishes before its revision is compacted;
- the only election is the one after the kill;
- in the last interval, the database grows by at most 4 MiB plus a third of an interval's history.

The 5 s after the kill do not count toward the 3 s limits. In a step of less than six minutes,
writes during these 5 s have proportionally less weight in the percentiles, because the election
alone would otherwise fail the step. The worst second and the reported watch delays are not
adjusted.

Operations are writes, so the CPU time per operation includes the reads. The data is loaded once per
server, and files do not shrink between steps. To compare disk space and memory, and to confirm the
result of a search, run a single step of six minutes.
"""

from __future__ import annotations

import json
import math
import os
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final, NamedTuple

from bench.cluster import Cluster
from bench.go_programs import GoProcess, start_go_program
from bench.process_usage import wait_for_deferred_work
from bench.round_metrics import CpuMeter, RoundMetrics, read_space_metrics
from bench.runner import EXPECTED_ERRORS, ProgressLogger, WorkloadResult
from bench.server_process import MemberProcess, ServerExecutable

FULL_RUN_SECONDS: Final = 360.0
PROFILE_FLAGS: Final = (f"--quota-backend-bytes={64 << 30}",)
"""The history of a high load exceeds the usual quota."""
SAMPLE_INTERVAL_SECONDS: Final = 0.5
DOWNTIME_SECONDS: Final = 2.0
"""How long the killed leader stays down."""
MIN_RESOURCE_BYTES: Final = 5_000_000
"""No resource is scaled below this size. Each object has one request at a time, so with too few
objects, the requests that are lost in a failover would block all others."""
GENERATOR_NICENESS: Final = -5
"""Busy members use all idle CPU time for smaller batches. Without priority, the generator would
fall behind first, and its own delays would decide the result."""
SEARCH_PRECISION: Final = 1.15
"""The search ends when a failing load is at most this many times the highest passing load."""
MAX_SEARCH_STEPS: Final = 8


class Resource(NamedTuple):
    """A type of object. ``rate`` is the number of writes per second."""

    name: str
    objects: int
    value_bytes: int
    rate: float

    def scaled(self, scale: float, load: float) -> Resource:
        minimum = min(self.objects, MIN_RESOURCE_BYTES // self.value_bytes)
        objects = max(minimum, round(self.objects * scale))
        return self._replace(objects=objects, rate=self.rate * load)


PROFILES: Final = {
    "standard": (
        Resource("leases", 5000, 500, 500),
        Resource("nodes", 5000, 10_000, 17),
        Resource("pods", 150_000, 10_000, 1000),
        Resource("events", 0, 700, 100),
    ),
    "heartbeats": (
        Resource("leases", 130_000, 500, 13_000),
        Resource("nodes", 130_000, 10_000, 433),
        Resource("pods", 740_000, 4000, 0),
    ),
}


@dataclass(frozen=True, slots=True)
class ProfileSettings:
    """``scale`` multiplies the profile's numbers of objects, and a load multiplies its write rates.
    With ``search``, the loads are only the first steps."""

    name: str
    scale: float = 1.0
    seconds: float = FULL_RUN_SECONDS
    loads: Sequence[float] = (1.0,)
    search: bool = False
    rereads: bool = True

    @property
    def uses_cluster(self) -> bool:
        return self.name == "standard"

    def scale_resources(self, load: float) -> list[Resource]:
        return [resource.scaled(self.scale, load) for resource in PROFILES[self.name]]

    def describe_load(self, load: float) -> str:
        resources = self.scale_resources(load)
        rate, objects = sum(r.rate for r in resources), sum(r.objects for r in resources)
        return f"load {load:g} ({rate:,.0f} writes/s, {objects:,} objects)"

    def build_spec(self, load: float) -> str:
        """Return the value for ``kubeload profile --spec``."""
        resources = [resource._asdict() for resource in self.scale_resources(load)]
        spec = {"seconds": self.seconds, "rereads": self.rereads, "kill_leader": self.uses_cluster}
        return json.dumps({**spec, "resources": resources})

    def choose_next_load(self, passed: Mapping[float, bool]) -> float | None:
        """Return the load for the next step, or None if there is none. The search doubles or halves
        the load until the outcome changes, and then bisects."""
        if remaining := [load for load in self.loads if load not in passed]:
            return remaining[0]
        low = max((load for load in passed if passed[load]), default=0.0)
        high = min((load for load in passed if load > low), default=math.inf)
        if not self.search or len(passed) >= MAX_SEARCH_STEPS or high <= low * SEARCH_PRECISION:
            return None
        if high == math.inf:
            return low * 2
        return float(f"{math.sqrt(low * high):.3g}") if low else high / 2


class ProfileServer:
    """A member or cluster that keeps its data from one step to the next."""

    def __init__(self, program: ServerExecutable, root: Path, settings: ProfileSettings) -> None:
        self.label = program.label
        self.server = (Cluster if settings.uses_cluster else MemberProcess)(
            program, root, PROFILE_FLAGS
        )
        self._settings = settings
        # Linux may divide the CPU among sessions first ("The autogroup feature" in sched(7)). In a
        # shared session, all members together would get as much as one background process.
        for member in self._members:
            member.has_own_session = True

    @property
    def _members(self) -> list[MemberProcess]:
        """All members, in the order of ``server.ports``."""
        server = self.server
        return [server.leader, *server.followers] if isinstance(server, Cluster) else [server]

    def run_step(self, load: float) -> tuple[RoundMetrics, str]:
        """Return the metrics and the reason for the failure, which is empty if the step passed."""
        for member in self._members:
            if not member.is_running():
                member.spawn()
        for member in self._members:
            member.wait_until_ready()
        self.server.wait_until_stable()
        arguments = ("profile", f"--spec={self._settings.build_spec(load)}", "--pause")
        with start_go_program(
            "kubeload", self.server.ports, *arguments, own_session=True
        ) as generator:
            if self._settings.uses_cluster:
                with suppress(OSError):  # needs root
                    Path(f"/proc/{generator.pid}/autogroup").write_text(str(GENERATOR_NICENESS))
            generator.read_message()
            wait_for_deferred_work(self.server.pids)
            os.sync()
            for member in self._members:
                member.reset_peak_memory()
            return self._measure(generator)

    def _measure(self, generator: GoProcess) -> tuple[RoundMetrics, str]:
        meter = CpuMeter(self.server, generator.cpu_seconds)
        meter()
        generator.resume()
        result, peaks = self._supervise(generator, meter)
        meter()
        meter.add_deferred_work()
        cpu = meter.compute_cpu_metrics(max(1, result["operations"]))
        metrics = {**result["metrics"], **cpu, **read_space_metrics(self.server), **peaks}
        metrics["server_busy"] = metrics["server_us"] * metrics["rate"] / 1e6
        metrics["data_dir_mib"] = max(member.read_data_dir_mib() for member in self._members)
        return metrics, result.get("failure", "")

    def _supervise(
        self, generator: GoProcess, meter: CpuMeter
    ) -> tuple[dict[str, Any], RoundMetrics]:
        """Kill the leader on request. Return the generator's result and the peak memory usage."""
        peak = anonymous = 0.0
        while True:
            memory = self.server.read_memory_usage()
            peak, anonymous = max(peak, memory.peak), max(anonymous, memory.anonymous)
            if not generator.wait_for_output(SAMPLE_INTERVAL_SECONDS):
                continue
            message = generator.read_message()
            if "kill" not in message:
                return message, {"peak_mib": peak, "peak_anonymous_mib": anonymous}
            leader = self._members[message["kill"]]
            meter.remember_member(leader.pid)
            leader.kill()
            time.sleep(DOWNTIME_SECONDS)
            leader.spawn()


def run_profile(
    programs: Sequence[ServerExecutable], root: Path, settings: ProfileSettings, log: ProgressLogger
) -> dict[float, WorkloadResult]:
    """Run all steps on one server after the other, and return the results in order of load. The
    servers do not alternate, because both stores would have to fit in memory at the same time."""
    results: dict[float, WorkloadResult] = {}
    for program in programs:
        target = ProfileServer(program, root / program.label, settings)
        passed: dict[float, bool] = {}
        try:
            while (load := settings.choose_next_load(passed)) is not None:
                empty = WorkloadResult(f"{settings.name}-{load:g}", settings.describe_load(load))
                passed[load] = _record_step(target, load, results.setdefault(load, empty), log)
        finally:
            target.server.stop_and_delete()
    return dict(sorted(results.items()))


def _record_step(
    target: ProfileServer, load: float, result: WorkloadResult, log: ProgressLogger
) -> bool:
    """Run a step, add its outcome to ``result``, and return whether it passed."""
    started_at = time.perf_counter()
    try:
        metrics, failure = target.run_step(load)
        result.samples[target.label] = [metrics]
    except EXPECTED_ERRORS as error:
        failure = f"no measurement: {error}"
        target.server.stop()
    if failure:
        result.errors[target.label] = failure
    outcome = f"FAILED: {failure}" if failure else "passed"
    log(f"{target.label}, {result.title}, {time.perf_counter() - started_at:.0f} s: {outcome}")
    return not failure


def find_highest_load(results: Mapping[float, WorkloadResult], label: str) -> float | None:
    """Return the highest load that a server passed, if any."""
    passed = (load for load, r in results.items() if label in r.samples and label not in r.errors)
    return max(passed, default=None)
