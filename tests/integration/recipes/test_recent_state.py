"""Recipes that write without reading first give the same results as those that read."""

from __future__ import annotations

import asyncio
import copy
import os
import random
from collections import deque
from contextlib import contextmanager, suppress
from time import time
from unittest.mock import patch

import pytest
from kvorum.recipes.blocking.queue_hints import Hints

from kvorum import AsyncClient, Client, Delete, LeaseLost, RateLimited, WaitTimeout
from kvorum._toolkit import recent_state
from kvorum.client.aio import resource_lifecycle, spare_leases
from kvorum.client.rpc_methods import TXN
from kvorum.recipes import AsyncRateLimiter, Counter, Queue, RateLimiter
from tests.harness.hide_nonportable_apis import posix_only
from tests.harness.polling import HANG_SECONDS
from tests.integration.recipes.test_outages import ResponseDropper

pytestmark = pytest.mark.realtime


@pytest.fixture(autouse=True)
def fast_machine(monkeypatch):
    monkeypatch.setattr(recent_state, "_MAX_AGE_SECONDS", 600)
    monkeypatch.setattr(spare_leases, "_MAX_AGE_SECONDS", 600)
    monkeypatch.setattr(resource_lifecycle, "_SHORT_HOLD_SECONDS", 600)


@pytest.fixture
def other_db(store):
    with Client(store.endpoint, timeout=HANG_SECONDS) as client:
        yield client


@contextmanager
def record_requests(db):
    """Provide a list with the method of each request that `db` has waited for."""
    session, paths = db._view.session, []
    with patch.object(session, "call", wraps=session.call) as spy:
        yield paths
    paths += [call.args[0].path for call in spy.call_args_list]


@contextmanager
def lose_a_response(db, rng):
    """Sometimes lose the response to the first transaction, or deliver it after the block."""
    if rng.random() < 0.85:
        yield
        return
    dropper = ResponseDropper(db, rng.randrange(2), delay_request=rng.random() < 0.5)
    try:
        yield
    finally:
        del db._transport._send
    dropper.deliver_delayed_request()


def test_random_calls_match_a_model(db, other_db, name, seed, monkeypatch):
    monkeypatch.setattr(recent_state, "_CONFLICT_PAUSE_SECONDS", 0)
    rng, total, jobs = random.Random(seed), 0, deque()
    sides = [(one, Counter(one, f"{name}/n"), Queue(one, f"{name}/q")) for one in (db, other_db)]
    sides[1][2]._hints = Hints()  # as in another process
    client, counter, queue = sides[0]
    for step in range(300):
        if rng.random() < 0.3:
            client, counter, queue = rng.choice(sides)
        action = rng.choices(["add", "set", "put", "take"], [5, 1, 5, 5])[0]
        if action == "set":
            db.put(f"{name}/n/value", str(total := rng.randrange(100)))
            continue
        if action == "take" and not jobs:
            with pytest.raises(WaitTimeout), queue.take(timeout=0):
                pass
            continue
        with lose_a_response(client, rng):
            if action == "add":
                assert counter.add(3) == (total := total + 3)
            elif action == "put":
                jobs.append((queue.put(str(step)), str(step), 1))
            else:
                with queue.take(timeout=HANG_SECONDS) as job:
                    assert (job.id, job.text, job.attempt) == jobs.popleft()
    assert (counter.get(), queue.count()) == (total, len(jobs))


@pytest.mark.parametrize("scale", [1, 8])
def test_random_limits_count_all_calls(db, other_db, name, seed, monkeypatch, scale):
    monkeypatch.setattr(recent_state, "_CONFLICT_PAUSE_SECONDS", 0)
    rng, calls = random.Random(seed), 0
    limits = {
        RateLimiter(one, name, limit, per=3600): limit
        for one, limit in [(db, 9 * scale), (other_db, 14 * scale)]
    }
    for _ in range(150):
        limiter = rng.choice(list(limits))
        if rng.random() < 0.04 / scale**2:
            db.delete(prefix=f"{name}/")
            calls = 0
        is_allowed = False
        with suppress(RateLimited):
            limiter.wait(timeout=0)
            is_allowed = True
        assert is_allowed == (calls < limits[limiter])
        calls += is_allowed


def test_remembered_count_allows_for_full_batches_of_others(db, store, name):
    async def fill():
        async with AsyncClient(store.endpoint, timeout=HANG_SECONDS) as other:
            crowd = AsyncRateLimiter(other, name, 100, per=3600)
            await asyncio.gather(*(crowd.wait() for _ in range(99)))

    (limiter := RateLimiter(db, name, 100, per=3600)).wait()
    asyncio.run(fill())
    with pytest.raises(RateLimited):
        limiter.wait(timeout=0)


def test_remembered_period_is_checked(db, name):
    (limiter := RateLimiter(db, name, 5, per=3600)).wait()
    db.delete(prefix=f"{name}/")
    RateLimiter(db, name, 5, per=60).wait()
    with pytest.raises(ValueError, match=r"in use with per=60\.0"):
        limiter.wait()


