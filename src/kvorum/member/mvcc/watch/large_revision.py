"""Encodes the events of a revision that is too large to be read from history in one step."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from kvorum.common.types import Revision
from kvorum.member.mvcc.store_reader import KeyChange
from kvorum.member.mvcc.watch.event_batch import EncodedWatchResponse
from kvorum.member.mvcc.watch.types import Watcher, WatchLimits
from kvorum.member.mvcc.watch.watcher_group import IdenticalWatcherBucket

_JOINED_BYTES: Final = 64 << 10
"""The events of a slice are joined if they are smaller than this, which halves their memory. Larger
ones stay apart, so that a response can be split into fragments between them."""


class LargeRevision:
    """One pass through the revision ``rev``, for the watchers that need it next.

    Clients receive all events of a revision in one response, so ``responses`` collects them for
    each bucket. A bucket that loses its last watcher is never used again, so a bucket that still
    exists at the end has seen every slice. ``position`` is the last change that was read.
    """

    def __init__(self, rev: Revision, watchers: list[Watcher], limits: WatchLimits) -> None:
        self.rev = rev
        self.position = b""
        self.queued_revs: set[int] = set()
        """Other revisions that are known to be large, and must wait for this one."""
        self.is_complete = False
        self.responses: dict[IdenticalWatcherBucket, EncodedWatchResponse] = {}
        for watcher in watchers:
            assert watcher.bucket is not None, f"watch {watcher.id} is in no group"
            self.responses[watcher.bucket] = EncodedWatchResponse(b"", [], rev)
        self._limits = limits
        self._size = 0

    def read_slice(self, history: Iterator[KeyChange]) -> list[KeyChange]:
        """Return the next changes of ``history``, which are none at the end."""
        changes: list[KeyChange] = []
        budget = self._limits.slice_bytes
        for change in history:
            changes.append(change)
            budget -= len(change[2])
            if budget <= 0 or len(changes) >= self._limits.slice_changes:
                break
        return changes

    def add(self, bucket: IdenticalWatcherBucket, part: EncodedWatchResponse) -> None:
        """Add the events of one slice to the response of a bucket.

        If all responses together get too large, the largest is left to another pass. If it is too
        large by itself, it is marked as ``is_too_large``.
        """
        response = self.responses.get(bucket)
        if response is None or response.is_too_large:
            return
        response.events += [b"".join(part.events)] if part.size < _JOINED_BYTES else part.events
        response.event_count += part.event_count
        response.size += part.size
        self._size += part.size
        if part.is_too_large or response.size > self._limits.revision_bytes:
            self._size -= response.size
            response.events, response.size, response.is_too_large = [], 0, True
        while self._size > self._limits.revision_bytes:
            largest = max(self.responses, key=lambda other: self.responses[other].size)
            self._size -= self.responses.pop(largest).size
