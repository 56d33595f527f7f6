"""Records which member served each watch. The checks use this information to explain failures and
to allow for known etcd bugs."""

from __future__ import annotations

import math
import time
from collections import deque
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final

from kvorum.testing.history import Event
from kvorum.testing.watch_guarantees import Response, Watch

EtcdVersion = tuple[int, int, int]
LifecycleLog = deque[tuple[float, str]]
"""A log of what the test did to a member, as (monotonic time, description) pairs."""

DUPLICATE_EVENTS_FIXED_IN: Final[EtcdVersion] = (3, 5, 8)
"""The etcd release that fixed duplicate watch events after a snapshot is installed.

Before 3.5.8, only unsynced watchers track their progress. When a member installs a snapshot, each
synced watcher therefore receives a second copy of every event since the watcher was created or last
caught up. etcd describes the bug as "etcd might send duplicated events to watch clients" and "Watch
response traveling back in time when reconnecting member downloads snapshot from the leader".

An etcd 3.5 leader rarely triggers the bug, because it keeps 5,000 entries for slow followers and
seldom needs to send a snapshot. Kvorum and etcd 3.6 leaders trigger the bug if they are configured
to keep fewer entries. See ``tests/interop/test_old_etcd_watch_bugs.py`` for a reproduction.
"""

PROGRESS_ORDER_FIXED_IN: Final[EtcdVersion] = (3, 5, 8)
"""Before this release, the response to a progress request can overtake queued events, so the client
wrongly concludes that it is up to date (etcd-io/etcd#15220). See
``tests/interop/test_old_etcd_watch_bugs.py`` for a reproduction."""

MAX_REPORTED_EVENTS: Final = 6
"""The number of recent lifecycle events that a failure report shows for a member."""


@dataclass(slots=True)
class WatchServingMember:
    """The member that served a watch from ``started_at`` until ``ended_at``.

    ``log_start`` and ``log_end`` are the sizes of the member's log file at those times.
    """

    member: str
    release: EtcdVersion
    is_kvorum: bool
    log_path: Path
    lifecycle: LifecycleLog
    started_at: float
    log_start: int = 0
    ended_at: float = math.inf
    log_end: int | None = None

    def close(self) -> None:
        self.ended_at, self.log_end = time.monotonic(), self.log_path.stat().st_size

    def count_installed_snapshots(self) -> int:
        """Return how many snapshots the member installed during the watch, according to its log."""
        with self.log_path.open("rb") as log:
            log.seek(self.log_start)
            size = -1 if self.log_end is None else self.log_end - self.log_start
            return log.read(size).count(b'"applying snapshot"')

    def count_allowed_resends(self) -> int:
        """Return how many times the member may have resent events. See
        `DUPLICATE_EVENTS_FIXED_IN`."""
        has_bug = not self.is_kvorum and self.release < DUPLICATE_EVENTS_FIXED_IN
        return self.count_installed_snapshots() if has_bug else 0

    def has_ordered_progress_notifications(self) -> bool:
        """Return whether the member's responses to progress requests can be trusted. See
        `PROGRESS_ORDER_FIXED_IN`."""
        return self.is_kvorum or self.release >= PROGRESS_ORDER_FIXED_IN

    def __str__(self) -> str:
        server = "Kvorum" if self.is_kvorum else "etcd " + ".".join(map(str, self.release))
        recent = [
            f"{timestamp:.2f} {event}"
            for timestamp, event in self.lifecycle
            if timestamp <= self.ended_at
        ][-MAX_REPORTED_EVENTS:]
        return (
            f"{self.member} ({server}) from {self.started_at:.2f} to {self.ended_at:.2f};"
            f" snapshots installed during the watch: {self.count_installed_snapshots()};"
            f" recent events: {', '.join(recent) or 'none'}"
        )


def remove_resent_events(watch: Watch, max_resends: int) -> Watch:
    """Return the watch without the events that the server resent.

    In a resend, the server repeats a run of earlier events in their original order. Up to
    ``max_resends`` such runs are removed. Any further duplicates are kept so that the checker
    reports them, as are duplicates that are out of order or differ from the original event.
    """
    if not max_resends:
        return watch
    detector = _ResentEventDetector(max_resends)
    responses: list[Response] = []
    for response in watch.responses:
        events = tuple(
            event for event in response.events if not detector.is_allowed_duplicate(event)
        )
        if events or not response.events:
            responses.append(replace(response, events=events))
        elif responses and responses[-1].fragment and not response.fragment:
            # The final fragment was dropped, so the previous fragment now ends the response.
            responses[-1] = replace(responses[-1], fragment=False)
    return replace(watch, responses=responses)


class _ResentEventDetector:
    """Recognizes resent events in a stream of watch events."""

    def __init__(self, max_resends: int) -> None:
        self._remaining_resends = max_resends
        self._positions: dict[tuple[object, ...], int] = {}
        self._last_position = -1

    def is_allowed_duplicate(self, event: Event) -> bool:
        identity = (event.kind, event.kv)
        is_duplicate = identity in self._positions
        position = self._positions.setdefault(identity, len(self._positions))
        if is_duplicate and position != self._last_position + 1:
            self._remaining_resends -= 1
        self._last_position = position
        return is_duplicate and self._remaining_resends >= 0
