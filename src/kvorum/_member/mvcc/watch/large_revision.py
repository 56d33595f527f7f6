"""Encodes the events of a revision that cannot be read from history in one step."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from kvorum._common.step_timer import StepTimer
from kvorum._common.types import Revision
from kvorum._member.mvcc.store_reader import KeyChange
from kvorum._member.mvcc.watch.event_batch import EncodedWatchResponse
from kvorum._member.mvcc.watch.types import WatchLimits
from kvorum._member.mvcc.watch.watcher import Watcher
from kvorum._member.mvcc.watch.watcher_group import IdenticalWatcherBucket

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
        self.complete: dict[tuple[bytes, bytes | None, int], EncodedWatchResponse] = {}
        """The result, by key, end and flags, so that it also serves watchers whose sink was full
        in between."""
        self.queued_revs: set[int] = set()
        """Other revisions that are known to be large, and must wait for this one."""
        self.is_complete = False
        self.responses: dict[IdenticalWatcherBucket, EncodedWatchResponse] = {}
        for watcher in watchers:
            assert watcher.bucket is not None, f"watch {watcher.id} is in no group"
            self.responses[watcher.bucket] = EncodedWatchResponse(b"", [], rev)
        self._limits = limits
        self._slice_changes = 1  # grows if few ranges match
        self._size = 0

    def read_slice(self, history: Iterator[KeyChange]) -> list[KeyChange]:
        """Return the next changes of ``history``, which are none at the end."""
        changes: list[KeyChange] = []
        budget, timer = self._limits.slice_bytes, StepTimer()
        for change in history:
            changes.append(change)
            budget -= len(change[2])
            if budget <= 0 or len(changes) >= self._slice_changes or timer.is_over():
                break
        return changes

    def shorten_slice(self, changes: list[KeyChange]) -> None:
        """Read fewer of these changes next time, because their previous values took too long."""
        assert len(changes) > 1, "a single change is never too slow"
        self._slice_changes = len(changes) // 2

    def advance(self, changes: list[KeyChange], matches: int) -> None:
        """Continue after these changes, which have matched this many times. There are none at the
        end."""
        limits = self._limits
        if changes:
            self.position = changes[-1][0]
            fitting = len(changes) * limits.slice_matches // max(matches, 1)
            self._slice_changes = max(1, min(fitting, 2 * len(changes), limits.slice_changes))
            return
        self.is_complete = True
        for bucket, response in self.responses.items():
            if bucket.watchers:
                watched = bucket.watched_range
                self.complete[watched.key, watched.end, bucket.flags] = response
        self.responses = {}

    def find_response(self, watcher: Watcher) -> EncodedWatchResponse | None:
        return self.complete.get((watcher.key, watcher.end, watcher.flags))

    def add(self, bucket: IdenticalWatcherBucket, part: EncodedWatchResponse) -> None:
        """Add the events of one slice to the response of a bucket.

        If all responses together get too large, the larger half is left to another pass. If one
        is too large by itself, it is marked as ``is_too_large``.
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
        if self._size > self._limits.revision_bytes:
            by_size = sorted(self.responses, key=lambda other: self.responses[other].size)
            for largest in by_size[max(1, len(by_size) // 2) :]:
                self._size -= self.responses.pop(largest).size
