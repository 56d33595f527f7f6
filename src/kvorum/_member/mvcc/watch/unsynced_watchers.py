"""Watchers that are not up to date, and the slices of history with which they catch up."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from sortedcontainers import SortedList

from kvorum._common.step_timer import StepTimer
from kvorum._common.types import Revision
from kvorum._member.mvcc.store_reader import KeyChange
from kvorum._member.mvcc.watch.types import WatchLimits
from kvorum._member.mvcc.watch.watcher import Watcher
from kvorum._member.mvcc.watch.watcher_group import WatcherGroup


class WatchersByRevision:
    """Watchers sorted by ``next_rev``, which must not change while they are here."""

    def __init__(self) -> None:
        self._by_revision: dict[int, dict[Watcher, None]] = {}  # none of them is empty
        self._revisions = SortedList()
        self.size = 0

    def add(self, watcher: Watcher) -> None:
        watchers = self._by_revision.get(watcher.next_rev)
        if watchers is None:
            watchers = self._by_revision[watcher.next_rev] = {}
            self._revisions.add(watcher.next_rev)
        watchers[watcher] = None
        self.size += 1

    def remove(self, watcher: Watcher) -> None:
        watchers = self._by_revision[watcher.next_rev]
        del watchers[watcher]
        if not watchers:
            del self._by_revision[watcher.next_rev]
            self._revisions.remove(watcher.next_rev)
        self.size -= 1

    def min_revision(self) -> int:
        return int(self._revisions[0])

    def max_revision(self) -> int:
        return int(self._revisions[-1])

    def find_in_range(self, first: int, last: int, *, limit: int) -> list[Watcher]:
        """Return the watchers whose ``next_rev`` is in first..last, lowest first, at most
        ``limit``."""
        result: list[Watcher] = []
        for revision in self._revisions.irange(first, last):
            watchers = self._by_revision[revision]
            if len(result) + len(watchers) >= limit:
                result.extend(list(watchers)[: limit - len(result)])
                break
            result.extend(watchers)
        return result


class UnsyncedWatchers(WatchersByRevision):
    """Watchers that read history, each starting at its ``next_rev``.

    They advance together: each slice of history is read once for all watchers within it. Watchers
    that are further behind catch up with the others, so many clients that reconnect at the same
    time cost only a single pass. Every other slice serves the watchers that are furthest ahead, if
    they are within one slice of the current revision. A client that missed one second therefore
    does not wait for another that missed an hour.
    """

    def __init__(self) -> None:
        super().__init__()
        self.group = WatcherGroup()
        self._newest_first = False

    def add(self, watcher: Watcher) -> None:
        super().add(watcher)
        self.group.add(watcher)

    def remove(self, watcher: Watcher) -> None:
        super().remove(watcher)
        self.group.remove(watcher)

    def advance(self, watcher: Watcher, next_rev: int) -> None:
        """Make a watcher continue from ``next_rev``."""
        assert next_rev > watcher.next_rev, f"from {watcher.next_rev} back to {next_rev}"
        # The watcher is found by its revision, so it must be removed before that changes.
        super().remove(watcher)
        watcher.next_rev = next_rev
        super().add(watcher)

    def choose_start_revision(self, current_rev: int, slice_size: int) -> int:
        """Return the revision at which the next slice must start.

        ``current_rev`` is the hub's revision. ``slice_size`` is the number of changes in a slice,
        and therefore roughly the number of its revisions.
        """
        # Alternate between the two ends. Otherwise, a constant stream of new watchers could prevent
        # those far behind from catching up.
        self._newest_first = not self._newest_first
        if self._newest_first:
            highest = self.max_revision()
            if highest > current_rev - slice_size:
                return highest
        return self.min_revision()


def measure_in_slices(changes: Sequence[KeyChange], limits: WatchLimits) -> float:
    """Return how many slices of history these changes fill."""
    size = sum(len(change[2]) for change in changes)
    return max(len(changes) / limits.slice_changes, size / limits.slice_bytes)


def read_history_slice(
    history: Iterator[KeyChange], last: Revision, limits: WatchLimits
) -> tuple[list[KeyChange], Revision]:
    """Read the first changes of ``history``, up to the limits, but only complete revisions.

    Returns them with the last revision that they cover, which is ``last`` if everything was read.
    It stops before a revision that is too large for one step, or too slow to read from the disk,
    even if that is the first.
    """
    changes: list[KeyChange] = []
    budget, final_rev, timer = limits.slice_bytes, b"", StepTimer()
    for change in history:
        # Clients receive all events of a revision in one response, so revisions must not be split.
        if final_rev and change[0][:8] != final_rev:
            return changes, Revision(int.from_bytes(final_rev, "big"))
        changes.append(change)
        budget -= len(change[2])
        is_late = len(changes) > 1 and timer.is_over()
        if is_late or budget <= 0 or len(changes) >= limits.slice_changes:
            final_rev = change[0][:8]
            steps = limits.step_slices
            if (
                is_late
                or budget <= -steps * limits.slice_bytes
                or len(changes) > steps * limits.slice_changes
            ):
                earlier = [other for other in changes if other[0] < final_rev]
                return earlier, Revision(int.from_bytes(final_rev, "big") - 1)
    return changes, last
