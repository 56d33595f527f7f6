"""Checks linearizability and watch guarantees once the cluster is healed and idle."""

from __future__ import annotations

from collections.abc import Sequence

from harness.history import History
from kvorum.testing.watch_guarantees import (
    Watch,
)
from tests.e2e.chaos.resuming_watcher import ResumingWatcher
from tests.e2e.chaos.watch_attribution import remove_resent_events


def find_history_violations(
    history: History, watchers: Sequence[ResumingWatcher], revision: int, *, compacted: bool
) -> list[str]:
    """Like `History.find_violations`, but tolerate the known bugs of old etcd releases, and say
    which member served a watch that failed."""
    series = [
        [remove_tolerated_duplicates(watcher, watch) for watch in watcher.watches]
        for watcher in watchers
    ]
    violations = history.find_violations(series, revision, compacted=compacted)
    return violations + [
        f"watch {name} was served by {attribution}"
        for watcher in watchers
        for name, attribution in watcher.attributions.items()
        if any(violation.startswith(f"watch {name} ") for violation in violations)
    ]


def remove_tolerated_duplicates(watcher: ResumingWatcher, watch: Watch) -> Watch:
    """If the watch was served by an etcd release that is known to resend events, return the watch
    without the resent events. Otherwise, return it unchanged."""
    attribution = watcher.attributions.get(watch.name)
    return (
        remove_resent_events(watch, attribution.count_allowed_resends()) if attribution else watch
    )
