"""The operations that can come next, for a search that takes operations and puts them back.

This is Lowe's doubly linked list of calls and returns, ordered by time. Taking an operation unlinks
its call and its return. Putting operations back, the last one first, links them again where they
were. The operations that can come next are those whose call is before the first return::

    call 0, call 1, return 0, call 2, return 1, return 2        0 or 1 can come next
    call 1, call 2, return 1, return 2                          after taking 0: 1 or 2
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from itertools import pairwise


class UnlinearizedOperationList:
    """Operations by index. ``times`` contains their start and end times. Iterating yields the
    operations that can come next. ``removed_mask`` has one bit for each removed operation, and
    ``remaining`` counts the others."""

    def __init__(self, times: Sequence[tuple[float, float]]) -> None:
        self.removed_mask = 0
        self.remaining = len(times)
        self._ends = [end for _, end in times]
        # Node 2i + 1 is the call of operation i, 2i + 2 its return, and 0 the head of the list.
        # Calls come before returns of the same time: such operations overlap, and either can be
        # first.
        order = sorted(
            [(start, 0, 2 * i + 1) for i, (start, _) in enumerate(times)]
            + [(end, 1, 2 * i + 2) for i, (_, end) in enumerate(times)]
        )
        nodes = [0, *(node for _, _, node in order), 2 * len(times) + 1]
        self._tail = nodes[-1]
        self._next = [0] * len(nodes)
        self._prev = [0] * len(nodes)
        for before, after in pairwise(nodes):
            self._next[before], self._prev[after] = after, before

    def __iter__(self) -> Iterator[int]:
        node = self._next[0]
        while node & 1 and node != self._tail:
            yield node >> 1
            node = self._next[node]

    def get_earliest_end_time(self) -> float:
        """Return the time of the first remaining return. Whatever comes next has started by
        then."""
        node = self._next[0]
        while node & 1 and node != self._tail:
            node = self._next[node]
        return math.inf if node == self._tail else self._ends[(node >> 1) - 1]

    def remove(self, index: int) -> None:
        """Remove an operation from the list."""
        self.removed_mask |= 1 << index
        self.remaining -= 1
        for node in (2 * index + 1, 2 * index + 2):
            before, after = self._prev[node], self._next[node]
            assert self._next[before] == node, f"operation {index} was taken already"
            self._next[before], self._prev[after] = after, before

    def restore(self, index: int) -> None:
        """Undo the last `remove` that has not been undone yet. It must have been for this
        operation."""
        self.removed_mask &= ~(1 << index)
        self.remaining += 1
        for node in (2 * index + 2, 2 * index + 1):
            before, after = self._prev[node], self._next[node]
            assert self._next[before] == after, f"operation {index} was not taken last"
            self._next[before] = self._prev[after] = node
