"""Tests the history checks used by the crash tests. Each kind of fault is injected into a valid
history and must be detected."""

from __future__ import annotations

import shutil
from collections.abc import Callable
from dataclasses import dataclass, replace
from itertools import groupby
from pathlib import Path
from typing import Any

import pytest

from harness.history import History
from harness.member_process import MemberFactory
from kvorum.testing.history import (
    Delete,
    DeleteResult,
    Event,
    Get,
    GetResult,
    KeyValue,
    Operation,
    Put,
    PutResult,
    Revoke,
    RevokeResult,
    Txn,
    TxnResult,
)
from kvorum.testing.kv_model import KeyspaceState
from kvorum.testing.watch_guarantees import Response, Watch
from tests.e2e.crash.crash_runner import ACK_TIMEOUT_SECONDS, CrashRunner
from tests.e2e.crash.history_checks import (
    LEASE_TTL_SECONDS,
    ExpectedLeases,
    LeaseStatus,
    check_events_unchanged,
    check_leases,
    check_seen_is_durable,
)
from tests.e2e.crash.workload import Epoch


@dataclass
class SyntheticHistory:
    """A short history of client operations, and what the server reports after a restart."""

    events: list[Event]
    ops: list[Operation]
    read: GetResult
    watched: list[Event]
    live: dict[bytes, KeyValue]
    leases: dict[int, LeaseStatus]

    def find_violations(self) -> list[str]:
        final = GetResult(7, tuple(self.live.values()), len(self.live))
        reads = [
            Operation("reader", Get(b"b"), 7, 9, self.read),
            Operation("after restart", Get(b"\0", b"\0"), 20, 21, final),
        ]
        watchers = [[make_watch(b"\0", b"\0", self.events)], [make_watch(b"b", b"d", self.watched)]]
        history = History(operations=[*self.ops, *reads])
        return [
            *history.find_violations(watchers, 7),
            *check_seen_is_durable(history, watchers, self.events),
            *check_leases(ExpectedLeases({88}, {88}), self.leases, KeyspaceState(7, self.live)),
        ]


def make_watch(key: bytes, end: bytes, events: list[Event]) -> Watch:
    revisions = groupby(events, lambda event: event.kv.mod)
    return Watch(key, end, 2, responses=[Response(mod, tuple(group)) for mod, group in revisions])


def put(key: bytes, value: bytes, *numbers: int) -> Event:
    return Event("put", KeyValue(key, value, *numbers))


def change_event(history: SyntheticHistory, index: int, **fields: Any) -> None:
    event = history.events[index]
    history.events[index] = event._replace(kv=event.kv._replace(**fields))


def make_valid_history() -> SyntheticHistory:
    """Return a valid history that includes ordinary puts, a transaction, a put with a lease,
    unacknowledged puts and a lease revocation."""
    events = [
        put(b"a", b"a1", 2, 2, 1),
        put(b"b", b"b1", 3, 3, 1),
        Event("delete", KeyValue(b"a", b"", mod=4)),
        put(b"b", b"b2", 3, 4, 2),
        put(b"c", b"c1", 4, 4, 1),
        put(b"l", b"l1", 5, 5, 1, 77),
        put(b"d", b"d1", 6, 6, 1),
        Event("delete", KeyValue(b"l", b"", mod=7)),
    ]
    txn = Txn((), (Delete(b"a"), Put(b"b", b"b2"), Put(b"c", b"c1")))
    txn_result = TxnResult(4, True, (DeleteResult(4, 1), PutResult(4), PutResult(4)))
    ops = [
        Operation("one", Put(b"a", b"a1"), 1, 2, PutResult(2)),
        Operation("one", Put(b"b", b"b1"), 3, 4, PutResult(3)),
        Operation("one", txn, 5, 6, txn_result),
        Operation("two", Put(b"l", b"l1", 77), 5, 8, PutResult(5)),
        Operation("three", Put(b"d", b"d1"), 7, 12),
        Operation("four", Put(b"x", b"x1"), 7, 12),
        Operation("two", Revoke(77), 9, 10, RevokeResult(7)),
    ]
    return SyntheticHistory(
        events,
        ops,
        GetResult(5, (events[3].kv,), 1),
        [events[1], events[3], events[4]],
        {b"b": events[3].kv, b"c": events[4].kv, b"d": events[6].kv},
        {88: LeaseStatus(LEASE_TTL_SECONDS, 99, set())},
    )


def test_valid_history_passes() -> None:
    assert make_valid_history().find_violations() == []


def lose_acknowledged_put(history: SyntheticHistory) -> None:
    del history.events[0]


def lose_put_from_txn(history: SyntheticHistory) -> None:
    del history.events[4]


def lose_deletion_from_txn(history: SyntheticHistory) -> None:
    del history.events[2]


def partially_apply_unacknowledged_txn(history: SyntheticHistory) -> None:
    txn = Txn((), (Put(b"d", b"d1"), Put(b"e", b"e1")))
    history.ops[4] = replace(history.ops[4], request=txn)


def write_wrong_value(history: SyntheticHistory) -> None:
    change_event(history, 1, value=b"other")


def skip_revision(history: SyntheticHistory) -> None:
    change_event(history, 6, mod=7)
    change_event(history, 7, mod=8)


