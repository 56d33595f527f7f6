"""What a member continuously measures about itself and its connections."""

from __future__ import annotations

from collections import deque
from typing import Final

from kvorum._common.types import MemberID
from kvorum._member.ipc.sidecar_messages import ServerActivityReport
from kvorum._operations.sidecar.insight.fsync_latency import SLICE_SECONDS, FsyncLatencyTracker
from kvorum._operations.sidecar.insight.sidecar_context import SidecarContext

RATE_WINDOW_SECONDS: Final = 10
"""Rates are averages over this many seconds. Over a shorter time, they would fluctuate."""
LATENCY_WINDOW_SECONDS: Final = 20
"""Seconds. Older calls are not included in the current latency, and older disk reads are not
included in the rate that may explain this latency."""


class HealthTracker:
    """Tracks fsync latency, request rate, CPU usage, disk reads, and when each peer was last
    seen."""

    def __init__(self, context: SidecarContext) -> None:
        self.fsync_latency = FsyncLatencyTracker()
        self._context = context
        self._last_seen: dict[MemberID, float] = {}
        self._samples: deque[ServerActivityReport] = deque(maxlen=RATE_WINDOW_SECONDS + 1)
        self._fault_counts: deque[tuple[float, int]] = deque(maxlen=LATENCY_WINDOW_SECONDS + 1)
        """The time and the major faults of one report per second."""
        self._newest: ServerActivityReport | None = None

    def observe(self, report: ServerActivityReport) -> bool:
        """Record a report. Return whether a second has passed since this last returned true."""
        self._newest = report
        for seconds in report.fsync_durations:
            self.fsync_latency.observe(seconds)
        self._last_seen.update((MemberID(member_id), report.time) for member_id in report.heard)
        # The clock may have been set back.
        if self._samples and 0 <= report.time - self._samples[-1].time < 0.9 * SLICE_SECONDS:
            return False
        self._samples.append(report)
        self._fault_counts.append((report.time, report.major_faults))
        self.fsync_latency.rotate_histogram()
        return True

    def get_last_seen(self, member: MemberID) -> float | None:
        """Return the Unix time at which another member last sent anything, or None if it has not
        done so since this member started."""
        return self._last_seen.get(member)

    def mark_seen(self, member: MemberID) -> None:
        """Record that another member has just responded."""
        self._last_seen[member] = self._context.unix_time()

    def get_call_rate_and_cpu(self) -> tuple[float, float]:
        """Return the calls per second, and the share of one CPU core that the server process
        uses."""
        newest = self._newest
        if newest is None:
            return 0.0, 0.0
        oldest = self._samples[0]
        seconds = max(newest.time - oldest.time, 0.001)
        return (newest.calls - oldest.calls) / seconds, (newest.cpu - oldest.cpu) / seconds

    def get_disk_read_rate(self) -> float:
        """Return how many times per second the server's event loop waits for a read from disk."""
        if self._newest is None:
            return 0.0
        time, faults = self._fault_counts[0]
        return (self._newest.major_faults - faults) / max(self._newest.time - time, SLICE_SECONDS)
