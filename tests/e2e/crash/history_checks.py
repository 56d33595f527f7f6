"""Checks the store's event log against the clients' history, with one function per guarantee.

The functions do not perform any I/O. They take histories and return descriptions of any violations.
``test_history_checks.py`` verifies them by injecting each kind of fault into a synthetic history.
"""

from __future__ import annotations

from bisect import bisect_right
from collections import defaultdict
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field

from tests.e2e.crash.client_history import (
    KeyState,
    LeaseGrantOp,
    ReadOp,
    RequestOutcome,
    StoreEvent,
    WatchHistory,
    WriteOp,
)

_LEASE_GRACE_SECONDS = 2  # a new leader extends every lease by one election timeout


@dataclass(slots=True)
class StoreModel:
    """The state of the store, rebuilt by replaying its event log.

    The model keeps every version of every key. ``versions[key]`` is a list of (revision, state)
    pairs in revision order. A state of None means that the key was deleted.
    """

    revision: int = 1
    versions: dict[bytes, list[tuple[int, KeyState | None]]] = field(
        default_factory=lambda: defaultdict(list)
    )
    leases: dict[int, int] = field(default_factory=dict)

    def get_at_revision(self, key: bytes, revision: int) -> KeyState | None:
        history = self.versions.get(key, [])
        index = bisect_right(history, revision, key=lambda version: version[0])
        return history[index - 1][1] if index else None

    def get_live_keys(self) -> dict[bytes, KeyState]:
        newest = ((key, history[-1][1]) for key, history in self.versions.items() if history)
        return {key: state for key, state in newest if state is not None}

    def get_lease_keys(self, lease: int, revision: int) -> set[bytes]:
        """Return the keys attached to ``lease`` at ``revision``."""
        keys = set()
        for key in self.versions:
            state = self.get_at_revision(key, revision)
            if state is not None and state.lease == lease:
                keys.add(key)
        return keys


def replay_events(model: StoreModel, events: Sequence[StoreEvent]) -> list[str]:
    """Apply new events to the model. Report any gap in the revisions, and any event with a wrong
    ``version`` or ``create_revision``."""
    violations = []
    for event in events:
        if event.revision not in (model.revision, model.revision + 1):
            violations.append(f"gap: revision {event.revision} follows {model.revision}")
        model.revision = max(model.revision, event.revision)
        violations += _replay_event(model, event)
    return violations


def _replay_event(model: StoreModel, event: StoreEvent) -> list[str]:
    history = model.versions[event.key]
    before = history[-1][1] if history else None
    if history and history[-1][0] == event.revision:
        return [f"{event.key!r} changes twice in revision {event.revision}"]
    if event.value is None:
        history.append((event.revision, None))
        return [] if before is not None else [f"{event} deletes a key that does not exist"]
    created, version = (event.revision, 1)
    if before is not None:
        created, version = before.create_revision, before.version + 1
    state = KeyState(event.value, event.create_revision, event.revision, event.version, event.lease)
    history.append((event.revision, state))
    if (event.create_revision, event.version) == (created, version):
        return []
    return [f"{event}: expected create revision {created}, version {version}"]


def check_writes(
    model: StoreModel, ops: Sequence[WriteOp], events: Sequence[StoreEvent]
) -> list[str]:
    """Check that no acknowledged write is missing, that all writes are atomic, and that every event
    was caused by a client's write.

    ``events`` must already have been applied to ``model``. If a write was applied but its client
    never received a response, this function fills in the write's ``revision``.
    """
    by_revision: dict[int, list[StoreEvent]] = defaultdict(list)
    for event in events:
        by_revision[event.revision].append(event)
    owners: dict[int, WriteOp] = {}
    violations = []
    for op in sorted(ops, key=lambda op: op.outcome is not RequestOutcome.ACKED):
        violations += _match_write_to_revision(model, op, by_revision, owners)
    unexplained = sorted(by_revision.keys() - owners.keys())
    return violations + [f"no client wrote {by_revision[revision]}" for revision in unexplained]


