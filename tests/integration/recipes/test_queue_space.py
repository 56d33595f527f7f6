"""Queues leave space for their workers and for locks."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import suppress
from itertools import count

import pytest

from harness.polling import HANG_SECONDS, wait_for
from kvorum import Client, QuotaExceeded, WaitTimeout
from kvorum._common.per_process import PerProcess
from kvorum._toolkit import space
from kvorum._toolkit.job_queue import room
from kvorum.recipes import Queue
from kvorum.testing import Factory

pytestmark = pytest.mark.realtime

QUOTA = 16 << 20
JOB_BYTES = 50_000


@pytest.fixture
def db(kvorum_factory: Factory) -> Iterator[Client]:
    with (
        kvorum_factory.member(quota_backend_bytes=QUOTA) as member,
        Client(member.endpoint, timeout=HANG_SECONDS) as client,
    ):
        yield client


def fill(queue: Queue[bytes]) -> int:
    for added in count():
        try:
            queue.put(os.urandom(JOB_BYTES))
        except QuotaExceeded:
            return added
    raise AssertionError


def drain(queue: Queue[bytes]) -> int:
    for finished in count():
        try:
            with queue.take(timeout=0):
                pass
        except (QuotaExceeded, WaitTimeout):
            return finished
    raise AssertionError


@pytest.mark.slow
def test_full_queue_is_drained_without_a_compaction(db: Client) -> None:
    queue = Queue(db, "mails")
    added = fill(queue)
    assert 0.3 < added * JOB_BYTES / QUOTA < 0.4
    with queue.take():
        queue.put(os.urandom(JOB_BYTES))
    assert drain(queue) == added


@pytest.mark.slow
def test_many_full_queues_are_drained_between_compactions(
    db: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    # Much faster than usual, but the reported size must still include a job before the next one.
    monkeypatch.setattr(room, "_SECONDS_PER_QUOTA", 0.5 * QUOTA / JOB_BYTES)
    queues = [Queue(db, str(number)) for number in range(4)]
    left = sum(map(fill, queues))
    with queues[0].take():
        left += fill(queues[0]) - 1
    while left:
        # A compaction frees the space in the background.
        left -= wait_for(lambda: sum(map(drain, queues)) or None, "a job that fits")
        with db.lock("report", timeout=0):
            assert not db.cluster.status()[0].alarms
        db.cluster.compact(db.revision())
        db.cluster.defragment(db.cluster.status()[0].member)


@pytest.mark.parametrize(
    ("used", "expected"),
    [
        (0.3, "put take follow-up take follow-up"),
        (0.82, "take follow-up take follow-up"),
        (0.87, "take follow-up"),
        (0.91, "take"),
        (0.93, ""),
    ],
)
def test_producers_stop_before_workers(
    db: Client, monkeypatch: pytest.MonkeyPatch, used: float, expected: str
) -> None:
    queue, done = Queue(db, "mails"), []
    queue.put_many([bytes(JOB_BYTES)] * 2)
    monkeypatch.setattr(space, "_gauges", PerProcess(dict))
    monkeypatch.setattr(
        space, "_parse_usage", lambda *more: space.Usage(int(used * QUOTA), QUOTA, more[-1])
    )
    with suppress(QuotaExceeded):
        queue.put("")
        done.append("put")
    for _ in range(2):
        with suppress(QuotaExceeded), queue.take(timeout=0):
            done.append("take")
            with suppress(QuotaExceeded):
                Queue(db, "other").put("")
                done.append("follow-up")
    assert " ".join(done) == expected


def test_job_is_finished_in_a_full_store(db: Client) -> None:
    (queue := Queue(db, "mails")).put("")
    with queue.take(ttl=600), suppress(QuotaExceeded):
        while True:
            db.put("data", os.urandom(1 << 20))
    assert queue.count() == 0
