"""Counters and rate limiters: nothing is counted twice, and nothing is left out."""

from __future__ import annotations

from itertools import chain
from time import monotonic

import pytest

from kvorum import AsyncClient, Busy, Client
from kvorum.recipes import AsyncCounter, AsyncRateLimiter, Counter, RateLimiter
from tests.harness.crowd import together, together_async
from tests.harness.member import Member


def test_each_caller_gets_its_own_number(store: Member, db: Client, name: str) -> None:
    async def add(db: AsyncClient, _: int) -> list[int]:
        return [await AsyncCounter(db, name).add() for _ in range(5)]

    counter = Counter(db, name)
    assert counter.get() == 0
    assert sorted(chain(*together_async(store.endpoint, add, range(4)))) == list(range(1, 21))
    assert counter.add(-25) == counter.get() == -5
    with pytest.raises(TypeError, match="amount must be a whole number"):
        counter.add(0.5)  # type: ignore[arg-type]


def test_a_burst_gets_exactly_the_limit(store: Member, name: str) -> None:
    def ask(db: Client, _: int) -> bool:
        try:
            RateLimiter(db, name, limit=4, per=3600).wait(timeout=0)
        except Busy:
            return False
        return True

    assert sum(together(store.endpoint, ask, range(7))) == 4


def test_callers_wait_for_the_period_to_pass(store: Member, name: str) -> None:
    async def call(db: AsyncClient, _: int) -> float:
        await AsyncRateLimiter(db, name, limit=2, per=0.3).wait(timeout=30)
        return monotonic()

    began = monotonic()
    times = sorted(together_async(store.endpoint, call, range(6)))
    assert all(time - began >= 0.3 * (number // 2) for number, time in enumerate(times))


def test_invalid_limits(db: Client) -> None:
    with pytest.raises(ValueError, match="limit must be at least 1"):
        RateLimiter(db, "a", limit=0, per=1)
    with pytest.raises(ValueError, match="per must be above 0"):
        RateLimiter(db, "a", limit=1, per=0)


@pytest.mark.parametrize(("before", "after", "allowed"), [(3, 5, 2), (10, 3, 0), (10, 4, 1)])
def test_a_new_limit(db: Client, name: str, before: int, after: int, allowed: int) -> None:
    for limit in [before] * 3 + [after] * allowed:
        RateLimiter(db, name, limit, per=3600).wait(timeout=0)
    with pytest.raises(Busy):
        RateLimiter(db, name, after, per=3600).wait(timeout=0)


def test_the_wrong_kind_of_client(db: Client) -> None:
    with pytest.raises(TypeError, match=r"requires a kvorum\.AsyncClient, not Client"):
        AsyncCounter(db, "a")  # type: ignore[arg-type]
    for wrong in (AsyncClient("127.0.0.1:1"), "127.0.0.1:1"):
        with pytest.raises(TypeError, match=r"requires a kvorum\.Client, not"):
            Counter(wrong, "a")  # type: ignore[arg-type]
