"""Counters and rate limiters count every call exactly once."""

from __future__ import annotations

import asyncio
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from itertools import chain
from time import monotonic

import pytest

from kvorum import AsyncClient, Client, Put, RateLimited, WaitTimeout
from kvorum.recipes import AsyncCounter, AsyncRateLimiter, Counter, RateLimiter
from tests.harness.member_process import MemberProcess
from tests.harness.parallel_clients import run_clients_in_tasks, run_clients_in_threads
from tests.harness.polling import HANG_SECONDS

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
    assert all(time - started_at >= 0.3 * (number // 2) for number, time in enumerate(times))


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
    # Callers time out while another takes their permits. If one counts twice, the last is refused.
    limiter = RateLimiter(db, name, limit=3000, per=3600)
    with ThreadPoolExecutor(40) as pool:
        calls = [pool.submit(limiter.wait, timeout=n % 4 / 500) for n in range(3000)]
    assert [call.exception() for call in calls if call.exception()] == []
    for timeout in (0, 0.05):
        with pytest.raises(RateLimited, match="try again in 3") as error:
            limiter.wait(timeout=timeout)
        assert 3000 < error.value.retry_after <= 3600


@pytest.mark.parametrize("earlier_calls", [0, 1])  # after a call, the next does not count first
def test_cancelled_call_leaves_the_others_their_permits(
    store: MemberProcess, name: str, earlier_calls: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    commit, tasks = AsyncClient.commit, []

    async def cancel_after_write(db, *ops, **options):
        await asyncio.sleep(0)
        result = await commit(db, *ops, **options)
        if asyncio.current_task() in tasks[:2] and sum(isinstance(op, Put) for op in ops) > 2:
            raise asyncio.CancelledError
        return result

    async def call_together(db: AsyncClient, _: int) -> int:
        limiter = AsyncRateLimiter(db, name, limit=30 + earlier_calls, per=3600)
        for _ in range(earlier_calls):
            await limiter.wait()
        tasks.extend(asyncio.create_task(limiter.wait(timeout=HANG_SECONDS)) for _ in range(30))
        await asyncio.wait(tasks)
        assert [task.exception() for task in tasks[2:]] == [None] * 28
        cancelled = sum(task.cancelled() for task in tasks)
        for _ in range(cancelled):
            await limiter.wait(timeout=0)
        with pytest.raises(RateLimited):
            await limiter.wait(timeout=0)
        return cancelled

    monkeypatch.setattr(AsyncClient, "commit", cancel_after_write)
    assert run_clients_in_tasks(store.endpoint, call_together, range(1))[0] > 0


@pytest.mark.parametrize("store", ["kvorum"], indirect=True)
def test_greenlets_take_turns_if_patched_after_the_import(store: MemberProcess, name: str) -> None:
    command = [sys.executable, "-c", PATCHED_LATE, store.endpoint, name]
    subprocess.run(command, check=True, timeout=HANG_SECONDS)


def test_another_period_is_rejected(db: Client, name: str) -> None:
    RateLimiter(db, name, limit=5, per=3600).wait()
    with pytest.raises(ValueError, match=r"in use with per=3600\.0, not 1\.0"):
        RateLimiter(db, name, limit=5, per=1).wait()
