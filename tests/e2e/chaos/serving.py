"""Which member served a watch, what befell it meanwhile, and what is known to be wrong with it."""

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
"""What was done to a member, and when, by the clock of the run."""

DUPLICATE_EVENTS_FIXED_IN: Final[EtcdVersion] = (3, 5, 8)
"""Up to etcd 3.5.7 a member on which a snapshot is installed sends the watches that were up to date
all over again what they had been sent since they began or last caught up: only those that lag
behind remember how far they have come. Mended in 3.5.8 ("etcd might send duplicated events to watch
clients", "Watch response traveling back in time when reconnecting member downloads snapshot from
the leader"). Its own kind seldom sends such a member a snapshot, as they keep 5,000 entries for
those who are late; ours do, and etcd 3.6, when they are told to keep fewer. The proof is
``tests/interop/test_old_watches.py``."""

PROGRESS_ORDER_FIXED_IN: Final[EtcdVersion] = (3, 5, 8)
"""Before, the notice that a client asks for goes to it past the events that wait to be sent, and
says that they have come (etcd-io/etcd#15220). The proof is ``tests/interop/test_old_watches.py``,
too."""

MAX_REPORTED_EVENTS: Final = 6
"""How much of a member's life a verdict tells."""


@dataclass(slots=True)
class WatchAttribution:
    """A member at work on one watch, from ``started_at`` until ``ended_at``.

    ``log_start`` and ``log_end`` are the sizes that the member's log then had.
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
        """How many snapshots were installed on it meanwhile, by its own word."""
        with self.log_path.open("rb") as log:
            log.seek(self.log_start)
            size = -1 if self.log_end is None else self.log_end - self.log_start
            return log.read(size).count(b'"applying snapshot"')

    def count_allowed_resends(self) -> int:
        """How often its release is known to go back in the watch: see `DUPLICATE_EVENTS_FIXED_IN`."""
        has_bug = not self.is_kvorum and self.release < DUPLICATE_EVENTS_FIXED_IN
        return self.count_installed_snapshots() if has_bug else 0

    def has_ordered_progress_notifications(self) -> bool:
        """Whether a notice that was asked for can be believed: see `PROGRESS_ORDER_FIXED_IN`."""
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
            f" snapshots installed on it meanwhile: {self.count_installed_snapshots()};"
            f" its last: {', '.join(recent) or 'nothing'}"
        )


def remove_resent_events(watch: Watch, max_resends: int) -> Watch:
    """The watch as if its member had not gone back so many times.

    Going back is to send again, in the same order and one after the other, what had come from some
    event on. Whatever comes again more often, in another order, or changed, stays.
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
            responses[-1] = replace(responses[-1], fragment=False)  # the last fragment is gone
    return replace(watch, responses=responses)


class _ResentEventDetector:
    """Tells events that come again from others, as they come."""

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
