"""What is looked at when everything has healed and all is quiet."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from itertools import groupby
from typing import Final

from kvorum.testing.history import Event, in_range
from kvorum.testing.kvmodel import State
from kvorum.testing.linearizability import Undecided, check
from kvorum.testing.watch_guarantees import OTHER_PAIR, Watch, Writes, check_watches
from sim.workload import (
    complete_responses,
)
from tests.e2e.chaos.clients import Records
from tests.e2e.chaos.serving import without_resent
from tests.e2e.chaos.watchers import Watcher

KEYS: Final = (b"k", b"k~")
"""All that clients write is between these."""


def verdict(
    records: Records,
    watchers: Sequence[Watcher],
    initial: State,
    revision: int,
    *,
    compacted: bool,
) -> list[str]:
    """What is wrong with what clients and watchers were told, up to a revision that all watchers
    have had the time to reach. ``compacted``: some of the history was."""
    watches = [excused(watcher, watch) for watcher in watchers for watch in watcher.watches]
    events = [event for watch in watches for event in watch.events()]
    applied = whole_revisions(watches)
    try:
        judged = check(records.operations, initial=initial, events=events, applied=applied)
    except Undecided as error:
        return [f"the history could not be judged: {error}"]
    if not judged.ok:
        return [judged.explanation]
    wrong = [
        each
        for each in check_watches(watches, judged.events)
        # The pair before may be compacted by the time that a watch is sent the one after.
        if not (compacted and each.promise == "faithful" and OTHER_PAIR in each.what)
    ]
    found = [str(each) for each in wrong]
    named = {each.watch for each in wrong}
    for watcher in watchers:
        reached = watcher.reached()
        missing = [
            event
            for at, made in judged.events.items()
            if reached < at <= revision
            for event in made
            if watcher.current.wants(event)
        ]
        if missing:
            found.append(f"{watcher.name} stands at {reached}, and missed {missing[0]}")
            named.add(watcher.current.name)
        found += [
            f"watch {name} was served by {serving}"
            for name, serving in watcher.servings.items()
            if name in named
        ]
    return found


def whole_revisions(watches: Sequence[Watch]) -> Writes:
    """All events of the revisions that a watch of all keys was told of. After many rounds there are
    hundreds of requests of which nobody knows what became of them, and one may well explain an
    event together with another that never happened."""
    return writes_of(
        [
            replace(watch, responses=complete_responses(watch.responses))
            for watch in watches
            if all(in_range(key, watch.key, watch.end) for key in KEYS)
        ]
    )


def writes_of(watches: Sequence[Watch]) -> dict[int, tuple[Event, ...]]:
    """What happened according to the watches: each event once, ordered by revision and key."""
    every = {(event.kv.mod, event.kv.key): event for watch in watches for event in watch.events()}
    ordered = sorted(every.items())
    return {
        revision: tuple(event for _, event in group)
        for revision, group in groupby(ordered, key=lambda item: item[0][0])
    }


def excused(watcher: Watcher, watch: Watch) -> Watch:
    """Without what its member is known to send twice."""
    serving = watcher.servings.get(watch.name)
    return without_resent(watch, serving.resends()) if serving else watch
