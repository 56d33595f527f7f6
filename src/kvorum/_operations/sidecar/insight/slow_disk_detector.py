"""The events about a disk that becomes slow, or fast again."""

from __future__ import annotations

from typing import Final

from kvorum._operations.sidecar.insight.event_log import (
    SEVERITY_OK,
    SEVERITY_WARNING,
    ClusterEventLog,
    ClusterEventRecord,
)
from kvorum._operations.sidecar.insight.fsync_latency import FsyncLatencyTracker
from kvorum._operations.sidecar.insight.rules.thresholds import SLOW_FSYNC_SECONDS
from kvorum._operations.sidecar.insight.sidecar_context import SidecarContext

FAST_POLLS_TO_RECOVER: Final = 30
"""A disk counts as fast again after half a minute without a slow sync."""


class SlowDiskDetector:
    """Records when the disk with this member's log becomes slow, and when it is fast again. The
    owner calls `poll` every second."""

    def __init__(
        self, context: SidecarContext, fsync_latency: FsyncLatencyTracker, events: ClusterEventLog
    ) -> None:
        self._context, self._fsync_latency, self._events = context, fsync_latency, events
        self._baseline_seconds = 0.0
        self._was_slow = False
        self._fast_polls = 0
        self._slow_since: float | None = None

    def poll(self) -> None:
        seconds = self._fsync_latency.get_recent_quantile(0.99)
        if seconds is None:
            return
        is_slow, was_slow = seconds >= SLOW_FSYNC_SECONDS, self._was_slow
        self._was_slow = is_slow
        self._fast_polls = 0 if is_slow else self._fast_polls + 1
        if self._slow_since is None:
            if not is_slow:
                self._baseline_seconds = seconds
            # Ignore a disk that is slow only for a moment.
            elif was_slow:
                self._slow_since = self._context.unix_time()
                self._record_event(
                    f"rose from {_format_ms(self._baseline_seconds)} to {_format_ms(seconds)}",
                    SEVERITY_WARNING,
                )
        elif self._fast_polls >= FAST_POLLS_TO_RECOVER:
            self._slow_since = None
            self._record_event(f"is back to {_format_ms(seconds)}", SEVERITY_OK)

    def _record_event(self, description: str, severity: int) -> None:
        name, now = self._context.config.name, self._context.unix_time()
        text = f"{name}'s log sync time {description}"
        self._events.record(
            ClusterEventRecord(now, text, f"disk {name} {now}", severity=severity, member=name)
        )


def _format_ms(seconds: float) -> str:
    return f"{seconds * 1000:.0f} ms"
