"""``python -m bench --requests``: the servers' CPU time for many kinds of requests.

The Go program in ``bench/requests`` defines the kinds. It pauses before and after each, and the CPU
time is measured from one idle state to the next, so that no kind pays for the one before it.

A round takes about 4 minutes. The kinds of a group run in order on the same data, and ``--only``
selects groups. Kvorum writes its index only after 30,000 changes, so a kind with many writes can
still pay for some earlier changes, and leave some to the next kind.
"""

from __future__ import annotations

import statistics
from collections.abc import Callable, Generator, Sequence
from contextlib import ExitStack, closing
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from bench.cluster import Cluster
from bench.go_programs import start_go_program
from bench.process_usage import wait_until_idle
from bench.round_metrics import CpuMeter, RoundMetrics
from bench.runner import ProgressLogger, WorkloadResult, get_server_order
from bench.server_process import MemberProcess, ServerExecutable, ServerUnderTest, TlsMember

OVERVIEW_METRICS: Final = ("cpu_ms", "seconds")


@dataclass(frozen=True, slots=True)
class KindGroup:
    """Kinds that run one after another on the same data."""

    name: str
    title: str
    create_server: Callable[[ServerExecutable, Path], ServerUnderTest]


GROUPS: Final = (
    KindGroup("keys", "60,000 keys with small values", MemberProcess),
    KindGroup("values", "values of 1 KB to 500 KB", MemberProcess),
    KindGroup("coordination", "queues, leases, watches, locks and monitoring", MemberProcess),
    KindGroup("users", "a user with 500 permissions, over TLS", TlsMember),
    KindGroup("pages", "lists in pages of 500, through three members", Cluster),
)


def run_group(
    group: KindGroup,
    programs: Sequence[ServerExecutable],
    root: Path,
    rounds: int,
    log: ProgressLogger,
) -> list[WorkloadResult]:
    """Return a result for each kind. The servers take turns, and start empty in each round.
    Raises LoadError if a request fails, or gets a wrong response."""
    results: dict[str, WorkloadResult] = {}
    for number in range(rounds):
        log(f"{group.name}: round {number + 1} of {rounds}")
        ordered = [programs[index] for index in get_server_order(number)]
        with ExitStack() as stack:
            runs = [
                stack.enter_context(closing(_measure_kinds(group, program, root)))
                for program in ordered
            ]
            for samples in zip(*runs, strict=True):
                for program, (kind, metrics) in zip(ordered, samples, strict=True):
                    result = results.setdefault(kind, WorkloadResult(kind, group.title))
                    result.samples.setdefault(program.label, []).append(metrics)
    return list(results.values())


def _measure_kinds(
    group: KindGroup, program: ServerExecutable, root: Path
) -> Generator[tuple[str, RoundMetrics], None, None]:
    server = group.create_server(program, root / program.label)
    flags = [f"--group={group.name}"]
    if isinstance(server, TlsMember):
        flags.append(f"--cacert={server.ca_file}")
    try:
        server.start()
        with start_go_program("requests", server.ports, *flags) as generator:
            while kind := generator.read_message().get("kind"):
                wait_until_idle(server.pids)
                meter = CpuMeter(server, generator.cpu_seconds)
                meter()
                generator.resume()
                outcome = generator.read_message()
                meter()
                meter.add_deferred_work()
                metrics = meter.compute_cpu_metrics(outcome["operations"])
                cpu_ms = metrics["server_us"] * outcome["operations"] / 1000
                yield kind, {"cpu_ms": cpu_ms, "seconds": outcome["seconds"]}
                generator.resume()
    finally:
        server.stop_and_delete()


def format_summary(results: Sequence[WorkloadResult], labels: Sequence[str]) -> str:
    ratios = [result.compute_ratios(labels)["cpu_ms"] for result in results]
    mean = statistics.geometric_mean(ratios)
    return (
        f"CPU time of {len(ratios)} kinds, {labels[-1]} / {labels[0]}: {mean:.2f} (geometric mean)"
    )
