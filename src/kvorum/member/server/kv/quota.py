"""The quota of the backend (``--quota-backend-bytes``), which decides whether a request still
fits."""

from __future__ import annotations

from typing import Final, Protocol

from kvorum.common.pb import etcdserverpb as pb
from kvorum.member.server.kv.operations import ELSE, END, PUT, TXN, Steps
from kvorum.member.server.kv.puts import PlainPut

DEFAULT_QUOTA: Final = 2 * 1024**3
KEY_OVERHEAD: Final = 256
"""Bytes that etcd adds to the size of each key and value."""
LEASE_COST: Final = 64

# More than one batch of requests can write.
_AMPLE: Final = 64 * 1024 * 1024


class Sized(Protocol):
    @property
    def uncommitted(self) -> int:
        """Bytes that were written, but are not yet included in `size`."""

    def size(self) -> int: ...


class Quota:
    """Compares the size of the backend, plus the cost of a request, with the limit.

    ``limit`` is ``--quota-backend-bytes``: 0 means the default of 2 GiB, and a negative number
    means no limit. ``ample`` is true while even a whole batch of requests could not reach the
    limit, so that the cost of individual requests does not matter. The owner calls `recheck` after
    each applied batch, and `refresh` after each commit, because only commits change the size of the
    file.
    """

    def __init__(self, backend: Sized, limit: int) -> None:
        self._backend = backend
        self.limit = DEFAULT_QUOTA if limit == 0 else limit
        self.refresh()

    def refresh(self) -> None:
        """Update the size of the backend after a commit."""
        self._size = self._backend.size()
        self.recheck()

    def recheck(self) -> None:
        """Update `ample` after entries were applied."""
        self.ample = self.limit < 0 or self._used() + _AMPLE < self.limit

    def _used(self) -> int:
        # Without the second part, everything written between two commits would be free.
        return self._size + self._backend.uncommitted

    def allows(self, cost: int) -> bool:
        """Whether a request of this cost fits. A request without cost is always allowed, because
        deletes must be possible when the quota is used up."""
        return self.ample or cost == 0 or self._used() + cost < self.limit


def put_cost(put: PlainPut | pb.PutRequest) -> int:
    """Return the cost of a put, in bytes."""
    return KEY_OVERHEAD + len(put.key) + len(put.value)


def txn_cost(steps: Steps) -> int:
    """Return the cost of a transaction, in bytes. For each transaction in it, the more expensive
    branch counts, as in etcd."""
    # For each transaction around the current one: the cost of its first branch, and that of its
    # current branch so far.
    outer: list[tuple[int, int]] = []
    first = cost = 0
    for kind, request, _ in steps:
        if kind == PUT:
            cost += put_cost(request)
        elif kind == TXN:
            outer.append((first, cost))
            cost = 0
        elif kind == ELSE:
            first, cost = cost, 0
        elif kind == END:
            dearer = max(first, cost)
            first, cost = outer.pop()
            cost += dearer
    return cost
