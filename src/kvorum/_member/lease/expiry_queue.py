"""A priority queue of lease deadlines, for expiry and checkpoints."""

from __future__ import annotations

from heapq import heapify, heappop, heappush
from math import inf
from typing import Final

from kvorum._common.types import LeaseID

STALE_ENTRY_ALLOWANCE: Final = 64
"""This many outdated entries are always allowed, so that a small queue is not rebuilt
constantly."""


class LeaseDeadlineQueue:
    """Lease IDs sorted by time, in seconds. Each ID has at most one time.

    This is a heap in which the previous times of an ID remain as outdated entries, because removing
    them would require a search. They are dropped when they reach the top, or all together when they
    make up more than half of the heap.
    """

    def __init__(self) -> None:
        self._deadlines: dict[LeaseID, float] = {}
        self._heap: list[tuple[float, LeaseID]] = []

    def __len__(self) -> int:
        return len(self._deadlines)

    def get(self, id: LeaseID) -> float | None:
        return self._deadlines.get(id)

    def get_earliest(self) -> float:
        """Return a time before which nothing is due."""
        return self._heap[0][0] if self._heap else inf

    def set(self, id: LeaseID, deadline: float) -> None:
        """Set the time of an ID, replacing its previous one."""
        self._deadlines[id] = deadline
        heappush(self._heap, (deadline, id))
        assert len(self._heap) >= len(self._deadlines), (len(self._heap), len(self._deadlines))
        if len(self._heap) > 2 * len(self._deadlines) + STALE_ENTRY_ALLOWANCE:
            self._rebuild_heap()

    def discard(self, id: LeaseID) -> None:
        """Remove an ID if it is in the queue."""
        if (
            self._deadlines.pop(id, None) is not None
            and len(self._heap) > 2 * len(self._deadlines) + STALE_ENTRY_ALLOWANCE
        ):
            self._rebuild_heap()

    def pop_due(self, now: float) -> LeaseID | None:
        """Remove and return the ID with the earliest time, unless that is after ``now``."""
        heap, deadlines = self._heap, self._deadlines
        while heap and heap[0][0] <= now:
            deadline, id = heappop(heap)
            if deadlines.get(id) == deadline:  # otherwise, this is an outdated entry
                del deadlines[id]
                return id
        return None

    def reset(self, deadlines: dict[LeaseID, float] | None = None) -> None:
        """Replace everything with ``deadlines``. The queue keeps and modifies this dict."""
        self._deadlines = {} if deadlines is None else deadlines
        self._rebuild_heap()

    def _rebuild_heap(self) -> None:
        self._heap = [(deadline, id) for id, deadline in self._deadlines.items()]
        heapify(self._heap)
