"""Checks linearizability and watch guarantees once the cluster is healed and idle."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from itertools import groupby
from typing import Final

from kvorum.testing.history import Event, is_key_in_range
from kvorum.testing.kv_model import KeyspaceState
from kvorum.testing.linearizability import SearchLimitExceededError
from kvorum.testing.watch_guarantees import (
    PREV_KV_MISMATCH_TEXT,
    EventsByRevision,
    Watch,
    check_watches,
)
from sim.request_generator import (
    drop_trailing_fragments,
)
from tests.e2e.chaos.resuming_watcher import ResumingWatcher
from tests.e2e.chaos.watch_attribution import remove_resent_events
from tests.e2e.chaos.workload_clients import OperationHistory
from tests.harness.porcupine import RecordedHistory, SecondOpinionError, check_with_both_checkers

KEY_BOUNDS: Final = (b"k", b"k~")
"""All keys that clients write lie between these bounds."""


def find_history_violations(
    history: OperationHistory,
    watchers: Sequence[ResumingWatcher],
    initial: KeyspaceState,
    revision: int,
    *,
    compacted: bool,
) -> list[str]:
    """Check the responses that clients and watchers received, and return any violations.

    Before calling this, give all watchers time to reach ``revision``. Set ``compacted`` if the run
    included compactions.
    """
    watches = [
        remove_tolerated_duplicates(watcher, watch)
        for watcher in watchers
        for watch in watcher.watches
    ]
    events = [event for watch in watches for event in watch.events()]
    applied = collect_complete_revisions(watches)
    recorded = RecordedHistory(history.operations, initial, events, applied)
    try:
        result = check_with_both_checkers(recorded)
    except SearchLimitExceededError as error:
        return [f"the history could not be checked: {error}"]
    except SecondOpinionError as error:
        return [str(error)]
    if not result.ok:
        return [result.explanation]
    violations = [
        violation
        for violation in check_watches(watches, result.events)
        # An event's prev_kv may have been compacted by the time the event is sent.
        if not (
            compacted
            and violation.guarantee == "faithful"
            and PREV_KV_MISMATCH_TEXT in violation.description
        )
    ]
    messages = [str(violation) for violation in violations]
    failed_watches = {violation.watch for violation in violations}
    for watcher in watchers:
        reached = watcher.get_reached_revision()
        missing = [
            event
            for event_revision, revision_events in result.events.items()
            if reached < event_revision <= revision
            for event in revision_events
            if watcher.current_watch.matches_event(event)
        ]
        if missing:
            messages.append(f"{watcher.name} stopped at revision {reached} and missed {missing[0]}")
            failed_watches.add(watcher.current_watch.name)
        messages += [
            f"watch {name} was served by {attribution}"
            for name, attribution in watcher.attributions.items()
            if name in failed_watches
        ]
    return messages


def collect_complete_revisions(watches: Sequence[Watch]) -> EventsByRevision:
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


def remove_tolerated_duplicates(watcher: ResumingWatcher, watch: Watch) -> Watch:
    """If the watch was served by an etcd release that is known to resend events, return the watch
    without the resent events. Otherwise, return it unchanged."""
    attribution = watcher.attributions.get(watch.name)
    return (
        remove_resent_events(watch, attribution.count_allowed_resends()) if attribution else watch
    )
