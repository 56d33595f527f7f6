"""A learner that makes no progress gives way, but one that is slow does not."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from kvorum._hosting.autocluster.membership_policy import LearnerProgress


@pytest.mark.parametrize(
    ("report", "stalls_at"),
    [
        pytest.param(lambda _: (0, 0), 20, id="it cannot start"),
        pytest.param(lambda now: (now % 5, 0), 25, id="it keeps starting over"),
        pytest.param(lambda now: (now, 0), None, id="it receives a byte per second"),
        pytest.param(lambda now: (0, now), None, id="it applies an entry per second"),
        pytest.param(lambda _: (1 << 30, 0), 532, id="it loads a gigabyte"),
    ],
)
def test_stall(report: Callable[[int], tuple[int, ...]], stalls_at: int | None) -> None:
    progress = LearnerProgress(0, 0, 0)
    for now in range(1000):
        progress = progress.update(report(now), now)
        assert progress.is_stalled(now) == (stalls_at is not None and now >= stalls_at)
