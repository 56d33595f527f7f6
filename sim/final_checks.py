"""Checks that run after the cluster has recovered and gone idle."""

from __future__ import annotations

from collections.abc import Iterable
from typing import TYPE_CHECKING, Final

from kvorum._wire.pb import mvccpb
from kvorum.testing.history import Event, KeyValue
from kvorum.testing.linearizability import SearchLimitExceededError, check
from kvorum.testing.watch_guarantees import (
    PREV_KV_MISMATCH_TEXT,
    EventsByRevision,
    Watch,
    check_watches,
)
from sim import history_proto_conversion
from sim.sidecar import read_all_records

if TYPE_CHECKING:
    from kvorum.testing.history import Operation
    from sim.member import SimMember

COMPARED_BUCKETS: Final = ("key", "lease", "alarm", "members", "members_removed", "cluster")
MAX_REPORTED_VIOLATIONS: Final = 5


def check_member_states_equal(members: list[SimMember]) -> list[str]:
    """Check that all members have the same backend buckets and in-memory state."""
    violations: list[str] = []
    first, *others = members
    for other in others:
        for bucket in COMPARED_BUCKETS:
            expected, actual = _read_bucket(first, bucket), _read_bucket(other, bucket)
            if expected != actual:
                keys = sorted(
                    k for k in expected.keys() | actual.keys() if expected.get(k) != actual.get(k)
                )
                first_key, count = keys[0].hex(), len(keys)
                violations.append(
                    f"{first} and {other} differ in {count} keys of {bucket}, first {first_key}:"
                    f" {expected.get(keys[0])!r} and {actual.get(keys[0])!r}"
                )
        if _get_in_memory_state(first) != _get_in_memory_state(other):
            violations.append(
                f"{first} has {_get_in_memory_state(first)},"
                f" {other} has {_get_in_memory_state(other)}"
            )
    return violations


def _read_bucket(member: SimMember, bucket: str) -> dict[bytes, bytes]:
    assert member.server is not None
    return dict(member.server.state.backend.range(bucket, b"", None))


def _get_in_memory_state(member: SimMember) -> dict[str, object]:
    """Return the in-memory state that must be identical on all members."""
    server = member.server
    assert server is not None
    live = read_all_records(server.state.store)
    return {
        "revision": server.state.store.rev,
        "compacted": server.state.store.compact_rev,
        "live": hash(tuple(live)),
        "leases": sorted(server.state.lessor._leases),
        "voters": sorted(server.consensus.applier.conf_state.voters),
        "learners": sorted(server.consensus.applier.conf_state.learners),
        "members": [m.to_json() for m in server.state.cluster.sorted_members()],
    }


def check_acked_writes_survive(members: Iterable[SimMember], acknowledged: int) -> list[str]:
    """Check that every member has reached the highest revision acknowledged to a client."""
    return [
        f"{member} ends at revision {member.server.state.store.rev},"
        f" {acknowledged} was acknowledged"
        for member in members
        if member.server is not None and member.server.state.store.rev < acknowledged
    ]


def reconstruct_events(records: dict[bytes, bytes]) -> dict[int, tuple[Event, ...]]:
    """Rebuild each revision's events, including previous values, from the applied records."""
    events: dict[int, list[Event]] = {}
    kvs: dict[bytes, KeyValue] = {}
    previous_kvs: dict[bytes, KeyValue | None] = {}
    current = 0
    for key in sorted(records):
        revision = int.from_bytes(key[:8], "big")
        if revision != current:
            current, previous_kvs = revision, {}
        kv = history_proto_conversion.convert_key_value(mvccpb.KeyValue.FromString(records[key]))
        # If a key changes twice in one revision, both events report the same previous value: the
        # one from before that revision.
        prev = previous_kvs.setdefault(kv.key, kvs.get(kv.key))
        if len(key) > 17:
            kvs.pop(kv.key, None)
            event = Event("delete", KeyValue(kv.key, b"", mod=revision), prev)
        else:
            kvs[kv.key] = kv
            event = Event("put", kv, prev)
        events.setdefault(revision, []).append(event)
    return {revision: tuple(batch) for revision, batch in events.items()}


def check_watch_guarantees(
    watches: list[Watch], writes: EventsByRevision, members: list[SimMember]
) -> list[str]:
    """Check the watch guarantees, but tolerate ``prev_kv`` mismatches if the store was compacted.
    Compactions are detected from the members' state rather than from client responses, because a
    response can be lost."""
    compacted = any(m.server is not None and m.server.state.store.compact_rev > 0 for m in members)
    violations = check_watches(watches, writes)
    reported = [
        v
        for v in violations
        if not (v.guarantee == "faithful" and PREV_KV_MISMATCH_TEXT in v.description)
    ]
    prev_kv_mismatches = [v for v in violations if v not in reported]
    if not compacted:
        reported += prev_kv_mismatches
    return [str(violation) for violation in reported[:MAX_REPORTED_VIOLATIONS]]


def check_linearizability(
    history: list[Operation], watches: list[Watch], writes: EventsByRevision
) -> list[str]:
    """Check that the history is linearizable. To keep the search space manageable, the checker uses
    the watch events and the applied writes to work out what happened to requests with an unknown
    outcome."""
    events = [event for watch in watches for event in watch.events()]
    try:
        result = check(history, events=events, applied=writes)
    except SearchLimitExceededError as error:
        return [f"the linearizability check was inconclusive: {error}"]
    return [] if result.ok else [result.explanation]
