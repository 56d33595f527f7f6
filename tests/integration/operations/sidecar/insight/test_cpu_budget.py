"""Tests that background work stays within its CPU budget. All clocks are simulated."""

from __future__ import annotations

from pathlib import Path

import pytest

from harness.embedded_member import async_test
from kvorum._common.types import LeaseID
from kvorum._member.backend import Backend
from kvorum._member.mvcc.store import Store
from kvorum._operations.sidecar.in_process import InProcessStoreReader
from kvorum._operations.sidecar.insight.cpu_budget import (
    MAX_BALANCE_SECONDS,
    SERVER_CPU_SHARE,
    CpuBudget,
)
from kvorum._operations.sidecar.insight.space_scheduler import SpaceScheduler
from kvorum._operations.sidecar.insight.space_tracker import SpaceUsageTracker


class SimulatedSidecar(InProcessStoreReader):
    """Catching up with new writes takes ``catch_up_cost`` CPU seconds. A scan takes 5 ms between
    two readings of the clock."""

    def __init__(self, directory: Path, catch_up_cost: float = 0.0) -> None:
        super().__init__(Store(Backend(directory / "db")))
        self.now = self.cpu = self.server_cpu = 0.0
        self.reads = self._read_revision = 0
        self._catch_up_cost = catch_up_cost
        self.budget = CpuBudget()
        self.tracker = SpaceUsageTracker(self, lambda: self.now, self._read_clock)
        self.scheduler = SpaceScheduler(self.tracker, self.budget, lambda: self.cpu)

    def _read_clock(self) -> float:
        self.cpu += 0.005
        return self.now + self.cpu

    async def refresh(self) -> Store:
        return await self.get_recent_store()

    async def get_recent_store(self) -> Store:
        self.reads += 1
        if self._read_revision != self.store.rev:
            self._read_revision = self.store.rev
            self.cpu += self._catch_up_cost
        return self.store

    def create_keys(self, count: int) -> None:
        for _ in range(count):
            self.store.put(b"/a/%d" % self.store.rev, b"", LeaseID(0))

    def count_tracked_keys(self) -> float:
        return sum(usage.keys for usage in self.tracker.sizes.values())

    async def run(self, seconds: int, *, is_busy: bool) -> None:
        for _ in range(seconds // 5):
            self.now += 5
            if is_busy:
                self.server_cpu += 5
                self.create_keys(1)
            self.budget.earn(self.now, self.server_cpu, report_cost=0.0)
            await self.scheduler.update_within_budget(self.store.rev, self.store.compact_rev)


@pytest.mark.parametrize("catch_up_cost", [0.01, 0.5, 3.0])
@async_test
async def test_scan_finishes_within_budget_whatever_reading_costs(
    tmp_path: Path, catch_up_cost: float
) -> None:
    sidecar = SimulatedSidecar(tmp_path, catch_up_cost)
    sidecar.create_keys(2000)
    await sidecar.run(1000, is_busy=True)
    assert sidecar.cpu < 0.03 * sidecar.server_cpu
    assert sidecar.count_tracked_keys() >= 2000


@async_test
async def test_idle_member_finishes_scan_and_then_reads_nothing(tmp_path: Path) -> None:
    sidecar = SimulatedSidecar(tmp_path)
    sidecar.create_keys(400)
    await sidecar.run(1000, is_busy=False)
    assert sidecar.count_tracked_keys() == 400
    sidecar.reads = 0
    await sidecar.run(1000, is_busy=False)
    assert sidecar.reads == 0


@async_test
async def test_request_gets_exact_sizes_although_budget_is_spent(tmp_path: Path) -> None:
    sidecar = SimulatedSidecar(tmp_path)
    sidecar.budget.spend(1000)
    for expected in (3, 6):
        sidecar.create_keys(3)
        await sidecar.scheduler.update_for_request()
        assert sidecar.count_tracked_keys() == expected


def test_reports_are_paid_for_first_and_savings_are_limited() -> None:
    budget = CpuBudget()
    budget.spend(budget.balance)
    budget.earn(100, 50, report_cost=0)
    budget.earn(101, 51, report_cost=0.005)
    assert budget.balance == pytest.approx(SERVER_CPU_SHARE - 0.005)
    budget.earn(5000, 4000, report_cost=0)
    assert budget.balance == MAX_BALANCE_SECONDS
