"""Tests that the chaos tests' history checker detects each kind of violation."""

from __future__ import annotations

import asyncio
from collections import deque
from dataclasses import replace
from pathlib import Path
from random import Random

import pytest

from harness.history import History, group_events_by_revision
from kvorum._wire.pb import etcdserverpb as pb
from kvorum.testing.history import (
    Event,
    Get,
    GetResult,
    KeyValue,
    Operation,
    Put,
    PutResult,
)
from kvorum.testing.watch_guarantees import Response, Watch
from tests.e2e.chaos.history_checks import find_history_violations
from tests.e2e.chaos.resuming_watcher import BROADCAST_WATCH_ID, ResumingWatcher
from tests.e2e.chaos.watch_attribution import EtcdVersion, WatchServingMember


def make_key_value(number: int) -> KeyValue:
    return KeyValue(b"k", b"%d" % number, 2, number + 1, number, 0)


def make_history(count: int) -> History:
    """Return a history in which one key is written ``count`` times and read after each write. The
    first write has revision 2."""
    history = History()
    for number in range(1, count + 1):
        revision, start = number + 1, float(2 * number)
        put = Operation("a", Put(b"k", b"%d" % number), start, start + 0.5, PutResult(revision))
        result = GetResult(revision, (make_key_value(number),), 1)
        history.add(put)
        history.add(Operation("b", Get(b"k"), start + 1, start + 1.5, result))
    return history


def make_watcher(numbers: list[int]) -> ResumingWatcher:
    watcher = ResumingWatcher("w", [None], Random(1), b"k", b"", start=2)
    for number in numbers:
        event = Event("put", make_key_value(number))
        watcher.current_watch.responses.append(Response(number + 1, (event,)))
    return watcher


def report_violations(history: History, numbers: list[int]) -> str:
    return "\n".join(find_history_violations(history, [make_watcher(numbers)], 6, compacted=False))


def test_events_from_several_watches_are_merged() -> None:
    first, second, fourth = (Event("put", make_key_value(number)) for number in (1, 2, 4))
    watch = Watch(b"k", start=2, responses=[Response(3, (first, second))])
    other = Watch(b"k", start=3, responses=[Response(5, (second, fourth))])
    assert group_events_by_revision([other, watch]) == {2: (first,), 3: (second,), 5: (fourth,)}


async def assert_violations_are_detected() -> None:
    assert report_violations(make_history(5), [1, 2, 3, 4, 5]) == ""

    stale = make_history(5)
    stale.operations[-1] = replace(
        stale.operations[-1], result=GetResult(5, (make_key_value(4),), 1)
    )
    assert "its revision is not newer" in report_violations(stale, [1, 2, 3, 4, 5])

    lost = make_history(5)
    # Reuses the 4th put's revision.
    lost.operations[8:] = [Operation("a", Put(b"k", b"new"), 10.0, 10.5, PutResult(5))]
    assert "two writes have revision 5" in report_violations(lost, [1, 2, 3, 4])

    assert "never arrived" in report_violations(make_history(5), [1, 2, 4, 5])
    assert "arrived twice" in report_violations(make_history(5), [1, 2, 2, 3, 4, 5])
    assert "stopped at revision 4 and missed" in report_violations(make_history(5), [1, 2, 3])


def test_each_kind_of_violation_is_detected() -> None:
    asyncio.run(assert_violations_are_detected())


def make_watch_attribution(
    log: Path, release: EtcdVersion, *, is_kvorum: bool = False, snapshots: int = 1
) -> WatchServingMember:
    """Return a record of a member that installed ``snapshots`` snapshots during a watch.

    The member's log also shows one snapshot before the watch and one after it.
    """
    line = b'{"level":"info","msg":"applying snapshot"}\n'
    log.write_bytes(line * (snapshots + 2))
    size = len(line)
    lifecycle = deque([(1.0, "starts"), (2.5, "is paused"), (9.0, "is resumed")])
    return WatchServingMember(
        "b", release, is_kvorum, log, lifecycle, 2.0, size, 3.0, size * (snapshots + 1)
    )


def check_attributed_watch(attribution: WatchServingMember, numbers: list[int]) -> str:
    """Build a watch that received the puts in ``numbers`` from the member described by
    ``attribution``. Check the watch and return any violations."""

    async def run_checks() -> str:
        watcher = make_watcher(numbers)
        watcher.attributions[watcher.current_watch.name] = attribution
        return "\n".join(find_history_violations(make_history(5), [watcher], 6, compacted=False))

    return asyncio.run(run_checks())


PUTS_WITH_DUPLICATES = [1, 2, 3, 2, 3, 4, 5]


def test_report_names_serving_member_and_its_recent_events(tmp_path: Path) -> None:
    report = check_attributed_watch(
        make_watch_attribution(tmp_path / "log", (3, 7, 1), is_kvorum=True), PUTS_WITH_DUPLICATES
    )
    assert "arrived twice" in report
    assert "watch w #0 was served by b (Kvorum) from 2.00 to 3.00;" in report
    assert "snapshots installed during the watch: 1;" in report
    assert "recent events: 1.00 starts, 2.50 is paused" in report
    assert "is resumed" not in report


@pytest.mark.parametrize(
    "numbers", [PUTS_WITH_DUPLICATES, [1, 1, 2, 3, 4, 5], [1, 2, 3, 4, 5, 1, 2, 3, 4, 5]]
)
def test_old_etcd_may_resend_events_once_per_snapshot(tmp_path: Path, numbers: list[int]) -> None:
    assert (
        check_attributed_watch(make_watch_attribution(tmp_path / "log", (3, 5, 1)), numbers) == ""
    )
    assert (
        check_attributed_watch(make_watch_attribution(tmp_path / "log", (3, 5, 7)), numbers) == ""
    )
    for release in [(3, 5, 8), (3, 6, 0), (3, 7, 1)]:
        assert "arrived twice" in check_attributed_watch(
            make_watch_attribution(tmp_path / "log", release), numbers
        )
    assert "arrived twice" in check_attributed_watch(
        make_watch_attribution(tmp_path / "log", (3, 5, 1), is_kvorum=True), numbers
    )
    assert "arrived twice" in check_attributed_watch(
        make_watch_attribution(tmp_path / "log", (3, 5, 1), snapshots=0), numbers
    )


def test_requested_progress_notification_from_old_etcd_is_ignored(tmp_path: Path) -> None:
    """Old etcd releases can send a progress notification before the events that it covers."""
    for release, is_kvorum, is_trusted in [
        ((3, 5, 1), False, False),
        ((3, 5, 8), False, True),
        ((3, 5, 1), True, True),
    ]:
        for watch_id, is_checked in [(BROADCAST_WATCH_ID, is_trusted), (0, True)]:
            watcher = make_watcher([1, 2, 3])
            watcher.attributions[watcher.current_watch.name] = make_watch_attribution(
                tmp_path / "log", release, is_kvorum=is_kvorum
            )
            notification = pb.WatchResponse(watch_id=watch_id)
            notification.header.revision = 6
            assert not watcher._handle_response(
                watcher.current_watch, notification.SerializeToString()
            )
            watcher.current_watch.responses += make_watcher([4, 5]).current_watch.responses
            report = "\n".join(
                find_history_violations(make_history(5), [watcher], 6, compacted=False)
            )
            assert ("is not bookmarkable" in report) == is_checked, (release, is_kvorum, watch_id)