def add_phantom_event(history: SyntheticHistory) -> None:
    history.events.append(put(b"ghost", b"boo", 8, 8, 1))


def apply_write_twice(history: SyntheticHistory) -> None:
    history.events.append(put(b"d", b"d1", 6, 8, 2))


def apply_rejected_write(history: SyntheticHistory) -> None:
    del history.ops[4]


def swap_write_order(history: SyntheticHistory) -> None:
    first, second = history.ops[:2]
    history.ops[:2] = replace(first, start=3, end=4), replace(second, start=1, end=2)


def set_wrong_version(history: SyntheticHistory) -> None:
    change_event(history, 3, version=3)


def reset_create_revision(history: SyntheticHistory) -> None:
    change_event(history, 3, create=4, version=1)


def detach_key_from_lease(history: SyntheticHistory) -> None:
    change_event(history, 5, lease=0)


def inject_stale_read(history: SyntheticHistory) -> None:
    history.read = GetResult(3, (history.events[1].kv,), 1)


def inject_dirty_read(history: SyntheticHistory) -> None:
    history.read = GetResult(5, (KeyValue(b"b", b"dirty", 3, 4, 2),), 1)


def drop_watch_event(history: SyntheticHistory) -> None:
    del history.watched[1]


def duplicate_watch_event(history: SyntheticHistory) -> None:
    history.watched.insert(1, history.watched[1])


def swap_watch_events(history: SyntheticHistory) -> None:
    history.watched[:2] = reversed(history.watched[:2])


def add_phantom_watch_event(history: SyntheticHistory) -> None:
    history.watched.append(put(b"b", b"gone", 3, 8, 3))


def watch_write_that_is_then_lost(history: SyntheticHistory) -> None:
    history.ops.append(Operation("five", Put(b"b", b"gone"), 11, 12))
    add_phantom_watch_event(history)


def read_write_that_is_then_lost(history: SyntheticHistory) -> None:
    result = GetResult(8, (KeyValue(b"x", b"x1", 8, 8, 1),), 1)
    history.ops.append(Operation("five", Get(b"x", serializable=True), 11, 12, result))


def reorder_events_of_revision(history: SyntheticHistory) -> None:
    history.watched[1:] = reversed(history.watched[1:])


def set_stale_final_value(history: SyntheticHistory) -> None:
    history.live[b"b"] = history.events[1].kv


def lose_key(history: SyntheticHistory) -> None:
    del history.live[b"d"]


def lose_lease(history: SyntheticHistory) -> None:
    history.leases.clear()


def keep_revoked_lease(history: SyntheticHistory) -> None:
    history.leases[77] = history.leases[88]


def shorten_lease_ttl(history: SyntheticHistory) -> None:
    history.leases[88] = LeaseStatus(100, 99, set())


def attach_wrong_key_to_lease(history: SyntheticHistory) -> None:
    history.leases[88].keys.add(b"b")


def undo_lease_revoke(history: SyntheticHistory) -> None:
    del history.events[7]


HISTORY_MUTATIONS = [
    lose_acknowledged_put,
    lose_put_from_txn,
    lose_deletion_from_txn,
    partially_apply_unacknowledged_txn,
    write_wrong_value,
    skip_revision,
    add_phantom_event,
    apply_write_twice,
    apply_rejected_write,
    swap_write_order,
    set_wrong_version,
    reset_create_revision,
    detach_key_from_lease,
    inject_stale_read,
    inject_dirty_read,
    drop_watch_event,
    duplicate_watch_event,
    swap_watch_events,
    add_phantom_watch_event,
    watch_write_that_is_then_lost,
    read_write_that_is_then_lost,
    reorder_events_of_revision,
    set_stale_final_value,
    lose_key,
    lose_lease,
    keep_revoked_lease,
    shorten_lease_ttl,
    attach_wrong_key_to_lease,
    undo_lease_revoke,
]


@pytest.mark.parametrize("fault", HISTORY_MUTATIONS, ids=lambda fault: fault.__name__)
def test_injected_fault_is_detected(fault: Callable[[SyntheticHistory], None]) -> None:
    history = make_valid_history()
    fault(history)
    assert history.find_violations()


def test_changed_or_lost_old_event_is_detected() -> None:
    events = make_valid_history().events
    assert not check_events_unchanged(events, events)
    assert check_events_unchanged(events, events[:-1])
    assert check_events_unchanged(events, [put(b"a", b"other", 2, 2, 1), *events[1:]])


def test_server_that_loses_writes_is_detected(members: MemberFactory, kvorum: Path) -> None:
    """Kill a real server and replace its data directory with an older copy. The checks must notice
    the lost writes."""
    member = members(kvorum, flags=["--log-level=warn"])
    runner = CrashRunner(member, 1)
    runner.run_crash_cycle(runner.kill_at_random_time)
    member.stop()
    older = member.directory / "older"
    shutil.copytree(member.data_dir, older)
    member.start()

    def kill_and_roll_back(epoch: Epoch) -> None:
        assert epoch.wait_for_acks(50, ACK_TIMEOUT_SECONDS)
        member.kill()
        shutil.rmtree(member.data_dir)
        shutil.copytree(older, member.data_dir)

    with pytest.raises(AssertionError, match="lost: "):
        runner.run_crash_cycle(kill_and_roll_back)