def _match_write_to_revision(
    model: StoreModel,
    op: WriteOp,
    by_revision: dict[int, list[StoreEvent]],
    owners: dict[int, WriteOp],
) -> list[str]:
    """Find the revision that ``op`` created, and check that revision's events against ``op``."""
    revision = op.revision
    if op.outcome is not RequestOutcome.ACKED or op.revokes:
        revision = _find_write_revision(model, op, by_revision, owners)
    if (
        op.outcome is RequestOutcome.ACKED
        and op.revokes
        and model.get_lease_keys(op.revokes, op.revision)
    ):
        # The revoke was acknowledged, so the lease's keys should have been deleted by this
        # revision.
        return [f"lost: {op}"]
    if revision == 0:
        op.revision = 0
        return []
    if op.outcome is RequestOutcome.REJECTED:
        return [f"{op} was rejected but applied at revision {revision}"]
    if revision in owners:
        return [f"{op} and {owners[revision]} both have revision {revision}"]
    if revision not in by_revision:
        return [f"lost: {op}"]
    owners[revision] = op
    op.revision = revision
    return _compare_write_to_events(model, op, by_revision[revision])


def _find_write_revision(
    model: StoreModel,
    op: WriteOp,
    by_revision: dict[int, list[StoreEvent]],
    owners: dict[int, WriteOp],
) -> int:
    """Find the revision of a write by searching for the unique values that it put or the keys that
    it deleted. Return 0 if no revision matches."""
    values = set(op.puts.values())
    for revision, events in by_revision.items():
        if values and any(event.value in values for event in events):
            return revision
    if values:
        return 0
    for revision, events in by_revision.items():
        keys = {event.key for event in events if event.value is None}
        if revision not in owners and keys and keys == _get_deleted_keys(model, op, revision):
            return revision
    return 0


def _get_deleted_keys(model: StoreModel, op: WriteOp, revision: int) -> set[bytes]:
    """Return the existing keys that ``op`` would delete if it were applied at ``revision``."""
    if op.revokes:
        return model.get_lease_keys(op.revokes, revision - 1)
    return {key for key in op.deletes if model.get_at_revision(key, revision - 1) is not None}


def _compare_write_to_events(
    model: StoreModel, op: WriteOp, events: Sequence[StoreEvent]
) -> list[str]:
    actual = {event.key: event.value for event in events}
    expected: dict[bytes, bytes | None] = dict(op.puts)
    expected.update(dict.fromkeys(_get_deleted_keys(model, op, events[0].revision)))
    leases = {event.lease for event in events if event.value is not None}
    if actual != expected:
        return [f"not atomic: {op} became {actual} instead of {expected}"]
    if leases - {op.lease}:
        return [f"{op} is attached to leases {leases}"]
    return []


def check_real_time_order(ops: Iterable[WriteOp]) -> list[str]:
    """Check that if one write finished before another started, the first write has the lower
    revision."""
    applied = [op for op in ops if op.revision]
    by_return_time = sorted(applied, key=lambda op: op.returned)
    violations = []
    highest: WriteOp | None = None
    index = 0
    for op in sorted(applied, key=lambda op: op.invoked):
        while index < len(by_return_time) and by_return_time[index].returned < op.invoked:
            if highest is None or by_return_time[index].revision > highest.revision:
                highest = by_return_time[index]
            index += 1
        if highest is not None and highest.revision >= op.revision:
            violations.append(f"order: {op} began after {highest} had ended")
    return violations


def check_reads(model: StoreModel, reads: Iterable[ReadOp], ops: Iterable[WriteOp]) -> list[str]:
    """Check that each read matches the state of the store at the revision in its response, and
    reflects all writes that were acknowledged before the read began."""
    acked = sorted(
        (op for op in ops if op.revision and op.outcome is RequestOutcome.ACKED),
        key=lambda op: op.returned,
    )
    violations = []
    newest = 0
    index = 0
    for read in sorted(reads, key=lambda read: read.invoked):
        while index < len(acked) and acked[index].returned < read.invoked:
            newest = max(newest, acked[index].revision)
            index += 1
        if read.revision < newest:
            violations.append(f"stale: {read} after revision {newest} was acknowledged")
        if model.get_at_revision(read.key, read.revision) != read.state:
            expected = model.get_at_revision(read.key, read.revision)
            violations.append(f"dirty: {read}, but the log says {expected}")
    return violations


