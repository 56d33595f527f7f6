"""Check the lease deadline queue against a dict-based model."""

from __future__ import annotations

import random

import pytest

from kvorum._common.types import LeaseID
from kvorum._member.lease.expiry_queue import STALE_ENTRY_ALLOWANCE, LeaseDeadlineQueue

A, B, C = LeaseID(1), LeaseID(2), LeaseID(3)


def pop_all_due(queue: LeaseDeadlineQueue, now: float) -> list[LeaseID]:
    ids = []
    while (id := queue.pop_due(now)) is not None:
        ids.append(id)
    return ids


@pytest.mark.parametrize("operation", ["postpone", "discard"])
def test_stale_heap_entries_are_bounded(operation: str) -> None:
    queue = LeaseDeadlineQueue()
    for n in range(5000):
        queue.set(LeaseID(n % 10 if operation == "postpone" else n), 1e9 + n)
        if operation == "discard" and n >= 10:
            queue.discard(LeaseID(n - 10))
        assert len(queue._heap) <= 2 * len(queue) + STALE_ENTRY_ALLOWANCE
    assert len(queue) == 10


@pytest.mark.parametrize("seed", range(5))
def test_queue_matches_dict_model(seed: int) -> None:
    rng = random.Random(seed)
    queue, deadlines = LeaseDeadlineQueue(), dict[LeaseID, float]()
    now = 0.0
    for _ in range(3000):
        id, roll = LeaseID(rng.randrange(40)), rng.random()
        if roll < 0.5:
            deadlines[id] = now + rng.randrange(50)
            queue.set(id, deadlines[id])
        elif roll < 0.7:
            deadlines.pop(id, None)
            queue.discard(id)
        else:
            now += rng.randrange(3)
            due = sorted((deadline, id) for id, deadline in deadlines.items() if deadline <= now)
            assert pop_all_due(queue, now) == [id for _, id in due]
            for _, id in due:
                del deadlines[id]
        assert len(queue) == len(deadlines)
        assert len(queue._heap) <= 2 * len(queue) + STALE_ENTRY_ALLOWANCE
