"""Keeps a compaction from canceling watchers that are behind through no fault of their clients.

So a watch that was up to date receives the events of a large delete, even if a compaction follows
at once. The compaction waits up to 30 seconds for the member to send them, but only two seconds for
clients to read them. The watch of a slower client ends as compacted.
"""

from __future__ import annotations

from kvorum._common.types import Revision
from kvorum._member.mvcc.watch.types import WatchStore
from kvorum._member.mvcc.watch.unsynced_watchers import UnsyncedWatchers
from kvorum._member.mvcc.watch.watcher import Watcher


class PostponedWatchers:
    """The watchers that were up to date until the hub left their events to later steps, for example
    those of a large delete.

    etcd would have sent these events before it applied a compaction. So until they have caught up,
    these watchers may read compacted history, as long as none of it has been deleted.
    `CompactionRunner` gives them a limited time for that.
    """

    def __init__(self, store: WatchStore) -> None:
        self._store = store
        self.watchers: set[Watcher] = set()

    @property
    def oldest_readable_rev(self) -> Revision:
        """The oldest revision that any watcher may read."""
        return self._store.intact_rev if self.watchers else self._store.compact_rev

    def find_needing(self, rev: int) -> list[Watcher]:
        """Return the watchers that would lose events or previous values to a compaction."""
        intact_rev = self._store.intact_rev
        return [watcher for watcher in self.watchers if intact_rev <= watcher.next_rev <= rev]

    def find_compacted(self, unsynced: UnsyncedWatchers, limit: int) -> list[Watcher]:
        """Return at most ``limit`` unsynced watchers that may not read their next revision."""
        compact_rev, intact_rev = self._store.compact_rev, self._store.intact_rev
        behind = unsynced.find_in_range(0, compact_rev - 1, limit=limit + len(self.watchers))
        compacted = [
            watcher
            for watcher in behind
            if watcher.next_rev < intact_rev or watcher not in self.watchers
        ]
        return compacted[:limit]
