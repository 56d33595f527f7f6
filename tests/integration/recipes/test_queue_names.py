"""A queue neither uses nor waits for the keys of nested names, and leaves none of its own."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import pytest

from harness.polling import HANG_SECONDS, wait_for
from kvorum import Client, WaitTimeout
from kvorum._toolkit.job_queue import requests
from kvorum.recipes import Counter, Queue

pytestmark = pytest.mark.realtime

FOLDERS = "jobs", "waiting", "taken", "jobs-delayed", "jobs-delayed/1", "timers/1", "failed"


@pytest.mark.parametrize("suffix", ["", "/0", "/7"])
def test_nested_names_do_not_interfere(
    db: Client, name: str, suffix: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(requests, "PAGE_KEYS", 3)
    db = db.namespace(f"{name}/")
    for nested in (f"mail/{folder}{suffix}" for folder in FOLDERS):
        Queue(db, nested).put_many(["other"] * 9)
        Counter(db, f"{nested}/1").add()
        db.lock(f"{nested}/2", ttl=600).acquire()
    others = list(db.range())
    queue = Queue(db, "mail", max_attempts=2)
    assert (queue.count(), queue.failed()) == (0, {})
    assert not any(queue.requeue(entry.key.removeprefix("mail/failed/")) for entry in others[:12])
    with pytest.raises(WaitTimeout), queue.take(timeout=0):
        raise AssertionError

    def fail_a_job() -> str:
        with suppress(KeyError), queue.take(timeout=HANG_SECONDS) as job:
            raise KeyError
        return job.id

    with ThreadPoolExecutor(1) as pool:
        worker = pool.submit(fail_a_job)
        wait_for(lambda: db.count(prefix="mail/waiting/00"), "the idle worker")
        id = Queue(db, "mail").put("fails")
        assert worker.result() == id
    assert queue.count() == 1
    db.delete(prefix="mail/timers/1/00")
    assert [fail_a_job()] == list(queue.failed()) == [id]
    assert queue.requeue(id)
    queue.put_many(texts := list("abcdefg"))
    assert queue.count() == 8
    for text in "fails", *texts:
        with queue.take(timeout=0) as job:
            assert job.text == text
    assert [entry for entry in db.range() if entry.key != "mail/fence"] == others


def test_lock_can_be_named_after_a_job(db: Client, name: str) -> None:
    queue = Queue(db, name)
    queue.put_many(["a", "b"])
    with queue.take() as job, db.lock(job.entry.key), queue.take(timeout=0) as second:
        assert (queue.count(), second.text) == (2, "b")


def test_permanent_fence_of_an_earlier_release_gets_a_lease(db: Client, name: str) -> None:
    db.put(f"{name}/fence", '{"kvorum": "queue"}')
    (queue := Queue(db, name)).put("")
    with queue.take():
        pass
    assert all(entry.lease for entry in db.range(prefix=f"{name}/"))
