"""Tests the history checks used by the crash tests. Each kind of fault is injected into a valid
history and must be detected."""

from __future__ import annotations

import shutil
from collections.abc import Callable
from dataclasses import dataclass, replace
from pathlib import Path

import pytest

from tests.e2e.crash import history_checks
from tests.e2e.crash.client_history import (
    KeyState,
    LeaseGrantOp,
    ReadOp,
    RequestOutcome,
    StoreEvent,
    WatchHistory,
    WriteOp,
)
from tests.e2e.crash.crash_runner import CrashRunner
from tests.e2e.crash.history_checks import LeaseStatus, StoreModel
from tests.harness.member_process import MemberFactory

pytestmark = pytest.mark.interpreted_only


@dataclass
class SyntheticHistory:
    """A short history of client operations, along with the event log and server state that they
    produce."""

    events: list[StoreEvent]
    ops: list[WriteOp]
    reads: list[ReadOp]
    watch: WatchHistory
    live: dict[bytes, KeyState]
    grants: list[LeaseGrantOp]
    leases: dict[int, LeaseStatus]

    def find_violations(self) -> list[str]:
        model = StoreModel()
        violations = history_checks.replay_events(model, self.events)
        violations += history_checks.check_writes(model, self.ops, self.events)
        violations += history_checks.check_real_time_order(self.ops)
        violations += history_checks.check_reads(model, self.reads, self.ops)
        violations += history_checks.check_watch_events(self.watch, self.events)
        violations += history_checks.check_final_state(model, self.live, 7)
        revokes = [op for op in self.ops if op.revokes]
        return violations + history_checks.check_leases(model, self.grants, revokes, self.leases)


def make_acked_write(client: str, ticks: tuple[int, int], revision: int, **puts: bytes) -> WriteOp:
    keys = {key.encode(): value for key, value in puts.items()}
    return WriteOp(client, keys, (), ticks[0], 0, 0, ticks[1], RequestOutcome.ACKED, revision)


def make_valid_history() -> SyntheticHistory:
    """Return a valid history that includes ordinary puts, a transaction, a put with a lease,
    unacknowledged puts and a lease revocation."""
    events = [
        StoreEvent(2, b"a", b"a1", 2, 1),
        StoreEvent(3, b"b", b"b1", 3, 1),
        StoreEvent(4, b"a", None),
        StoreEvent(4, b"b", b"b2", 3, 2),
        StoreEvent(4, b"c", b"c1", 4, 1),
        StoreEvent(5, b"l", b"l1", 5, 1, 77),
        StoreEvent(6, b"d", b"d1", 6, 1),
        StoreEvent(7, b"l", None),
    ]
    ops = [
        make_acked_write("one", (1, 2), 2, a=b"a1"),
        make_acked_write("one", (3, 4), 3, b=b"b1"),
        replace(make_acked_write("one", (5, 6), 4, b=b"b2", c=b"c1"), deletes=(b"a",)),
        replace(make_acked_write("two", (5, 8), 5, l=b"l1"), lease=77),
        replace(make_acked_write("three", (7, 12), 0, d=b"d1"), outcome=RequestOutcome.UNKNOWN),
        replace(make_acked_write("four", (7, 12), 0, x=b"x1"), outcome=RequestOutcome.UNKNOWN),
        replace(make_acked_write("two", (9, 10), 7), revokes=77),
    ]
    pair = KeyState(b"b2", 3, 4, 2, 0)
    live = {b"b": pair, b"c": KeyState(b"c1", 4, 4, 1, 0), b"d": KeyState(b"d1", 6, 6, 1, 0)}
    return SyntheticHistory(
        events,
        ops,
        [ReadOp(b"b", 7, 9, 5, pair), ReadOp(b"a", 7, 9, 4, None)],
        WatchHistory("w", b"b", b"c\0", 8, [events[1], events[3], events[4]]),
        live,
        [LeaseGrantOp(77, 100, RequestOutcome.ACKED), LeaseGrantOp(88, 100, RequestOutcome.ACKED)],
        {88: LeaseStatus(100, 99, set())},
    )


def test_valid_history_passes() -> None:
    assert make_valid_history().find_violations() == []


