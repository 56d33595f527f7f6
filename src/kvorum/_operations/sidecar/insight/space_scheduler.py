"""Decides when the space statistics are updated: within the CPU budget, or for a client."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from time import thread_time
from typing import Final

from kvorum._common.current_process import count_major_faults
from kvorum._common.supervision import BackgroundTasks, keep_running, log_failure
from kvorum._operations.sidecar.insight.cpu_budget import CpuBudget
from kvorum._operations.sidecar.insight.space_tracker import SpaceUsageTracker

SCAN_STEP_SECONDS: Final = 0.01
"""Seconds after which a scan lets requests run."""
RESCAN_STEP_DELAY_SECONDS: Final = 0.1
"""Delay between the steps of a requested scan if there is an earlier result to show, or if it has
to read from the disk. The scan then takes a tenth of the time."""
SCAN_WAIT_SECONDS: Final = 0.25
"""Seconds that requests wait for a scan, from its start. With a million keys, it takes longer."""
REQUESTED_SCAN_SECONDS: Final = 30.0
"""Seconds after the last request at which a scan returns to the budget."""


class SpaceScheduler:
    """Drives a tracker. ``cpu_time`` returns the CPU seconds that this thread has used."""

    def __init__(
        self,
        tracker: SpaceUsageTracker,
        budget: CpuBudget,
        cpu_time: Callable[[], float] = thread_time,
    ) -> None:
        self._tracker = tracker
        self._budget = budget
        self._cpu_time = cpu_time
        self._tasks = BackgroundTasks(on_failure=keep_running)
        self._requested_scan: asyncio.Task[None] | None = None
        self._wait_until = self._requested_until = 0.0

    async def update_within_budget(self, revision: int, compacted: int) -> None:
        """Add new writes and continue a scan, if the budget allows it. The arguments are the
        server's current revisions, so that an unchanged store is not read at all."""
        tracker = self._tracker
        if self._budget.balance <= 0 or not tracker.has_work(revision, compacted):
            return
        catch_up_cost = await self._run_charged_step()
        # On a busy member, catching up takes the whole balance, so a scan would never finish if it
        # only got the rest.
        allowance = max(self._budget.balance, catch_up_cost)
        while allowance > 0 and tracker.is_scanning:
            await asyncio.sleep(0)
            allowance -= await self._run_charged_step()

    async def _run_charged_step(self) -> float:
        started_at = self._cpu_time()
        await self._run_step()
        cost = self._cpu_time() - started_at
        self._budget.spend(cost)
        return cost

    async def _run_step(self) -> None:
        tracker = self._tracker
        try:
            tracker.process_new_writes(await tracker.files.get_recent_store())
            tracker.advance_scan(SCAN_STEP_SECONDS)
            tracker.sample_prefix_sizes_if_due()
        except Exception as error:
            log_failure(error, what="count of stored data")
            tracker.abort_scan()

    async def update_for_request(self) -> None:
        """Add all new writes, and run a scan if one is due, regardless of the budget. A long scan
        continues after the request, which is likely to be repeated. Raises EtcdError."""
        tracker, loop = self._tracker, asyncio.get_running_loop()
        await tracker.files.refresh()
        tracker.skip_first_scan_delay()
        await self._run_step()
        if not tracker.is_scanning:
            return
        self._requested_until = loop.time() + REQUESTED_SCAN_SECONDS
        if self._requested_scan is None or self._requested_scan.done():
            self._wait_until = loop.time() + SCAN_WAIT_SECONDS
            self._requested_scan = self._tasks.spawn(self._run_requested_scan())
        await asyncio.wait((self._requested_scan,), timeout=max(0, self._wait_until - loop.time()))

    async def _run_requested_scan(self) -> None:
        tracker, loop, is_cold = self._tracker, asyncio.get_running_loop(), False
        while tracker.is_scanning and loop.time() < self._requested_until:
            is_urgent = tracker.scanned_at is None or loop.time() < self._wait_until
            await asyncio.sleep(0 if is_urgent and not is_cold else RESCAN_STEP_DELAY_SECONDS)
            faults = count_major_faults()
            await self._run_step()
            is_cold = count_major_faults() > faults  # clients need the disk's operations more

    def close(self) -> None:
        """Stop a requested scan."""
        self._tasks.cancel()
