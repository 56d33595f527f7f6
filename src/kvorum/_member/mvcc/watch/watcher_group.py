"""Finds the watchers for a change."""

from __future__ import annotations

from collections.abc import Sequence

from kvorum._member.mvcc.store_reader import KeyChange
from kvorum._member.mvcc.watch.interval_tree import IntervalMap
from kvorum._member.mvcc.watch.types import OPEN_END
from kvorum._member.mvcc.watch.watcher import Watcher


class WatchedRange:
    """A watched key or range, with its watchers.

    While a batch of changes is processed, ``pending`` contains the positions of the changes to this
    key or range, in order. Otherwise it is empty.
    """

    def __init__(self, key: bytes, end: bytes | None) -> None:
        self.key = key
        self.end = end
        self.buckets: list[IdenticalWatcherBucket] = []
        self.pending: list[int] = []

    def get_or_create_bucket(self, flags: int) -> IdenticalWatcherBucket:
        """Return the bucket of watchers with these ``flags``, creating it if necessary."""
        # A list is sufficient, because few ranges have more than one bucket.
        for bucket in self.buckets:
            if bucket.flags == flags:
                return bucket
        bucket = IdenticalWatcherBucket(self, flags)
        self.buckets.append(bucket)
        return bucket


class IdenticalWatcherBucket:
    """A bucket of watchers with the same range and options, which receive the same bytes.

    ``sent_rev`` is the hub's revision when they last received events.
    """

    def __init__(self, watched: WatchedRange, flags: int) -> None:
        self.watched_range = watched
        self.flags = flags
        # This is stored once per bucket, because there may be thousands of watchers.
        self.sent_rev = 0
        # The dict serves as an ordered set, so that watchers are served in the order in which they
        # were created.
        self.watchers: dict[Watcher, None] = {}


class WatcherGroup:
    """A set of watchers.

    A dict finds the watchers of a single key, and an interval map those of a range.
    """

    def __init__(self) -> None:
        self._keys: dict[bytes, WatchedRange] = {}
        self._ranges: dict[tuple[bytes, bytes], WatchedRange] = {}
        self._tree: IntervalMap[WatchedRange] = IntervalMap()
        self.size = 0

    def add(self, watcher: Watcher) -> None:
        """Add a watcher, which must not be in any group."""
        assert watcher.bucket is None, f"watch {watcher.id} is in a group already"
        bucket = self._get_or_create_range(watcher.key, watcher.end).get_or_create_bucket(
            watcher.flags
        )
        bucket.watchers[watcher] = None
        watcher.bucket = bucket
        self.size += 1

    def _get_or_create_range(self, key: bytes, end: bytes | None) -> WatchedRange:
        """Return the entry for a key (``end`` is None) or range, creating it if necessary."""
        watched = self._keys.get(key) if end is None else self._ranges.get((key, end))
        if watched is None:
            watched = WatchedRange(key, end)
            if end is None:
                self._keys[key] = watched
            else:
                self._ranges[key, end] = watched
                self._tree.add(key, end, watched)
        return watched

    def remove(self, watcher: Watcher) -> None:
        """Remove a watcher, and also its key or range if nobody else watches it."""
        bucket = watcher.bucket
        assert bucket is not None, f"watch {watcher.id} is in no group"
        del bucket.watchers[watcher]
        watcher.bucket = None
        self.size -= 1
        # Buckets and ranges are removed with their last watcher. Otherwise, clients could exhaust
        # memory with keys.
        if not bucket.watchers:
            bucket.watched_range.buckets.remove(bucket)
            if not bucket.watched_range.buckets:
                self._remove_range(bucket.watched_range)

    def _remove_range(self, watched: WatchedRange) -> None:
        """Remove a key or range that has no watchers left."""
        if watched.end is None:
            del self._keys[watched.key]
        else:
            del self._ranges[watched.key, watched.end]
            self._tree.remove(watched.key, watched.end)

    def watchers(self) -> list[Watcher]:
        """Return all watchers, starting with those of single keys, in the order in which their
        keys and ranges were first watched."""
        ranges = (*self._keys.values(), *self._ranges.values())
        return [w for watched in ranges for bucket in watched.buckets for w in bucket.watchers]

    def find_overlapping(self, first: bytes, last: bytes) -> list[Watcher]:
        """Return the watchers of any key from ``first`` to ``last``, inclusive."""
        ranges = [watched for key, watched in self._keys.items() if first <= key <= last]
        for (key, end), watched in self._ranges.items():
            if key <= last and (end == OPEN_END or first < end):
                ranges.append(watched)
        return [w for watched in ranges for bucket in watched.buckets for w in bucket.watchers]

    def match_changes(self, changes: Sequence[KeyChange]) -> list[WatchedRange]:
        """Set ``pending`` in every watched range that ``changes`` affects, and return these ranges.

        They are in the order of their first change. The caller must clear ``pending``.
        """
        matched: list[WatchedRange] = []
        find_by_key = self._keys.get
        # Look this up only once. A batch may have thousands of changes, and often nobody watches a
        # range.
        stab = self._tree.stab if self._ranges else None
        for i, change in enumerate(changes):
            key = change[1]
            watched = find_by_key(key)
            if watched is not None:
                if not watched.pending:
                    matched.append(watched)
                watched.pending.append(i)
            if stab is not None:
                for watched in stab(key):
                    if not watched.pending:
                        matched.append(watched)
                    watched.pending.append(i)
        return matched