def lose_acknowledged_put(history: SyntheticHistory) -> None:
    del history.events[0]


def lose_put_from_txn(history: SyntheticHistory) -> None:
    history.events.remove(StoreEvent(4, b"c", b"c1", 4, 1))


def lose_deletion_from_txn(history: SyntheticHistory) -> None:
    history.events.remove(StoreEvent(4, b"a", None))


def partially_apply_unacknowledged_txn(history: SyntheticHistory) -> None:
    history.ops[4].puts = {b"d": b"d1", b"e": b"e1"}


def write_wrong_value(history: SyntheticHistory) -> None:
    history.events[1] = StoreEvent(3, b"b", b"other", 3, 1)


def skip_revision(history: SyntheticHistory) -> None:
    history.events[6:] = [
        event._replace(revision=event.revision + 1) for event in history.events[6:]
    ]


def add_phantom_event(history: SyntheticHistory) -> None:
    history.events.append(StoreEvent(8, b"ghost", b"boo", 8, 1))


def apply_write_twice(history: SyntheticHistory) -> None:
    history.events.append(StoreEvent(8, b"d", b"d1", 6, 2))


def apply_rejected_write(history: SyntheticHistory) -> None:
    history.ops[4].outcome = RequestOutcome.REJECTED


def swap_write_order(history: SyntheticHistory) -> None:
    first, second = history.ops[0], history.ops[1]
    first.invoked, first.returned, second.invoked, second.returned = 3, 4, 1, 2


def set_wrong_version(history: SyntheticHistory) -> None:
    history.events[3] = StoreEvent(4, b"b", b"b2", 3, 3)


def reset_create_revision(history: SyntheticHistory) -> None:
    history.events[3] = StoreEvent(4, b"b", b"b2", 4, 1)


def detach_key_from_lease(history: SyntheticHistory) -> None:
    history.events[5] = StoreEvent(5, b"l", b"l1", 5, 1, 0)


def inject_stale_read(history: SyntheticHistory) -> None:
    history.reads[0] = ReadOp(b"b", 9, 10, 3, KeyState(b"b1", 3, 3, 1, 0))


def inject_dirty_read(history: SyntheticHistory) -> None:
    history.reads[0].state = KeyState(b"dirty", 3, 4, 2, 0)


def drop_watch_event(history: SyntheticHistory) -> None:
    del history.watch.events[1]


def duplicate_watch_event(history: SyntheticHistory) -> None:
    history.watch.events.insert(1, history.watch.events[1])


def swap_watch_events(history: SyntheticHistory) -> None:
    events = history.watch.events
    events[0], events[1] = events[1], events[0]


def add_phantom_watch_event(history: SyntheticHistory) -> None:
    history.watch.events.append(StoreEvent(8, b"b", b"gone", 3, 3))


def set_stale_final_value(history: SyntheticHistory) -> None:
    history.live[b"b"] = KeyState(b"b1", 3, 3, 1, 0)


def lose_key(history: SyntheticHistory) -> None:
    del history.live[b"d"]


def lose_lease(history: SyntheticHistory) -> None:
    history.leases.clear()


def keep_revoked_lease(history: SyntheticHistory) -> None:
    history.leases[77] = LeaseStatus(100, 99, set())


def shorten_lease_ttl(history: SyntheticHistory) -> None:
    history.leases[88].granted_ttl = 50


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
    set_stale_final_value,
    lose_key,
    lose_lease,
    keep_revoked_lease,
    shorten_lease_ttl,
    undo_lease_revoke,
]


@pytest.mark.parametrize("fault", HISTORY_MUTATIONS, ids=lambda fault: fault.__name__)
def test_injected_fault_is_detected(fault: Callable[[SyntheticHistory], None]) -> None:
    history = make_valid_history()
    fault(history)
    assert history.find_violations()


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

    def kill_and_roll_back(epoch: object) -> None:
        runner.kill_at_random_time(epoch)  # type: ignore[arg-type]
        shutil.rmtree(member.data_dir)
        shutil.copytree(older, member.data_dir)

    with pytest.raises(AssertionError, match="lost: "):
        runner.run_crash_cycle(kill_and_roll_back)