def check_watch_events(watch: WatchHistory, events: Sequence[StoreEvent]) -> list[str]:
    """Check that a resumed watch received every event in its range exactly once, in order."""
    expected = [event for event in events if watch.covers_key(event.key)]
    if watch.events == expected:
        return []
    for number, (actual, expected_event) in enumerate(zip(watch.events, expected, strict=False)):
        if actual != expected_event:
            return [f"watch {watch.name}, event {number}: {actual} instead of {expected_event}"]
    return [f"watch {watch.name} has {len(watch.events)} events instead of {len(expected)}"]


def check_final_state(model: StoreModel, live: dict[bytes, KeyState], revision: int) -> list[str]:
    """Check that the store's current keys and revision match the replayed event log."""
    violations = []
    if revision != model.revision:
        violations.append(f"the store is at {revision}, its log ends at {model.revision}")
    expected = model.get_live_keys()
    for key in sorted(expected.keys() | live.keys()):
        if expected.get(key) != live.get(key):
            violations.append(f"{key!r} is {live.get(key)} instead of {expected.get(key)}")
    return violations


@dataclass(slots=True)
class LeaseStatus:
    """A lease's granted TTL, remaining TTL and keys, as reported by the server."""

    granted_ttl: int
    remaining_ttl: int
    keys: set[bytes]


def check_leases(
    model: StoreModel,
    grants: Iterable[LeaseGrantOp],
    revokes: Iterable[WriteOp],
    leases: dict[int, LeaseStatus],
) -> list[str]:
    """Check that every granted lease exists with the right keys and TTL, and that every revoked
    lease is gone.

    ``grants`` and ``revokes`` only contain requests from this epoch. Older leases are tracked by
    the model. If a request's outcome is unknown, the model is updated to match the server.
    """
    violations = []
    expected = dict(model.leases)
    for grant in grants:
        if grant.outcome is RequestOutcome.ACKED or grant.lease in leases:
            expected[grant.lease] = grant.ttl
    for op in revokes:
        if op.outcome is RequestOutcome.ACKED or op.revokes not in leases:
            expected.pop(op.revokes, None)
    if expected.keys() != leases.keys():
        lost, unexpected = expected.keys() - leases.keys(), leases.keys() - expected.keys()
        violations.append(f"leases lost: {sorted(lost)}, unexpected: {sorted(unexpected)}")
    for lease in expected.keys() & leases.keys():
        violations += _check_lease(model, lease, expected[lease], leases[lease])
    model.leases = {lease: expected[lease] for lease in expected.keys() & leases.keys()}
    return violations


def _check_lease(model: StoreModel, lease: int, ttl: int, status: LeaseStatus) -> list[str]:
    keys = model.get_lease_keys(lease, model.revision)
    violations = []
    if status.granted_ttl != ttl or not 0 < status.remaining_ttl <= ttl + _LEASE_GRACE_SECONDS:
        violations.append(
            f"lease {lease}: {status.remaining_ttl} s of {status.granted_ttl} left,"
            f" expected TTL {ttl}"
        )
    if status.keys != keys:
        violations.append(f"lease {lease} has keys {sorted(status.keys)} instead of {sorted(keys)}")
    return violations


def check_history_unchanged(
    previous: dict[int, list[StoreEvent]], events: Iterable[StoreEvent], compacted: int
) -> list[str]:
    """Check that previously read events are unchanged, unless they have been compacted."""
    current: dict[int, list[StoreEvent]] = defaultdict(list)
    for event in events:
        current[event.revision].append(event)
    violations = []
    for revision, before in previous.items():
        if revision > compacted and current.get(revision) != before:
            violations.append(f"revision {revision} was {before}, is now {current.get(revision)}")
    return violations
