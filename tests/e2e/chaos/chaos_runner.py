"""Runs a chaos test in rounds. Each round runs a workload, injects faults and then checks
consistency."""

from __future__ import annotations

import asyncio
import pickle
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from random import Random

from harness.grpc_client import RANGE
from harness.history import convert_state
from harness.porcupine import require_porcupine
from kvorum.testing.history import Get, Operation
from kvorum.testing.kv_model import KeyspaceState
from tests.e2e.chaos.chaos_cluster import ELECTION_TIMEOUT_SECONDS, ChaosCluster
from tests.e2e.chaos.history_checks import find_history_violations, remove_tolerated_duplicates
from tests.e2e.chaos.nemesis import Nemesis
from tests.e2e.chaos.resuming_watcher import ResumingWatcher
from tests.e2e.chaos.workload_clients import CompactionClient, OperationHistory, WorkloadClient

KEY_COUNT = 12
COMPACTION_INTERVAL_SECONDS = 1.5
"""The mean interval between compactions."""
MAX_LEADER_RECOVERY_SECONDS = 2 * ELECTION_TIMEOUT_SECONDS
"""Once a fault is healed, the cluster must elect a leader within this time, unless there is a split
vote."""


@dataclass
class RoundReport:
    """The violations and statistics of one round."""

    violations: list[str] = field(default_factory=list)
    acknowledged: int = 0
    operations: int = 0
    unknown: int = 0
    events: int = 0
    watches: int = 0
    resent_watches: list[str] = field(default_factory=list)
    """Watches that received duplicate events because of a known bug in old etcd releases."""
    recovery_times: list[tuple[str, float]] = field(default_factory=list)
    failures: dict[str, int] = field(default_factory=dict)

    def __str__(self) -> str:
        slowest = max(self.recovery_times, key=lambda recovery: recovery[1], default=("", 0.0))
        return (
            f"{self.operations} operations, {self.acknowledged} writes acknowledged,"
            f" {self.unknown} unknown, {self.events} events in {self.watches} watches,"
            f" {len(self.recovery_times)} faults, slowest leader recovery {slowest[1]:.2f} s"
            f" ({slowest[0]}), {len(self.resent_watches)} watches with tolerated duplicates"
            f" {self.resent_watches}"
        )


