"""``python -m bench.soak --minutes 10``: check that a member stays fast and correct under sustained
load, and that its resource usage does not keep growing."""

from __future__ import annotations

import argparse
import asyncio
import json
import os
import random
import shutil
import sys
import time
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from pathlib import Path
from typing import Final

from bench.__main__ import create_data_root, find_kvorum_program, print_progress
from bench.loadgen.async_grpc_client import AsyncGrpcClient
from bench.loadgen.grpc_client import RpcError
from bench.loadgen.socket_loop import LoadError
from bench.server_process import MemberProcess
from bench.soak_checks import (
    MIB,
    ResourceSample,
    SoakCheckResult,
    SoakPassThresholds,
    SoakStats,
    format_check_results,
    run_soak_checks,
)
from bench.soak_workloads import (
    EVENT_TIMEOUT_SECONDS,
    KEY_GROUPS,
    TICK_SECONDS,
    KvTrafficGenerator,
    LeaseLifecycleTester,
    MaintenanceRunner,
    PrefixWatcher,
    WriteToEventMatcher,
    check_watch_catch_up,
    get_group_prefix,
    wait_for_all_events,
)
from bench.stats import percentile

SERVER_FLAGS: Final = (
    "--auto-compaction-mode=periodic",
    "--auto-compaction-retention=30s",
    "--max-wals=2",
    "--max-snapshots=2",
)
"""Short retention settings, so that disk and memory usage level off within minutes."""

LONG_RUN_SECONDS: Final = 300.0
"""If a run lasts at least this long, the test also checks that every kind of maintenance took place
and that resource usage was stable."""

LEASE_SECONDS: Final = (2, 3, 4)
LEASE_RENEWALS: Final = 4
TRAFFIC_CONNECTIONS: Final = 8
CATCH_UP_REVISIONS: Final = 200

_clock = time.perf_counter


