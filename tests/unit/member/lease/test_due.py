"""The queue of times, against a plain dict."""

from __future__ import annotations

import random

import pytest

from kvorum.common.types import LeaseID
from kvorum.member.lease.due import SLACK, DueQueue

A, B, C = LeaseID(1), LeaseID(2), LeaseID(3)


def all_due(queue: DueQueue, now: float) -> list[LeaseID]:
    found = []
    while (id := queue.pop(now)) is not None:
        found.append(id)
    return found


@pytest.mark.parametrize("how", ["put off", "discard"])
def test_outdated_entries_are_bounded(how: str) -> None:
    queue = DueQueue()
    for n in range(5000):
        queue.set(LeaseID(n % 10 if how == "put off" else n), 1e9 + n)
        if how == "discard" and n >= 10:
            queue.discard(LeaseID(n - 10))
        assert len(queue._heap) <= 2 * len(queue) + SLACK
    assert len(queue) == 10


@pytest.mark.parametrize("seed", range(5))
def test_agrees_with_a_dict(seed: int) -> None:
    rng = random.Random(seed)
    queue, known = DueQueue(), dict[LeaseID, float]()
    now = 0.0
    for _ in range(3000):
        id, act = LeaseID(rng.randrange(40)), rng.random()
        if act < 0.5:
            known[id] = now + rng.randrange(50)
            queue.set(id, known[id])
        elif act < 0.7:
            known.pop(id, None)
            queue.discard(id)
        else:
            now += rng.randrange(3)
            due = sorted((at, id) for id, at in known.items() if at <= now)
            assert all_due(queue, now) == [id for _, id in due]
            for _, id in due:
                del known[id]
        assert len(queue) == len(known)
        assert len(queue._heap) <= 2 * len(queue) + SLACK
