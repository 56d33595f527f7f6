"""Compare the throughput and CPU cost of Kvorum's client with those of other Python clients."""

from __future__ import annotations

import json
import resource
import subprocess
import sys
import time
from collections.abc import Callable, Sequence
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from bench.loadgen.grpc_client import GrpcClient
from bench.loadgen.load_generators import (
    ClosedLoopGenerator,
    LoadConnectionGroup,
    OpenLoopGenerator,
)
from bench.loadgen.request_templates import make_put_source
from bench.loadgen.socket_loop import EpollLoop, LoadError
from bench.process_usage import get_machine_cpu_seconds
from bench.round_metrics import RoundMetrics
from bench.runner import EXPECTED_ERRORS, ProgressLogger, WorkloadResult
from bench.server_process import MemberProcess, ServerExecutable
from bench.workloads import BenchmarkSettings
from tests.harness.build_cache import ensure_virtualenv

REPO_ROOT: Final = Path(__file__).resolve().parent.parent
KVORUM_LABEL: Final = "kvorum"
ASYNC_DRIVERS: Final = {"aetcd": "aetcd", "etcd3aio": "etcd3aio", KVORUM_LABEL: "kvorum_async"}
BLOCKING_DRIVERS: Final = {
    "etcd-sdk-python": "pyetcd",
    "etcd3gw": "etcd3gw",
    KVORUM_LABEL: "kvorum_blocking",
}
"""Maps each client's name to its module in `bench.drivers`."""
CLIENT_LABELS: Final = (*list(ASYNC_DRIVERS)[:-1], *BLOCKING_DRIVERS)
OVERVIEW_METRICS: Final = ("rate", "client_us")

LIVE_EVENTS_PER_SECOND: Final = 1_000
"""The event rate for watches that receive events as they happen."""
HISTORY_EVENTS_PER_SECOND: Final = 10_000
"""The number of past events to replay for each second of measurement."""
GRACE_SECONDS: Final = 30.0
"""How long a client may keep running beyond the measurement period."""


@dataclass(frozen=True, slots=True)
class ClientLibraryWorkload:
    """One operation to measure, and the client drivers that run it."""

    name: str
    title: str
    operation: str
    drivers: dict[str, str]

    @property
    def labels(self) -> Sequence[str]:
        """The names of the clients, with Kvorum's last."""
        return list(self.drivers)


def list_client_workloads() -> list[ClientLibraryWorkload]:
    """Return the workloads for ``--clients``."""
    workloads = []
    for mode, concurrency, clients in (
        ("async", "100 at a time", ASYNC_DRIVERS),
        ("blocking", "one at a time", BLOCKING_DRIVERS),
    ):
        workloads += [
            ClientLibraryWorkload(f"{mode}-put", f"puts, {concurrency}", "put", clients),
            ClientLibraryWorkload(f"{mode}-get", f"gets, {concurrency}", "get", clients),
            ClientLibraryWorkload(
                f"{mode}-watch", f"events at {LIVE_EVENTS_PER_SECOND:,}/s", "watch", clients
            ),
            ClientLibraryWorkload(f"{mode}-history", "past events", "history", clients),
        ]
    return workloads


def install_other_clients() -> Path:
    """Install the third-party clients in a cached virtual environment, and return the path of its
    Python interpreter. They need a separate environment because they have their own dependencies.
    Raises LoadError on failure."""
    bin_dir, reason = ensure_virtualenv(REPO_ROOT / "tests/interop/requirements/clients.txt")
    if bin_dir is None:
        raise LoadError(reason)
    return Path(bin_dir, "python")


