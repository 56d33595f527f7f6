"""Works out for how long a queue has had no worker. It never overstates that time."""

from __future__ import annotations

from collections.abc import Iterable
from typing import TYPE_CHECKING

from kvorum._operations.sidecar.insight.revision_authors import RevisionAuthorTracker

if TYPE_CHECKING:
    from kvorum._toolkit.survey.queue_reports import QueueReport


class UnservedQueues:
    """A compaction removes the traces of workers, so one may have been there up to its revision,
    unless the same task has been the oldest since an earlier count."""

    def __init__(self, authors: RevisionAuthorTracker) -> None:
        self._authors = authors
        self._last_served: dict[tuple[object, ...], int] = {}
        """The revisions of the last count, by queue and oldest task."""

    def add_ages(self, reports: Iterable[QueueReport], compacted: int, now: float) -> None:
        earlier, self._last_served = self._last_served, {}
        for queue, moments, served in reports:
            if served is None:
                if queue.workers or (queue.HasField("waiting") and not queue.waiting):
                    queue.unserved_age = 0
                continue
            if served:
                queue.last_worker_age = self._get_age(served, now)
            key = queue.prefix, queue.name, *moments
            served = self._last_served[key] = max(served, earlier.get(key, compacted))
            waited = max((self._get_age(one, now) - seconds for one, seconds in moments), default=0)
            queue.unserved_age = round(max(min(waited, self._get_age(served, now)), 0), 3)

    def _get_age(self, revision: int, now: float) -> float:
        """Return the seconds that have at least passed since a revision, or else since 1970."""
        if revision <= 0:
            return now
        time = self._authors.get_time_bound(revision)
        return 0 if time is None else round(max(now - time / 1000, 0), 3)
