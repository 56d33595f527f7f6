"""Queues: each job is done, in order, by one worker at a time."""

from __future__ import annotations

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor
from itertools import chain

import pytest

from kvorum import AsyncClient, Client, Lost, Put
from kvorum.recipes import AsyncQueue, Queue
from kvorum.testing import Factory
from tests.harness.crowd import together, together_async
from tests.harness.member import Member
from tests.harness.wait import wait_for

JOBS = [str(number) for number in range(30)]
STOP = "stop"


def test_each_job_is_done_once(store: Member, db: Client, name: str) -> None:
    """Some jobs arrive while the workers wait. A lost wake-up ends in a timeout."""
    queue = Queue(db, name)

    def work(db: Client, _: int) -> list[str]:
        queue = Queue(db, name)
        done: list[str] = []
        while STOP not in done:
            with queue.take(timeout=20) as job:
                assert job.attempt == 1
                done.append(job.text)
        return done[:-1]

    with ThreadPoolExecutor(1) as pool:
        working = pool.submit(together, store.endpoint, work, range(3))
        assert queue.put_many(JOBS[:10]) == 10
        for job in JOBS[10:]:
            queue.put(job)
        wait_for(lambda: queue.count() == 0, "empty queue", timeout=15)
        queue.put_many([STOP] * 3)
        done = working.result()
    assert sorted(chain(*done), key=int) == JOBS
    assert db.count(prefix=f"{name}/") == 0


def test_each_job_is_done_once_async(store: Member, name: str) -> None:
    async def work(db: AsyncClient, number: int) -> None:
        queue = AsyncQueue(db, name)
        if number == 0:
            for job in JOBS:
                await queue.put(job)
            await asyncio.to_thread(wait_for, lambda: len(done) >= len(JOBS), "last job")
            await queue.put_many([STOP] * 3)
            return
        while True:
            async with queue.take(timeout=20) as job:
                if job.text == STOP:
                    return
                done.append(job.text)

    done: list[str] = []
    together_async(store.endpoint, work, range(4))
    assert sorted(done, key=int) == JOBS


def test_in_order(store: Member, db: Client, name: str) -> None:
    """Whichever client puts them."""
    with Client(store.endpoint) as other:
        for one, job in zip([db, other] * 5, JOBS[:10], strict=True):
            Queue(one, name).put(job)
    queue = Queue(db, name)
    assert queue.count() == 10
    for wanted in JOBS[:10]:
        with queue.take(timeout=0) as job:
            assert job.text == wanted
    with pytest.raises(TimeoutError), queue.take(timeout=0):
        raise AssertionError


def test_more_jobs_than_fit_into_a_transaction(kvorum_factory: Factory) -> None:
    jobs = [b"%d" % number for number in range(300)] + [bytes(600_000)] * 3
    with kvorum_factory.member(max_txn_ops=50) as member, Client(member.endpoint) as db:
        assert Queue(db, "a").put_many(jobs) == len(jobs)
        assert [entry.value for entry in db.range(prefix="a/jobs/")] == jobs


def test_a_job_that_fails_comes_back(db: Client, name: str) -> None:
    """To one who waits for it."""
    queue = Queue(db, name)
    queue.put('{"to": "ada"}')
    taken, others_wait = threading.Event(), threading.Event()

    def fail() -> None:
        with queue.take():
            taken.set()
            assert others_wait.wait(20)
            raise ZeroDivisionError

    def do() -> tuple[int, str]:
        with queue.take(timeout=20) as job:
            return job.attempt, job.json()["to"]

    with ThreadPoolExecutor(2) as pool:
        failing = pool.submit(fail)
        assert taken.wait(20)
        idle = pool.submit(do)
        with pytest.raises(TimeoutError), queue.take(timeout=0.3):
            raise AssertionError
        others_wait.set()
        with pytest.raises(ZeroDivisionError):
            failing.result()
        assert idle.result() == (2, "ada")
    assert queue.count() == 0


def test_a_worker_that_is_late(db: Client, name: str) -> None:
    """Its claim was lost, and another has done the job."""
    queue = Queue(db, name)
    queue.put("mail")

    def be_late() -> None:
        with queue.take() as job:
            db.delete(prefix=f"{name}/taken/")
            with queue.take(timeout=0) as again:
                assert again.attempt == 2
                assert again.token > job.token
                assert not db.commit(Put("result", "late"), when=job.entry)
                assert db.commit(Put("result", "good"), when=again.entry)

    with pytest.raises(Lost):
        be_late()
    assert queue.count() == 0
