"""Counters and rate limiters count every call exactly once."""

from __future__ import annotations

import asyncio
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext
from functools import partial
from itertools import chain
from threading import Event
from time import monotonic, sleep, time

import pytest

from harness.member_process import MemberProcess
from harness.parallel_clients import run_clients_in_tasks, run_clients_in_threads
from harness.polling import HANG_SECONDS, wait_for
from kvorum import AsyncClient, Client, Put, QuotaExceeded, RateLimited, Unavailable, WaitTimeout
from kvorum._toolkit import space
from kvorum.client.plan import RpcAttemptStep
from kvorum.recipes import AsyncCounter, AsyncRateLimiter, Counter, Queue, RateLimiter

pytestmark = pytest.mark.realtime

PATCHED_LATE = """
import sys
from kvorum import Client
from kvorum.recipes import RateLimiter
from gevent import monkey, pool

monkey.patch_all()
with Client(sys.argv[1], timeout=30) as db:
    limiter = RateLimiter(db, sys.argv[2], limit=400, per=3600)
    pool.Pool(40).map(lambda _: limiter.wait(timeout=0.005), range(400))
"""


def test_concurrent_increments_return_unique_values(
    store: MemberProcess, db: Client, name: str
) -> None:
    async def increment_counter(db: AsyncClient, _: int) -> list[int]:
        return [await AsyncCounter(db, name).add() for _ in range(5)]

    counter = Counter(db, name)
    assert counter.get() == 0
    assert sorted(
        chain(*run_clients_in_tasks(store.endpoint, increment_counter, range(4)))
    ) == list(range(1, 21))
    assert counter.add(-25) == counter.get() == -5
    with pytest.raises(TypeError, match="amount must be a whole number"):
        counter.add(0.5)


def test_rate_limiter_allows_burst_of_exactly_the_limit(store: MemberProcess, name: str) -> None:
    def try_acquire(db: Client, _: int) -> bool:
        try:
            RateLimiter(db, name, limit=4, per=3600).wait(timeout=0)
        except WaitTimeout:
            return False
        return True

    assert sum(run_clients_in_threads(store.endpoint, try_acquire, range(7))) == 4


