"""Tests for the queue that tracks many call deadlines with a single timer."""

from __future__ import annotations

from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvorum._wire.http2.core.call_deadlines import CallDeadlineQueue


class FakeCall:
    def __init__(self) -> None:
        self.deadline = 0.0
        self.slot: set[Any] | None = None

    def expire(self) -> None: ...


@given(st.lists(st.tuples(st.floats(0, 100), st.floats(1e-9, 1e6)), max_size=30), st.floats(0, 1e6))
def test_calls_expire_within_tolerance_and_never_early(
    calls: list[tuple[float, float]], start: float
) -> None:
    timer_deadlines: list[float] = []
    deadlines = CallDeadlineQueue(timer_deadlines.append)
    pending = []
    for delay, timeout in calls:
        call = FakeCall()
        call.deadline = start + delay + timeout
        deadlines.add(call, start + delay, timeout)
        pending.append((call.deadline, timeout))
        assert min(timer_deadlines) <= min(due for due, _ in pending) * 1.017 + 0.006
    for due, timeout in sorted(pending):
        tolerance = max(0.0051, timeout * 0.017)
        expired = deadlines.pop_expired(due - 1e-6 * max(1.0, due))
        assert all(call.deadline < due for call in expired)
        deadlines.pop_expired(due + tolerance)
        assert deadlines.next_due is None or deadlines.next_due > due


def test_number_of_slots_is_limited_for_any_timeouts() -> None:
    deadlines = CallDeadlineQueue(lambda when: None)
    now = 1000.0
    for step in range(50_000):
        now += 0.02
        for timeout in (0.05, 1.0, 60.0, 86_400.0 * 365):
            call = FakeCall()
            deadlines.add(call, now, timeout)
            assert call.slot is not None
            call.slot.discard(call)
        if step % 100 == 0:
            assert deadlines.pop_expired(now) == []
    assert len(deadlines._slots) < 500


def test_timer_is_rescheduled_only_for_earlier_deadline() -> None:
    timer_deadlines: list[float] = []
    deadlines = CallDeadlineQueue(timer_deadlines.append)
    assert deadlines.next_due is None
    for timeout in (5.0, 6.0, 5.0, 1.0, 2.0, 0.5):
        call = FakeCall()
        call.deadline = 100.0 + timeout
        deadlines.add(call, 100.0, timeout)
    assert len(timer_deadlines) == 3
    assert timer_deadlines == sorted(timer_deadlines, reverse=True)
    assert deadlines.next_due == timer_deadlines[-1]
    expired = deadlines.pop_expired(101.1)
    assert sorted(call.deadline for call in expired) == [100.5, 101.0]
    assert deadlines.next_due == pytest.approx(102.0, rel=0.02)
