"""The checks that the crash tests add to those of `harness.history`. They do no I/O, and
return descriptions of the violations."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import zip_longest
from typing import Final, NamedTuple

from harness.history import History, WatchSeries
from kvorum.testing.history import Event
from kvorum.testing.kv_model import KeyspaceState

LEASE_TTL_SECONDS: Final = 3600
_LEASE_GRACE_SECONDS: Final = 2  # a new leader extends every lease by one election timeout


class LeaseStatus(NamedTuple):
    """A lease's granted TTL, remaining TTL and keys, as reported by the server."""

    granted_ttl: int
    remaining_ttl: int
    keys: set[bytes]


@dataclass
class ExpectedLeases:
    """The leases that must exist, and those that may. The two differ by the grants and revocations
    that were not acknowledged."""

    required: set[int] = field(default_factory=set)
    allowed: set[int] = field(default_factory=set)


def check_leases(
    expected: ExpectedLeases, actual: Mapping[int, LeaseStatus], state: KeyspaceState
) -> list[str]:
    """Check that the right leases exist, with their TTL and with the keys that ``state`` shows."""
    required = expected.required | {kv.lease for kv in state.pairs.values() if kv.lease}
    violations = [f"lease {lease} is lost" for lease in required - actual.keys()]
    violations += [f"lease {lease} should not exist" for lease in actual.keys() - expected.allowed]
    for lease, (granted, remaining, keys) in actual.items():
        if granted != LEASE_TTL_SECONDS or not 0 < remaining <= granted + _LEASE_GRACE_SECONDS:
            violations.append(f"lease {lease} has {remaining} of {granted} s left")
        attached = {kv.key for kv in state.pairs.values() if kv.lease == lease}
        if keys != attached:
            violations.append(f"lease {lease} has keys {keys} instead of {attached}")
    return violations


def check_events_unchanged(before: Iterable[Event], after: Iterable[Event]) -> list[str]:
    """Check that two reads of the same revisions have returned the same events."""
    return [f"{old} is now {new}" for old, new in zip_longest(before, after) if old != new]


def check_seen_is_durable(
    history: History, watchers: Iterable[WatchSeries], events: Sequence[Event]
) -> list[str]:
    """Check that whatever a client saw has survived the crash, in the same order. ``events`` are
    those that the restarted member has.

    Linearizability does not cover this, because it lets a write without a response take effect
    even after the restart.
    """
    revision = events[-1].kv.mod if events else history.initial.revision
    violations = [
        f"lost: the member is at revision {revision} after {op}"
        for op in history.operations
        if op.result and op.result.revision > revision
    ]
    for series in watchers:
        first = series[0]
        violations += check_events_unchanged(
            (event._replace(prev=None) for watch in series for event in watch.events()),
            (e for e in events if e.kv.mod >= first.start and first.matches_event(e)),
        )
    return violations
