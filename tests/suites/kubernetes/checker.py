"""Checks that the writes, lists and watch events of a history agree. Does no I/O.

A write with an unknown outcome may take effect at any later time, or never. 410 Gone excuses only
the events between the last one received and the next list. That list is still compared with the
writes, and a history with too many excused events fails.
"""

from __future__ import annotations

import math
from collections.abc import Iterator
from itertools import accumulate
from typing import Final

from tests.suites.kubernetes.history import History, Listing, ObjectVersion, WatchSession, Write

MIN_WATCHED_FRACTION: Final = 0.8
"""An election can reset the watch cache, but that should cost only a few events."""


def check_history(history: History) -> list[str]:
    """Return the violations, starting with missing events, which tend to cause the others."""
    problems = []
    for session in history.sessions:
        problems += _find_missing_events(session, history.writes)
    for session in history.sessions:
        problems += _check_event_order(session)
        problems += _check_event_contents(session, history.writes)
        problems += _compare_lists_with_events(session, history.listings)
        if session.expired_early:
            problems.append(f"410 Gone at revision {session.end_revision}, which is not compacted")
    for listing in history.listings:
        problems += _check_list_contents(listing, history.writes)
        problems += _check_list_freshness(listing, history.writes)
        problems += _find_lost_writes(listing, history.writes)
    problems += (
        f"rejected write: {write.type} {write.name}: {write.error}"
        for write in history.writes
        if write.outcome == "rejected"
    )
    return list(dict.fromkeys(problems))


def find_unused_operations(history: History) -> Iterator[str]:
    acknowledged = [write for write in history.writes if write.outcome == "acknowledged"]
    for change in sorted({"ADDED", "MODIFIED", "DELETED"} - {write.type for write in acknowledged}):
        yield f"no write of type {change} was acknowledged"
    if not any(listing.pages > 1 for listing in history.listings):
        yield "no list had more than one page"


def check_coverage(history: History) -> Iterator[str]:
    """Yield the reasons why a history without violations would prove too little."""
    yield from find_unused_operations(history)
    acknowledged = sum(write.outcome == "acknowledged" for write in history.writes)
    watched = count_watched_writes(history)
    if watched < MIN_WATCHED_FRACTION * acknowledged:
        yield f"watches covered only {watched} of {acknowledged} acknowledged writes"


def count_watched_writes(history: History) -> int:
    return sum(len(_select_watched_writes(session, history.writes)) for session in history.sessions)


def _compute_earliest_revisions(writes: list[Write]) -> list[int]:
    previous = accumulate((write.revision for write in writes), max)
    return [write.revision or last + 1 for write, last in zip(writes, previous, strict=True)]


def _select_watched_writes(session: WatchSession, writes: list[Write]) -> list[Write]:
    """Return the acknowledged writes that certainly happened during a session."""
    earliest = _compute_earliest_revisions(writes)
    latest = list(accumulate((write.revision or math.inf for write in reversed(writes)), min))
    start, end = session.start.revision, session.end_revision
    return [
        write
        for write, low, high in zip(writes, earliest, reversed(latest), strict=True)
        if write.outcome == "acknowledged" and start < low and (write.revision or high) <= end
    ]


def _find_missing_events(session: WatchSession, writes: list[Write]) -> Iterator[str]:
    received = {
        (change, version.name, 0 if change == "DELETED" else version.revision)
        for change, version in session.events
    }
    for write in _select_watched_writes(session, writes):
        if (write.type, write.name, write.revision) not in received:
            suffix = f" at revision {write.revision}" if write.revision else ""
            yield f"missing event: {write.type} {write.name}{suffix}"


def _check_event_order(session: WatchSession) -> Iterator[str]:
    position = session.start.revision
    for change, version in session.events:
        if change != "BOOKMARK" and version.revision <= position:
            yield f"repeated or late event: {change} {version} after revision {position}"
        position = max(position, version.revision)


def _check_event_contents(session: WatchSession, writes: list[Write]) -> Iterator[str]:
    existing = {version.name for version in session.start.objects}
    deleted = {write.name for write in writes if write.type == "DELETED"}
    for change, version in session.events:
        if change == "BOOKMARK":
            continue
        if (change == "ADDED") == (version.name in existing):
            yield f"event contradicts earlier events: {change} {version}"
        is_requested = change != "DELETED" or version.name in deleted
        if not (is_requested and _is_written(version, writes)):
            yield f"event without a write: {change} {version}"
        if change == "DELETED":
            existing.discard(version.name)
        else:
            existing.add(version.name)


def _is_written(version: ObjectVersion, writes: list[Write]) -> bool:
    """Return whether a version has the content of the write that was current at its revision."""
    if not 0 <= version.write_id < len(writes):
        return False
    write = writes[version.write_id]
    successor = next((w for w in writes[version.write_id + 1 :] if w.name == write.name), None)
    is_replaced = successor is not None and 0 < successor.revision <= version.revision
    # A controller's status update raises the revision, but keeps the label.
    return write.name == version.name and write.revision <= version.revision and not is_replaced


def _replay_events(session: WatchSession, revision: int) -> set[ObjectVersion]:
    state = {version.name: version for version in session.start.objects}
    for change, version in session.events:
        if version.revision > revision:
            break
        if change == "DELETED":
            state.pop(version.name, None)
        elif change != "BOOKMARK":
            state[version.name] = version
    return set(state.values())


def _compare_lists_with_events(session: WatchSession, listings: list[Listing]) -> Iterator[str]:
    """This also covers the writes of controllers, and those with an unknown outcome."""
    start, end = session.start.revision, session.end_revision
    for listing in listings:
        if start <= listing.revision <= end:
            differences = _replay_events(session, listing.revision) ^ set(listing.objects)
            if differences:
                yield f"list at {listing.revision} and watch disagree on {min(differences)}"


def _check_list_contents(listing: Listing, writes: list[Write]) -> Iterator[str]:
    if len({version.name for version in listing.objects}) < len(listing.objects):
        yield f"list at {listing.revision} repeats an object"
    for version in listing.objects:
        if version.revision > listing.revision or not _is_written(version, writes):
            yield f"list at {listing.revision} has the unexpected {version}"


def _check_list_freshness(listing: Listing, writes: list[Write]) -> Iterator[str]:
    names = {version.name for version in listing.objects}
    for write in writes[: listing.prior_writes]:
        if write.revision > listing.revision:
            yield f"stale list at {listing.revision}: {write.revision} was already acknowledged"
        if write.type == "DELETED" and write.outcome == "acknowledged" and write.name in names:
            yield f"lost deletion: {write.name} is still listed"


def _find_lost_writes(listing: Listing, writes: list[Write]) -> Iterator[str]:
    listed = {version.name: version.revision for version in listing.objects}
    required = {}
    for write, earliest in zip(writes, _compute_earliest_revisions(writes), strict=True):
        if earliest > listing.revision:
            continue
        if write.revision:
            required[write.name] = write.revision
        elif write.type == "DELETED" and write.name not in listed:
            required.pop(write.name, None)
    for name, revision in required.items():
        if listed.get(name, 0) < revision:
            yield f"lost write: {name} at revision {revision} is not listed"
