"""Recipes that write without reading first give the same results as those that read."""

from __future__ import annotations

import random
from collections import deque
from collections.abc import Callable
from contextlib import contextmanager, suppress
from time import time
from typing import Any
from unittest.mock import patch

import pytest

from harness.polling import HANG_SECONDS
from kvorum import Client, Delete, LeaseLost, RateLimited, WaitTimeout
from kvorum._common.status_codes import Code
from kvorum._toolkit import recent_state, space
from kvorum._wire.http2.core.grpc_headers import RpcError
from kvorum.client.aio import keeper
from kvorum.client.plan import RpcAttemptStep
from kvorum.client.rpc_methods import LEASE_REVOKE, TXN
from kvorum.recipes import Counter, Queue, RateLimiter

pytestmark = pytest.mark.realtime


@pytest.fixture(autouse=True)
def fast_machine(monkeypatch):
    monkeypatch.setattr(recent_state, "_MAX_AGE_SECONDS", 600)
    monkeypatch.setattr(keeper, "_SHORT_HOLD_SECONDS", 600)
    monkeypatch.setattr(space, "get_valid_seconds", lambda room: 600)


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


class ResponseDropper:
    """Drops the response to one of the client's transactions, selected by the zero-based
    `txn_index`.

    If `delay_request` is set, the request is also held back until `deliver_delayed_request` is
    called.
    """

    def __init__(self, db: Client, txn_index: int, *, delay_request: bool) -> None:
        self.has_dropped = False
        self.on_drop: Callable[[], object] = lambda: None
        self._remaining, self._delay_request = txn_index, delay_request
        self._delayed_request: RpcAttemptStep | None = None
        self._send = db._transport._send
        db._transport._send = self._send_or_drop

    def _send_or_drop(self, request: RpcAttemptStep) -> Any:
        self._remaining -= request.path == TXN.path
        if self._remaining >= 0 or self.has_dropped:
            return self._send(request)
        self.has_dropped = True
        if self._delay_request:
            self._delayed_request = request
        else:
            self._send(request)
        self.on_drop()
        raise RpcError(Code.UNAVAILABLE, "the response was lost")

    def deliver_delayed_request(self) -> None:
        if self._delayed_request is not None:
            with suppress(RpcError):  # the request's lease may be gone
                self._send(self._delayed_request)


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


def test_calls_in_a_row_send_one_request_for_each_write(db, name, request):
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
    # etcd may apply the claim before its lease's grant, and the claim is then repeated.
    allowed = (5,) if request.node.callspec.id == "kvorum" else (5, 6)
    # The empty leases are revoked in the background, at any time.
    assert [path for path in paths if path != LEASE_REVOKE.path] in [
        [TXN.path] * count for count in allowed
    ]


def test_job_that_somebody_else_has_deleted_is_not_finished(db, name):
    (queue := Queue(db, name)).put("")
    with pytest.raises(LeaseLost, match="another worker"), queue.take() as job:
        db.commit(Delete(job.entry.key))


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
