"""What was sent in the last hours, in bounded memory."""

from __future__ import annotations

import random

import pytest

from kvorum.sidecar.insight.traffic_past import (
    FINE,
    INTERVAL,
    MOST,
    Past,
    Sender,
    SlowRequest,
    Usage,
    Uses,
    bucket_of,
    quantile,
)
from tests.harness.seeds import new_random, session_seed


def usage(calls: float, seconds: float = 0.001) -> Usage:
    used = Usage()
    used.calls = used.bytes = calls
    used.times = {bucket_of(seconds): calls}
    return used


def test_each_minute_has_what_its_intervals_had() -> None:
    past = Past()
    for number in range(300):
        sender = Sender("app", "10.0.0.1", "Put", b"/app/%d" % (number % 3))
        past.add(1200 + number * INTERVAL, INTERVAL, {sender: usage(number)}, ())
    assert len(past.fine) == FINE // INTERVAL
    assert [one.start for one in past.minutes][:2] == [1200, 1260]
    assert [one.total.calls for one in past.minutes][:2] == [sum(range(12)), sum(range(12, 24))]
    assert sum(used.calls for _, used in past.minutes[1].uses()) == sum(range(12, 24))


def test_however_many_send_little_who_sends_much_is_told_apart() -> None:
    seed = session_seed()
    chance = random.Random(seed)
    past = Past()
    heavy = Sender("app", "10.0.0.1", "Range", b"/app/leader")
    for number in range(24):
        uses: Uses = {heavy: usage(1000)}
        for _ in range(3 * MOST):
            address = f"10.{chance.randrange(256)}.{chance.randrange(256)}.9"
            uses[Sender("", address, "Put", b"/x/%d" % chance.randrange(10**9))] = usage(1)
        whole = sum(one.calls for one in uses.values())
        past.add(1200 + number * INTERVAL, INTERVAL, uses, ())
        assert past.fine[-1].total.calls == pytest.approx(whole)
    for one in (past.fine[3], past.minutes[0]):
        rows = dict(one.uses())
        assert len(rows) <= MOST, seed
        assert len(one.packed) < 20_000
        assert rows[heavy].calls == 1000 * one.seconds / INTERVAL


def test_the_slowest_calls_are_kept() -> None:
    past = Past()
    sender = Sender("", "", "Put", b"k")
    slow = [SlowRequest(float(n), 0.0, sender, False, (), "ok") for n in range(50)]
    for number in range(13):
        past.add(1200 + number * INTERVAL, INTERVAL, {}, slow[number::13])
    assert max(one.seconds for one in past.minutes[0].slowest) == 49.0 - (49 % 13 == 12)


@pytest.mark.parametrize("share", [0.5, 0.99])
def test_quantiles_are_right_to_some_percent(share: float) -> None:
    chance = new_random()
    seconds = sorted(chance.lognormvariate(-6, 1.5) for _ in range(3000))
    times: dict[int, float] = {}
    for each in seconds:
        times[bucket_of(each)] = times.get(bucket_of(each), 0) + 1
    assert quantile(times, share) == pytest.approx(seconds[int(share * 3000) - 1], rel=0.15)
    assert quantile({}, share) == -1