class SoakTest:
    """Runs the soak test against a member that has already been started."""

    def __init__(
        self,
        member: MemberProcess,
        limits: SoakPassThresholds,
        *,
        seconds: float,
        rate: float,
        keys: int,
        seed: int,
    ) -> None:
        self._member = member
        self._limits = limits
        self._seconds = seconds
        self._rate = rate
        self._keys = keys
        self._random = random.Random(seed)
        self._clients: list[AsyncGrpcClient] = []
        self._lease_tasks: set[asyncio.Task[None]] = set()
        self.stats = SoakStats(seconds=seconds)

    async def run(self) -> SoakStats:
        """Run all workloads concurrently until time is up. Raises LoadError if the server dies."""
        try:
            await self._run_workloads()
        finally:
            for client in self._clients:
                client.close()
        return self.stats

    async def _connect(self) -> AsyncGrpcClient:
        client = await AsyncGrpcClient.connect(self._member.port)
        self._clients.append(client)
        return client

    async def _run_workloads(self) -> None:
        stats = self.stats
        trackers = [WriteToEventMatcher(stats) for _ in range(KEY_GROUPS)]
        clients = [await self._connect() for _ in range(TRAFFIC_CONNECTIONS)]
        watch_client, lease_client, maintenance_client = [await self._connect() for _ in range(3)]
        seed = self._random.randrange(2**32)
        self._traffic = KvTrafficGenerator(clients, stats, trackers, keys=self._keys, seed=seed)
        self._leases = LeaseLifecycleTester(lease_client, stats, self._limits)
        self._maintenance = MaintenanceRunner(maintenance_client, stats)
        watchers = [
            self._watch_key_group(watch_client, g, tracker) for g, tracker in enumerate(trackers)
        ]
        watchers.append(
            PrefixWatcher(watch_client, LeaseLifecycleTester.PREFIX, self._leases.on_event)
        )
        await wait_for_all_events(watcher.created for watcher in watchers)
        self._started_at = _clock()
        deadline = self._started_at + self._seconds
        async with asyncio.TaskGroup() as group:
            traffic = group.create_task(self._traffic.run(self._rate, deadline))
            tasks = [
                group.create_task(step)
                for step in self._create_periodic_tasks(watch_client, trackers)
            ]
            await traffic
            for task in tasks:
                task.cancel()
            await self._drain_leases_and_events(trackers)

    @staticmethod
    def _watch_key_group(
        client: AsyncGrpcClient, group: int, tracker: WriteToEventMatcher
    ) -> PrefixWatcher:
        return PrefixWatcher(
            client,
            get_group_prefix(group),
            lambda event, now: tracker.record_event(event.kv.mod_revision, now),
        )

    def _create_periodic_tasks(
        self, watch_client: AsyncGrpcClient, trackers: list[WriteToEventMatcher]
    ) -> list[Coroutine[None, None, None]]:
        """Return the periodic tasks that run alongside the main traffic."""
        base_interval = self._seconds / 120
        groups = range(KEY_GROUPS)

        async def check_new_watch() -> None:
            group = self._random.choice(groups)
            await check_watch_catch_up(watch_client, self.stats, group, CATCH_UP_REVISIONS)

        async def report_overdue_events() -> None:
            for tracker in trackers:
                tracker.report_overdue(_clock())

        return [
            self._run_periodically(max(1.0, base_interval), self._record_resource_usage),
            self._run_periodically(0.5, self._start_lease_task),
            self._run_periodically(1.0, check_new_watch),
            self._run_periodically(1.0, report_overdue_events),
            self._run_periodically(3.0, self._poll_compaction),
            self._run_periodically(
                max(5.0, min(20.0, 4 * base_interval)), self._maintenance.compact
            ),
            self._run_periodically(
                max(5.0, min(60.0, 8 * base_interval)), self._maintenance.defragment
            ),
        ]

    async def _run_periodically(self, interval: float, step: Callable[[], Awaitable[None]]) -> None:
        """Run a step repeatedly. Record failed requests as violations and continue."""
        while True:
            await asyncio.sleep(interval)
            try:
                await step()
            except (RpcError, TimeoutError) as error:
                name = getattr(step, "__name__", "step").strip("_")
                self.stats.record_violation(
                    "failed request", f"{name}: {str(error) or 'timed out'}"
                )
            self._check_connections()

    def _check_connections(self) -> None:
        for client in self._clients:
            if client.error:
                raise LoadError(f"{client.error}; the server's log: {self._member.read_log_tail()}")

    async def _poll_compaction(self) -> None:
        await self._maintenance.poll_compact_revision()

    async def _start_lease_task(self) -> None:
        choice = self._random.randrange(3)
        seconds = self._random.choice(LEASE_SECONDS)
        lifecycle = self._leases.run_lease_lifecycle(
            seconds, LEASE_RENEWALS if choice == 1 else 0, revoke=choice == 2
        )
        task = asyncio.get_running_loop().create_task(lifecycle)
        self._lease_tasks.add(task)
        task.add_done_callback(self._on_lease_task_done)

    def _on_lease_task_done(self, task: asyncio.Task[None]) -> None:
        self._lease_tasks.discard(task)
        if not task.cancelled() and (error := task.exception()) is not None:
            self.stats.record_violation("failed request", f"lease: {str(error) or 'timed out'}")

    async def _drain_leases_and_events(self, trackers: list[WriteToEventMatcher]) -> None:
        """Wait for the remaining leases to end and for the outstanding events to arrive."""
        if self._lease_tasks:
            await asyncio.wait(self._lease_tasks, timeout=60)
        for _ in range(int(EVENT_TIMEOUT_SECONDS / TICK_SECONDS)):
            if not any(tracker.unmatched_count for tracker in trackers):
                break
            await asyncio.sleep(TICK_SECONDS)
        for tracker in trackers:
            tracker.report_overdue(float("inf"))

    async def _record_resource_usage(self) -> None:
        """Record and print the server's current resource usage."""
        usage = sample_resource_usage(self._member, _clock() - self._started_at)
        self.stats.samples.append(usage)
        latencies, self._traffic.recent_latencies = sorted(self._traffic.recent_latencies), []
        summary = "no responses"
        if latencies:
            summary = (
                f"p99 {percentile(latencies, 99) * 1e3:6.1f} worst {latencies[-1] * 1e3:7.1f} ms"
            )
        print_progress(
            f"{usage.at:7.1f} s  {len(latencies):6} ops  {summary}  rss {usage.resident:6.1f} "
            f"anon {usage.anonymous:6.1f} db {usage.database:6.1f} wal {usage.wal:5.0f} MiB"
        )