class ChaosRunner:
    """Runs test rounds on one cluster. At the start of each round, the cluster is idle and still
    holds the data from the previous round."""

    def __init__(
        self,
        cluster: ChaosCluster,
        seed: int,
        *,
        clients: int = 8,
        watchers: int = 4,
        compacts: bool = True,
        max_recovery_seconds: float = MAX_LEADER_RECOVERY_SECONDS,
    ) -> None:
        """``max_recovery_seconds`` is the time limit for electing a leader after a fault is
        healed."""
        # Check for Porcupine up front. Skipping the test after a round would hide any violations
        # found in that round.
        require_porcupine()
        self.cluster = cluster
        self.rng = Random(seed)
        self._client_count = clients
        self._watcher_count = watchers
        self._compacts = compacts
        self._max_recovery_seconds = max_recovery_seconds
        self._unresolved_ops: list[Operation] = []
        """Requests that were sent in earlier rounds and may or may not have been applied."""
        self._rounds = 0

    @asynccontextmanager
    async def run_workload(self, report: RoundReport) -> AsyncIterator[OperationHistory]:
        """Run clients and watchers for the duration of the ``with`` block. Afterward, compare the
        members' data and check the history."""
        initial = await self.fetch_kv_state()
        self._rounds += 1
        history = OperationHistory(initial)
        history.operations += self._unresolved_ops
        clients = [self._make_client(number, history) for number in range(self._client_count)]
        watchers = [self._make_watcher(number, initial) for number in range(self._watcher_count)]
        compactors = self._make_compactors(history)
        workers = [*clients, *compactors]
        tasks = [asyncio.create_task(worker.run()) for worker in (*workers, *watchers)]
        try:
            yield history
            for worker in workers:
                worker.stopped = True
            await asyncio.wait_for(asyncio.gather(*tasks[: len(workers)]), 20.0)
            await self._check_round(report, watchers, history)
        finally:
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)

    async def _check_round(
        self, report: RoundReport, watchers: list[ResumingWatcher], history: OperationHistory
    ) -> None:
        revision = await self.cluster.fetch_revision()
        await asyncio.gather(*(watcher.wait_for_revision(revision, 20.0) for watcher in watchers))
        for watcher in watchers:
            watcher.stopped = True
        report.violations += await self._compare_member_hashes(revision)
        await self._record_final_reads(history)
        report.violations += await asyncio.to_thread(
            find_history_violations, history, watchers, revision, compacted=self._compacts
        )
        if report.violations:  # save the history next to the members' logs for debugging
            watches = [watch for watcher in watchers for watch in watcher.watches]
            dump = pickle.dumps((history.operations, watches, history.initial))
            (self.cluster.directory / "history.pickle").write_bytes(dump)
        self._unresolved_ops = [op for op in history.operations if op.result is None]
        report.operations = len(history.operations)
        report.acknowledged = history.acknowledged
        report.unknown = len(self._unresolved_ops)
        report.failures = history.failures
        report.watches = sum(len(watcher.watches) for watcher in watchers)
        report.events = sum(len(list(w.events())) for watcher in watchers for w in watcher.watches)
        report.resent_watches = [
            f"{watch.name} by {watcher.attributions[watch.name]}"
            for watcher in watchers
            for watch in watcher.watches
            if remove_tolerated_duplicates(watcher, watch).responses != watch.responses
        ]

    async def _record_final_reads(self, history: OperationHistory) -> None:
        """Read all keys from each member, and add these reads to the history."""
        for member in self.cluster.all_members:
            for serializable in (False, True):
                request = Get(b"\0", b"\0", serializable=serializable)
                start = time.monotonic()
                reply = await member.try_call(
                    RANGE, timeout=10.0, key=b"\0", range_end=b"\0", serializable=serializable
                )
                assert reply is not None, f"{member.name} did not respond"
                history.record(member.name, request, start, reply.SerializeToString())

    async def _compare_member_hashes(self, revision: int) -> list[str]:
        hashes = await self.cluster.fetch_kv_hashes(revision, 30.0)
        if len(set(hashes.values())) == 1:
            return []
        return [f"members differ at revision {revision}: {hashes}"]

    def _make_compactors(self, history: OperationHistory) -> list[CompactionClient]:
        rng = Random(self.rng.random())
        compactor = CompactionClient(
            self.cluster.all_members, history, rng, COMPACTION_INTERVAL_SECONDS
        )
        return [compactor] if self._compacts else []

    def _make_client(self, number: int, history: OperationHistory) -> WorkloadClient:
        rng = Random(self.rng.random())
        name = f"r{self._rounds}c{number}"
        return WorkloadClient(name, self.cluster.all_members, history, rng, KEY_COUNT)

    def _make_watcher(self, number: int, initial: KeyspaceState) -> ResumingWatcher:
        rng = Random(self.rng.random())
        key, end = [(b"k", b"l"), (b"k03", b""), (b"k02", b"k08"), (b"k", b"\0")][number % 4]
        name = f"r{self._rounds}w{number}"
        return ResumingWatcher(
            name,
            self.cluster.all_members,
            rng,
            key,
            end,
            start=initial.revision + 1,
            prev=number == 2,
        )

    async def fetch_kv_state(self) -> KeyspaceState:
        """Return the current revision and all keys. Clients must not write during this call."""
        await self.cluster.wait_for_leader(30.0)
        for _ in range(100):
            for member in self.cluster.serving_members:
                reply = await member.try_call(RANGE, timeout=5.0, key=b"\0", range_end=b"\0")
                if reply is not None:
                    return convert_state(reply)
        raise AssertionError(f"no member responded: {await self.cluster.describe_members()}")

    async def run_round_with_faults(self, nemesis: Nemesis, seconds: float) -> RoundReport:
        """Run the workload while injecting one fault after another, then check the results."""
        loop = asyncio.get_running_loop()
        report = RoundReport()
        deadline = loop.time() + seconds
        try:
            async with self.run_workload(report) as history:
                await self._assert_write_progress(history)
                while loop.time() < deadline:
                    await self._run_fault_and_time_recovery(nemesis, report)
                    await self._assert_write_progress(history)
                    nemesis.log_event("writes are acknowledged")
                self._check_recovery_times(report)
        except AssertionError as error:
            error.add_note("\n".join([*nemesis.event_log, self.cluster.format_log_tails()]))
            raise
        return report

    async def _assert_write_progress(self, history: OperationHistory) -> None:
        has_progress = await history.wait_for_writes(20, 20.0)
        assert has_progress, (
            f"no progress: {await self.cluster.describe_members()}; {history.failures}"
        )

    async def _run_fault_and_time_recovery(self, nemesis: Nemesis, report: RoundReport) -> None:
        """Inject and heal one fault, and record how long it takes until the cluster has a leader
        again."""
        name = await nemesis.run_next_fault()
        elapsed = await self.cluster.wait_for_leader(30.0)
        report.recovery_times.append((name, elapsed))
        nemesis.log_event(f"leader available after {elapsed:.2f} s")

    def _check_recovery_times(self, report: RoundReport) -> None:
        """Report slow recoveries. One recovery per round is allowed to take an extra election
        timeout, to account for a split vote."""
        slow = [
            recovery
            for recovery in report.recovery_times
            if recovery[1] > self._max_recovery_seconds
        ]
        if len(slow) == 1 and slow[0][1] <= self._max_recovery_seconds + ELECTION_TIMEOUT_SECONDS:
            return
        for name, elapsed in slow:
            report.violations.append(f"no leader for {elapsed:.2f} s after {name!r} was healed")
