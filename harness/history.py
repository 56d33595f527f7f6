"""Records and checks what clients saw. The crash tests, the chaos tests and the corruption matrix
all use this, so a check that is added here applies to each of them."""

from __future__ import annotations

import time
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from itertools import chain, groupby
from typing import Final

from harness.porcupine import RecordedHistory, SecondOpinionError, check_with_both_checkers
from kvorum._wire.pb import etcdserverpb as pb
from kvorum.testing.history import Event, Get, Operation, Request, is_key_in_range
from kvorum.testing.kv_model import KeyspaceState
from kvorum.testing.linearizability import SearchLimitExceededError
from kvorum.testing.watch_guarantees import (
    PREV_KV_MISMATCH_TEXT,
    EventsByRevision,
    Watch,
    check_watches,
)
from sim.history_proto_conversion import convert_key_value, decode_response
from sim.request_generator import drop_trailing_fragments

KEY_BOUNDS: Final = (b"k", b"k~")
"""A watch that covers both of these must cover all keys that the clients write."""

WatchSeries = Sequence[Watch]
"""The watches of one watcher, each of which continues the one before it."""


@dataclass
class History:
    """The operations of all clients since the state ``initial``. Any thread can add to it."""

    initial: KeyspaceState = field(default_factory=KeyspaceState)
    operations: list[Operation] = field(default_factory=list)

    def add(self, operation: Operation) -> None:
        self.operations.append(operation)

    def record(self, client: str, request: Request, start: float, response: bytes) -> Operation:
        """Add a call that has just succeeded. ``start`` is from `time.monotonic`."""
        end = time.monotonic()
        operation = Operation(client, request, start, end, decode_response(request, response))
        self.add(operation)
        return operation

    def record_unknown(self, client: str, request: Request, start: float) -> None:
        """Add a call that has failed, but may still take effect."""
        if not isinstance(request, Get):
            self.add(Operation(client, request, start, time.monotonic()))

    def find_violations(
        self, watchers: Sequence[WatchSeries], until: int, *, compacted: bool = False
    ) -> list[str]:
        """Check linearizability with both checkers, and the guarantees of the watches.

        The watchers must have had time to reach the revision ``until``. Set ``compacted`` if
        revisions of this history were compacted. A violation by a watch starts with "watch NAME ".
        """
        watches = list(chain(*watchers))
        events = [event for watch in watches for event in watch.events()]
        applied = _collect_complete_revisions(watches)
        try:
            result = check_with_both_checkers(
                RecordedHistory(self.operations, self.initial, events, applied)
            )
        except SearchLimitExceededError as error:
            return [f"the history could not be checked: {error}"]
        except SecondOpinionError as error:
            return [str(error)]
        if not result.ok:
            return [result.explanation]
        violations = [
            str(violation)
            for violation in check_watches(watches, result.events)
            # An event's prev_kv may have been compacted by the time the event is sent.
            if not (compacted and PREV_KV_MISMATCH_TEXT in violation.description)
        ]
        for series in watchers:
            violations += _check_caught_up(series, result.events, until)
        return violations


def convert_state(response: pb.RangeResponse) -> KeyspaceState:
    """Return the state in the response to a read of all keys."""
    pairs = {kv.key: convert_key_value(kv) for kv in response.kvs}
    return KeyspaceState(response.header.revision, pairs)


def _check_caught_up(series: WatchSeries, writes: EventsByRevision, until: int) -> list[str]:
    reached, last = max(watch.get_last_revision() for watch in series), series[-1]
    for event in chain(*writes.values()):
        if reached < event.kv.mod <= until and last.matches_event(event):
            return [f"watch {last.name} stopped at revision {reached} and missed {event}"]
    return []


def _collect_complete_revisions(watches: Sequence[Watch]) -> EventsByRevision:
    """Return the events for each revision that was received in full by a watch on all keys.

    After many rounds, hundreds of requests have an unknown outcome. If the checker saw only some of
    a revision's events, it could wrongly match them to one of these requests, and assume that the
    request's other writes had happened too.
    """
    return group_events_by_revision(
        [
            replace(watch, responses=drop_trailing_fragments(watch.responses))
            for watch in watches
            if all(is_key_in_range(key, watch.key, watch.end) for key in KEY_BOUNDS)
        ]
    )


def group_events_by_revision(watches: Sequence[Watch]) -> dict[int, tuple[Event, ...]]:
    """Merge the events from all watches, remove duplicates, and group the events by revision. Each
    group is sorted by key."""
    unique = {(event.kv.mod, event.kv.key): event for watch in watches for event in watch.events()}
    ordered = sorted(unique.items())
    return {
        revision: tuple(event for _, event in group)
        for revision, group in groupby(ordered, key=lambda item: item[0][0])
    }
