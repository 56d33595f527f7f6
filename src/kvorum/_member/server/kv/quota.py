"""The quota of the backend (``--quota-backend-bytes``), which decides whether a request still
fits."""

from __future__ import annotations

from typing import Final, Protocol

from kvorum._member.server.kv.request_types import KvRequest, PutOp, TxnElse, TxnEnd, TxnIf

DEFAULT_QUOTA_BYTES: Final = 2 * 1024**3
KEY_OVERHEAD_BYTES: Final = 256
"""Bytes that etcd adds to the size of each key and value."""
LEASE_COST_BYTES: Final = 64

# This exceeds what a single batch of requests can write.
_HEADROOM_BYTES: Final = 64 * 1024 * 1024


class SizedBackend(Protocol):
    @property
    def uncommitted_bytes(self) -> int:
        """Bytes that were written, but are not yet included in `size`."""

    def size(self) -> int: ...


class BackendQuota:
    """Compares the size of the backend, plus the cost of a request, with the limit.

    ``configured`` is ``--quota-backend-bytes``: 0 means the default of 2 GiB, and a negative number
    means no limit. ``limit`` is the same, unless the disk needs space for a large index.

    ``has_headroom`` is true while even a whole batch of requests could not reach the limit, so that
    the cost of individual requests does not matter. The owner calls `update_headroom` after each
    applied batch, and `refresh_size` after each commit, because only commits change the size of the
    file.
    """

    def __init__(self, backend: SizedBackend, limit: int) -> None:
        self._backend = backend
        self.set_limit(limit)

    def set_limit(self, limit: int) -> None:
        self.limit = self.configured = DEFAULT_QUOTA_BYTES if limit == 0 else limit
        self.refresh_size()

    @property
    def is_reduced(self) -> bool:
        return self.limit < self.configured

    def refresh_size(self) -> None:
        """Update the size of the backend after a commit."""
        self._size = self._backend.size()
        self.update_headroom()

    def update_headroom(self) -> None:
        """Update `has_headroom` after entries were applied."""
        self.has_headroom = self.limit < 0 or self._get_used_bytes() + _HEADROOM_BYTES < self.limit

    def _get_used_bytes(self) -> int:
        # Without the second part, everything written between two commits would be free.
        return self._size + self._backend.uncommitted_bytes

    def allows(self, cost: int) -> bool:
        """Whether a request of this cost fits. A request without cost is always allowed, because
        deletes must be possible when the quota is used up."""
        return self.has_headroom or cost == 0 or self._get_used_bytes() + cost < self.limit


def compute_quota_cost(request: KvRequest) -> int:
    """Return the cost of a request, in bytes. For each transaction in it, the more expensive branch
    counts, as in etcd."""
    # For each transaction around the current one: the cost of its first branch, and that of its
    # current branch so far.
    stack: list[tuple[int, int]] = []
    then_cost = cost = 0
    for step in request.steps:
        if isinstance(step, PutOp):
            cost += KEY_OVERHEAD_BYTES + len(step.key) + len(step.value)
        elif isinstance(step, TxnIf):
            stack.append((then_cost, cost))
            cost = 0
        elif isinstance(step, TxnElse):
            then_cost, cost = cost, 0
        elif isinstance(step, TxnEnd):
            max_cost = max(then_cost, cost)
            then_cost, cost = stack.pop()
            cost += max_cost
    return cost