def test_callers_wait_for_the_period_to_pass(store: MemberProcess, name: str) -> None:
    async def wait_for_permit(db: AsyncClient, _: int) -> float:
        await AsyncRateLimiter(db, name, limit=2, per=0.3).wait(timeout=HANG_SECONDS)
        return monotonic()

    started_at = monotonic()
    times = sorted(run_clients_in_tasks(store.endpoint, wait_for_permit, range(6)))
    assert all(at - started_at >= 0.3 * (number // 2) for number, at in enumerate(times))


def test_invalid_limit_or_period_is_rejected(db: Client) -> None:
    with pytest.raises(ValueError, match="limit must be at least 1"):
        RateLimiter(db, "a", limit=0, per=1)
    with pytest.raises(ValueError, match="per must be above 0"):
        RateLimiter(db, "a", limit=1, per=0)


@pytest.mark.parametrize(("old_limit", "new_limit", "allowed"), [(3, 5, 2), (10, 3, 0), (10, 4, 1)])
def test_changed_limit_counts_earlier_calls(
    db: Client, name: str, old_limit: int, new_limit: int, allowed: int
) -> None:
    for limit in [old_limit] * 3 + [new_limit] * allowed:
        RateLimiter(db, name, limit, per=3600).wait(timeout=0)
    with pytest.raises(WaitTimeout):
        RateLimiter(db, name, new_limit, per=3600).wait(timeout=0)


def test_wrong_client_type_is_rejected(db: Client) -> None:
    with pytest.raises(TypeError, match=r"requires a kvorum\.AsyncClient, not Client"):
        AsyncCounter(db, "a")
    for wrong_client in (AsyncClient("127.0.0.1:1"), "127.0.0.1:1"):
        with pytest.raises(TypeError, match=r"requires a kvorum\.Client, not"):
            Counter(wrong_client, "a")


@pytest.mark.usefixtures("frequent_thread_switches")
def test_only_the_limit_refuses_a_call(db: Client, name: str) -> None:
    # Callers time out while they wait for their turn. If one counts twice, the last is refused.
    limiter = RateLimiter(db, name, limit=600, per=3600)
    with ThreadPoolExecutor(40) as pool:
        calls = [pool.submit(limiter.wait, timeout=n % 4 / 500) for n in range(600)]
    errors = [call.exception() for call in calls if call.exception()]
    assert len(errors) < 100
    for error in errors:  # with such a short timeout, a busy server can respond too late
        assert isinstance(error, Unavailable)
        limiter.wait(timeout=HANG_SECONDS)
    for timeout in (0, 0.05):
        with pytest.raises(RateLimited, match="try again in 3") as error:
            limiter.wait(timeout=timeout)
        assert 3000 < error.value.retry_after <= 3600


def test_tasks_that_write_at_once_get_exactly_the_limit(
    store: MemberProcess, db: Client, name: str
) -> None:
    async def take_permits(db: AsyncClient, _: int) -> None:
        limiter = AsyncRateLimiter(db, name, limit=150, per=3600)
        await asyncio.gather(*(limiter.wait(timeout=HANG_SECONDS) for _ in range(75)))

    run_clients_in_tasks(store.endpoint, take_permits, range(2))
    assert db.count(prefix=f"{name}/calls/") == 150


def test_remembered_count_allows_for_batches_of_the_previous_release(db: Client, name: str) -> None:
    (limiter := RateLimiter(db, name, 33, per=3600)).wait()
    calls = (Put(f"{name}/calls/{int(time() * 1e6):016x}-0-{n}", "") for n in range(32))
    db.commit(*calls, Put(f"{name}/period", "3600.0"))
    with pytest.raises(RateLimited):
        limiter.wait(timeout=0)


@pytest.mark.parametrize("suffix", ["", "/calls", "/waiting", "/period", "/next"])
def test_limiter_ignores_recipes_of_the_same_or_a_nested_name(
    db: Client, name: str, suffix: str
) -> None:
    other = name + suffix
    with db.lock(other, ttl=600), db.lock(f"{other}/waiting", ttl=600):
        Counter(db, other).add()
        Queue(db, other).put("job")
        db.put(f"{name}/next", "0")  # makes the limiter look for numbered calls
        before = {entry.key for entry in db.range(prefix=f"{name}/") if not entry.lease}
        limiter = RateLimiter(db, name, limit=1, per=0.2)
        limiter.wait(timeout=0)
        limiter.wait(timeout=HANG_SECONDS)
        assert {entry.key for entry in db.range(prefix=f"{name}/") if not entry.lease} == before


@pytest.mark.parametrize(("used_share", "has_room"), [(0.87, True), (0.91, False)])
def test_limiter_leaves_the_end_of_the_quota_to_locks(
    db: Client, name: str, monkeypatch: pytest.MonkeyPatch, used_share: float, has_room: bool
) -> None:
    usage = partial(space.Usage, int(used_share * 1e9), 1e9)
    monkeypatch.setattr(space, "_parse_usage", lambda *_: usage(monotonic()))
    with nullcontext() if has_room else pytest.raises(QuotaExceeded):
        RateLimiter(db, name, limit=5, per=3600).wait()
    assert db.count(prefix=f"{name}/calls/") == has_room


def test_busy_process_lets_a_distant_one_add(store: MemberProcess, db: Client, name: str) -> None:
    is_done, send = Event(), db._transport._send

    def add_until_done() -> int:
        with Client(store.endpoint, timeout=HANG_SECONDS) as near:
            counter = Counter(near, name)
            return sum(bool(counter.add()) for _ in iter(is_done.is_set, True))

    def send_slowly(step: RpcAttemptStep) -> object:
        sleep(0.05)
        return send(step)

    with ThreadPoolExecutor(1) as pool:
        additions = pool.submit(add_until_done)
        try:
            wait_for(Counter(db, name).get, "the first addition")
            db._transport._send = send_slowly
            Counter(db, name).add()
        finally:
            is_done.set()
    assert Counter(db, name).get() == additions.result() + 1


@pytest.mark.parametrize("store", ["kvorum"], indirect=True)
def test_greenlets_take_turns_if_patched_after_the_import(store: MemberProcess, name: str) -> None:
    command = [sys.executable, "-c", PATCHED_LATE, store.endpoint, name]
    subprocess.run(command, check=True, timeout=HANG_SECONDS)


def test_another_period_is_rejected(db: Client, name: str) -> None:
    RateLimiter(db, name, limit=5, per=3600).wait()
    with pytest.raises(ValueError, match=r"in use with per=3600\.0, not 1\.0"):
        RateLimiter(db, name, limit=5, per=1).wait()