def sample_resource_usage(member: MemberProcess, elapsed: float) -> ResourceSample:
    """Measure the server's memory, file sizes, file descriptors and threads."""
    memory = member.read_memory_usage()
    process = Path(f"/proc/{member.pid}")
    member_dir = member.data_dir / "member"
    snaps = [path for path in (member_dir / "snap").glob("*") if path.is_file()]
    return ResourceSample(
        at=elapsed,
        resident=memory.resident,
        anonymous=memory.anonymous,
        database=sum(get_file_size(path) for path in snaps if path.suffix != ".snap") / MIB,
        wal=sum(get_file_size(path) for path in (member_dir / "wal").glob("*")) / MIB,
        snapshots=sum(path.suffix == ".snap" for path in snaps),
        descriptors=len(os.listdir(process / "fd")),
        threads=len(os.listdir(process / "task")),
    )


def get_file_size(path: Path) -> int:
    """Return the size of a file, or zero if it has just been deleted."""
    try:
        return path.stat().st_size
    except FileNotFoundError:
        return 0


def build_parser() -> argparse.ArgumentParser:
    """Build the command-line parser."""
    parser = argparse.ArgumentParser(
        prog="python -m bench.soak", description="Run a soak test against one member."
    )
    add = parser.add_argument
    defaults = SoakPassThresholds()
    add("--minutes", type=float, default=10.0)
    add("--rate", type=float, default=1000.0, help="requests/s (1000)")
    add("--keys", type=int, default=20_000, help="number of keys in the working set")
    add("--seed", type=int, default=1)
    add("--kvorum", metavar="PATH", help="kvorum or etcd binary (default: the installed kvorum)")
    add("--data-root", type=Path, metavar="DIR", help="data directory, on a real disk (build/)")
    add("--json", type=Path, metavar="FILE", help="also write the results to this file")
    add("--max-p99", type=float, default=defaults.latency_p99, help="seconds")
    add("--max-worst", type=float, default=defaults.latency_worst, help="seconds")
    add(
        "--max-growth", type=float, default=defaults.growth_mib, help="MiB, or 5 %% if that is more"
    )
    return parser


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the soak test. Return 0 if all checks pass."""
    options = build_parser().parse_args(arguments)
    limits = SoakPassThresholds(
        latency_p99=options.max_p99,
        latency_worst=options.max_worst,
        watch_p99=2 * options.max_p99,
        watch_worst=options.max_worst,
        growth_mib=options.max_growth,
    )
    root = create_data_root(options.data_root)
    member = MemberProcess(find_kvorum_program(options), root, SERVER_FLAGS)
    try:
        checks, examples = asyncio.run(run_soak_test(member, limits, options))
    finally:
        member.stop()
        shutil.rmtree(root, ignore_errors=True)
    print(format_check_results(checks))
    for example in examples:
        print(f"  ! {example}")
    passed = all(check.passed for check in checks)
    print("PASSED" if passed else "FAILED")
    if options.json:
        options.json.write_text(
            json.dumps([check_result_to_dict(check) for check in checks], indent=1) + "\n"
        )
    return 0 if passed else 1


async def run_soak_test(
    member: MemberProcess, limits: SoakPassThresholds, options: argparse.Namespace
) -> tuple[list[SoakCheckResult], list[str]]:
    """Start the member and run the test. Return the results of the checks, and descriptions of the
    first few violations."""
    seconds = options.minutes * 60
    await asyncio.to_thread(member.start)
    print_progress(
        f"{member.program.get_version()}, {options.rate:,.0f} requests/s for {seconds:.0f} s"
    )
    soak = SoakTest(
        member, limits, seconds=seconds, rate=options.rate, keys=options.keys, seed=options.seed
    )
    try:
        await soak.run()
    except* (LoadError, OSError) as errors:
        soak.stats.record_violation("connection lost", str(errors.exceptions[0]))
    checks = run_soak_checks(soak.stats, limits, long_run=seconds >= LONG_RUN_SECONDS)
    return checks, soak.stats.examples


def check_result_to_dict(check: SoakCheckResult) -> dict[str, str | bool]:
    return {name: getattr(check, name) for name in SoakCheckResult.__slots__}


if __name__ == "__main__":
    sys.exit(main())
