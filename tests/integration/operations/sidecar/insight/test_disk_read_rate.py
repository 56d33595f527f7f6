"""Tests for the rate of disk reads that a member reports."""

from __future__ import annotations

from typing import Any, cast

from kvorum._member.ipc.sidecar_messages import ServerActivityReport
from kvorum._operations.sidecar.insight.health_tracker import LATENCY_WINDOW_SECONDS, HealthTracker


def make_report(time: float, faults: int) -> ServerActivityReport:
    fields: dict[str, Any] = dict.fromkeys(ServerActivityReport._fields, ())
    return ServerActivityReport(**fields)._replace(time=time, major_faults=faults)


def test_rate_covers_the_same_time_as_the_latency() -> None:
    tracker = HealthTracker(cast(Any, None))
    tracker.observe(make_report(0, 5000))
    assert tracker.get_disk_read_rate() == 0, "the reads of the start do not count"
    for second in range(1, LATENCY_WINDOW_SECONDS + 1):
        tracker.observe(make_report(second, 9000))
    assert tracker.get_disk_read_rate() == 4000 / LATENCY_WINDOW_SECONDS
    tracker.observe(make_report(LATENCY_WINDOW_SECONDS + 1, 9000))
    assert tracker.get_disk_read_rate() == 0
