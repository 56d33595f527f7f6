"""Tracks the store's revision, and notices when a restore has set it back."""

from __future__ import annotations

from math import inf
from typing import Any

from kvorum._wire.pb import etcdserverpb as pb


class Timeline:
    """The revisions that a client has seen since the last restore that it knows of.

    A request records its revision in the timeline in which it was sent. So a late response from
    before a restore does not affect the next timeline.
    """

    __slots__ = ("_revisions", "_successors", "confirmed_at", "lost_revision")

    def __init__(self, lost_revision: int = 0) -> None:
        self.lost_revision = lost_revision
        """The newest revision of all earlier timelines."""
        self.confirmed_at = -inf
        """When a response last had the newest revision, on the monotonic clock."""
        self._revisions = {0}
        """The newest revision, and older ones that `record` is about to remove."""
        self._successors: list[Timeline] = []
        """Several threads may notice a restore at once. All of them use the first one's result."""

    @property
    def has_ended(self) -> bool:
        return bool(self._successors)

    def end(self, revision: int) -> Timeline:
        """Record that the store has gone back to this revision, and return the next timeline."""
        self._successors.append(Timeline(max(self.revision, self.lost_revision)))
        self._successors[0].record(revision)
        return self._successors[0]

    @property
    def revision(self) -> int:
        """The newest revision in any response."""
        return max(self._revisions.copy())

    def record(self, revision: int) -> None:
        """Record the revision of a response. Without the GIL, a thread that compares and assigns a
        number could overwrite a newer one, and a lock could stay locked in a fork."""
        revisions = self._revisions
        if revision not in revisions:
            revisions.add(revision)
            revisions.difference_update(sorted(revisions.copy())[:-1])


def is_linearizable(request: Any) -> bool:
    """Whether the response is certain to include every revision from before the request. Only
    requests for keys guarantee that, and not a transaction without operations, which etcd treats as
    a serializable read."""
    if isinstance(request, pb.RangeRequest):
        return not request.serializable
    if isinstance(request, pb.TxnRequest):
        ops = (*request.success, *request.failure)
        return any(is_linearizable(value) for op in ops for _, value in op.ListFields())
    return isinstance(request, pb.PutRequest | pb.DeleteRangeRequest)