@pytest.mark.parametrize("limit", [10, 150, 890])
def test_refusal_after_a_lowered_limit_reads_few_calls(db, name, limit):
    RateLimiter(db, name, 1, per=3600).wait()
    db.delete(prefix=f"{name}/calls/")
    now = time()
    db.put_many({f"{name}/calls/{int((now - age) * 1e6):016x}-0": "" for age in range(1000)})
    view = type(db._view)
    with (
        patch.object(view, "to_entries", autospec=True, side_effect=view.to_entries) as spy,
        pytest.raises(RateLimited) as error,
    ):
        RateLimiter(db, name, limit, per=3600).wait(timeout=0)
    assert sum(len(call.args[1]) for call in spy.call_args_list) < 40
    due = now - (limit - 1) + 3600
    assert due - time() <= error.value.retry_after <= due - now + 0.002


def test_calls_in_a_row_send_one_request_for_each_write(db, name):
    counter, queue = Counter(db, f"{name}/n"), Queue(db, f"{name}/q")
    limiter = RateLimiter(db, f"{name}/r", 100, per=3600)

    def use_all():
        counter.add()
        limiter.wait()
        queue.put("")
        with queue.take():
            pass

    use_all()
    use_all()
    with record_requests(db) as paths:
        use_all()
    assert paths == [TXN.path] * 5


def test_counter_in_a_loop_lets_another_process_add(db, other_db, name):
    quick, slow, send = Counter(db, name), Counter(other_db, name), other_db._transport._send
    quick.add()

    def send_after_the_other(step):
        if quick._recent._kept:  # with a read, it would be no quicker
            quick.add()
        return send(step)

    other_db._transport._send = send_after_the_other
    assert slow.add() == quick.get()


def take_marker_lease(db, queue, name, work):
    queue.put("")
    with queue.take(ttl=600) as job:
        (marker,) = db.range(prefix=f"{name}/taken/")
        work(job)
    return job, marker.lease


def test_lease_serves_another_job_only_if_the_first_never_saw_it(db, name):
    queue, owned = Queue(db, name), f"{name}-owned"
    take_marker_lease(db, queue, name, id)
    unseen, first = take_marker_lease(db, queue, name, lambda job: job.held)
    assert not unseen.held
    assert unseen.lease.id != first
    with pytest.raises(LeaseLost):
        db.put(owned, "", lease=unseen.lease.id)
    seen, second = take_marker_lease(
        db, queue, name, lambda job: db.put(owned, "", lease=job.lease)
    )
    assert seen.lease.id == second == first
    assert db.get(owned) is None
    assert take_marker_lease(db, queue, name, id)[1] != second


def test_receipt_of_an_earlier_job_does_not_finish_the_next(db, name):
    queue = Queue(db, name)
    for _ in range(2):
        take_marker_lease(db, queue, name, id)
    with pytest.raises(LeaseLost, match="another worker"):
        take_marker_lease(db, queue, name, lambda job: db.commit(Delete(job.entry.key)))


def test_guess_does_not_pass_over_a_delayed_job(db, name):
    queue = Queue(db, name)
    queue.put("delayed")
    with suppress(KeyError), queue.take():
        raise KeyError
    db.delete(prefix=f"{name}/timers/")
    texts = []
    for _ in range(2):
        queue.put("new")
        with queue.take() as job:
            texts.append(job.text)
    assert texts == ["new", "delayed"]


def fork_and_exit(_):
    if not (child := os.fork()):
        os._exit(0)
    os.waitpid(child, 0)


@posix_only("fork")
@pytest.mark.parametrize("work", [copy.deepcopy, fork_and_exit, repr])
def test_lease_that_was_copied_is_not_reused(db, name, work):
    queue = Queue(db, name)
    take_marker_lease(db, queue, name, id)
    _, first = take_marker_lease(db, queue, name, work)
    assert take_marker_lease(db, queue, name, id)[1] != first


def test_late_request_for_a_guessed_job_has_no_effect(db, other_db, name):
    queue = Queue(db, name)
    take_marker_lease(db, queue, name, id)
    other = Queue(other_db, name)
    other._hints = Hints()
    other.put("first")
    queue.put("guessed")
    dropper = ResponseDropper(db, 0, delay_request=True)
    with queue.take() as job:
        assert job.text == "first"
    dropper.deliver_delayed_request()
    with other.take(timeout=0) as job:
        assert (job.text, job.attempt) == ("guessed", 1)


def test_producer_need_not_read_the_jobs(members, kvorum):
    member = members(kvorum).start()
    with Client(member.endpoint, timeout=HANG_SECONDS) as db:
        db.auth.add_role("producer")
        db.auth.grant_permission("producer", prefix="mails/jobs/", access="write")
        db.auth.grant_permission("producer", prefix="mails/f", access="readwrite")
        for user, role in ("root", "root"), ("ada", "producer"):
            db.auth.add_user(user, password="secret")
            db.auth.grant_role(user, role)
        db.auth.enable()
    with Client(member.endpoint, user="ada", password="secret", timeout=HANG_SECONDS) as db:
        queue = Queue(db, "mails")
        assert len({queue.put("") for _ in range(3)}) == 3