class ClientLibraryBenchmark:
    """Runs the clients one at a time against the same server."""

    def __init__(
        self, member: MemberProcess, settings: BenchmarkSettings, log: ProgressLogger
    ) -> None:
        self._member = member
        self._settings = settings
        self._log = log
        self._other_python = install_other_clients()
        self._prefix_count = 0

    def run(self, workload: ClientLibraryWorkload) -> WorkloadResult:
        """Run all rounds, starting each round with a different client."""
        result = WorkloadResult(workload.name, workload.title)
        labels = workload.labels
        for number in range(self._settings.rounds):
            first = number % len(labels)
            for label in (*labels[first:], *labels[:first]):
                if label not in result.errors:
                    self._run_round(workload, label, result)
        self._log(f"{workload.name} is done")
        return result

    def _run_round(
        self, workload: ClientLibraryWorkload, label: str, result: WorkloadResult
    ) -> None:
        python = sys.executable if label == KVORUM_LABEL else str(self._other_python)
        command = [python, "-m", f"bench.drivers.{workload.drivers[label]}", str(self._member.port)]
        measure = {"watch": self._measure_live_watch, "history": self._measure_history_watch}.get(
            workload.operation, self._measure_calls
        )
        try:
            sample = measure(command, workload.operation)
        except EXPECTED_ERRORS as error:
            result.errors[label] = str(error)
        else:
            result.samples.setdefault(label, []).append(sample)

    def _measure_calls(self, command: list[str], operation: str) -> RoundMetrics:
        return self._run_driver([*command, operation, str(self._settings.seconds)])

    def _measure_live_watch(self, command: list[str], operation: str) -> RoundMetrics:
        """Measure how a client handles events that are written while it is watching."""
        prefix = self._new_prefix()
        watch_command = [
            *command,
            "watch",
            prefix,
            str(self._get_revision()),
            str(self._compute_event_count(LIVE_EVENTS_PER_SECOND)),
        ]
        return self._run_driver(
            watch_command,
            lambda: self._send_puts(
                prefix, self._compute_event_count(LIVE_EVENTS_PER_SECOND), LIVE_EVENTS_PER_SECOND
            ),
        )

    def _measure_history_watch(self, command: list[str], operation: str) -> RoundMetrics:
        """Measure how fast a client's watch replays events that were written before the client
        started."""
        prefix, after = self._new_prefix(), self._get_revision()
        self._send_puts(prefix, self._compute_event_count(HISTORY_EVENTS_PER_SECOND))
        watch_command = [
            *command,
            "watch",
            prefix,
            str(after),
            str(self._compute_event_count(HISTORY_EVENTS_PER_SECOND)),
        ]
        return self._run_driver(watch_command)

    def _compute_event_count(self, rate: int) -> int:
        return max(100, int(rate * self._settings.seconds))

    def _new_prefix(self) -> str:
        self._prefix_count += 1
        return f"watched/{self._prefix_count}/"

    def _get_revision(self) -> int:
        with closing(GrpcClient(self._member.port)) as client:
            return int(client.get_status().header.revision)

    def _send_puts(self, prefix: str, events: int, rate: float = 0) -> None:
        """Send ``events`` puts at the given rate, or as fast as possible if the rate is 0."""
        loop = EpollLoop()
        try:
            load = LoadConnectionGroup(
                loop, [self._member.port], 10, make_put_source(prefix.encode()), False
            )
            if rate:
                OpenLoopGenerator(load, rate).run(0, events / rate + 0.1)
            else:
                ClosedLoopGenerator(load, 10).send_requests(events)
        finally:
            loop.close()

    def _run_driver(
        self, command: list[str], on_ready: Callable[[], None] = lambda: None
    ) -> RoundMetrics:
        """Run a driver process and return its measurements. ``on_ready`` is called when the driver
        reports that it is ready."""
        started_at, before = time.perf_counter(), self._get_unrelated_cpu_seconds()
        with subprocess.Popen(
            command, cwd=REPO_ROOT, bufsize=0, stdout=subprocess.PIPE, stderr=subprocess.PIPE
        ) as process:
            try:
                assert process.stdout is not None
                if process.stdout.readline():
                    on_ready()
                stdout, stderr = process.communicate(timeout=self._settings.seconds + GRACE_SECONDS)
            except subprocess.TimeoutExpired:
                raise LoadError("timed out: the client lost responses or events") from None
            finally:
                process.kill()
        if process.returncode != 0:
            raise LoadError(stderr.decode().strip().rpartition("\n")[2][-200:])
        sample: RoundMetrics = json.loads(stdout)
        used = self._get_unrelated_cpu_seconds() - before
        return {**sample, "others_busy": max(0.0, used / (time.perf_counter() - started_at))}

    def _get_unrelated_cpu_seconds(self) -> float:
        """Return the CPU time used by everything on this machine except the server, the clients and
        this process."""
        clients = resource.getrusage(resource.RUSAGE_CHILDREN)
        benchmark_cpu = self._member.cpu_seconds() + time.process_time()
        return get_machine_cpu_seconds() - benchmark_cpu - clients.ru_utime - clients.ru_stime


def run_client_comparison(
    program: ServerExecutable,
    root: Path,
    settings: BenchmarkSettings,
    workloads: Sequence[ClientLibraryWorkload],
    log: ProgressLogger,
) -> list[WorkloadResult]:
    """Start one server and run all client workloads against it."""
    member = MemberProcess(program, root / "clients")
    try:
        member.start()
        comparison = ClientLibraryBenchmark(member, settings, log)
        return [comparison.run(workload) for workload in workloads]
    finally:
        member.stop_and_delete()
