"""What follows when an application's connection to the member's process ends."""

from __future__ import annotations

import pytest

from harness.random_seeds import make_rng
from kvorum._hosting.attachment.restart_policy import (
    MAX_YIELDS,
    RETRY_SECONDS,
    Attempt,
    Counters,
    Ending,
    Fail,
    StartAgain,
    Stop,
    decide_next,
)

FAILED = Attempt(Ending.FAILED, reason="no space")


@pytest.mark.parametrize(
    ("attempt", "counters", "is_awaited", "expected"),
    [
        (Attempt(Ending.LEFT), Counters(), True, Stop()),
        (Attempt(Ending.YIELDED), Counters(2, 3), True, StartAgain(0.03, Counters(2, 4))),
        (Attempt(Ending.RESTARTED), Counters(9, 3), True, StartAgain(0, Counters(9))),
        (Attempt(Ending.DISMISSED), Counters(9, 3), True, StartAgain(0.1, Counters(9))),
        (Attempt(Ending.REPLACED), Counters(9, 3), True, StartAgain(0.5, Counters(9))),
        (FAILED, Counters(0, 3), True, StartAgain(0.1, Counters(1))),
        (FAILED, Counters(4), True, StartAgain(10, Counters(5))),
        (FAILED, Counters(5), True, Fail("the member cannot start: no space")),
        (FAILED, Counters(5), False, StartAgain(10, Counters(6))),
        (FAILED._replace(seconds=4), Counters(5), False, StartAgain(6, Counters(6))),
        (FAILED._replace(seconds=40), Counters(5), False, StartAgain(0, Counters(6))),
        (FAILED._replace(was_ready=True), Counters(5), False, StartAgain(0.1, Counters(1))),
    ],
)
def test_decisions(
    attempt: Attempt, counters: Counters, is_awaited: bool, expected: object
) -> None:
    decision = decide_next(attempt, counters, is_awaited=is_awaited)
    assert (type(decision), decision) == (type(expected), expected)


def test_running_application_never_gives_up() -> None:
    rng, counters = make_rng(), Counters()
    for _ in range(1000):
        ending = rng.choice([one for one in Ending if one is not Ending.LEFT])
        attempt = Attempt(ending, rng.expovariate(1), rng.random() < 0.1)
        decision = decide_next(attempt, counters, is_awaited=False)
        assert isinstance(decision, StartAgain)
        assert 0 <= decision.seconds <= RETRY_SECONDS
        assert ending is not Ending.FAILED or attempt.seconds + decision.seconds >= 0.099
        counters = decision.counters


def test_application_does_not_yield_forever() -> None:
    assert Counters(yields=MAX_YIELDS - 1).may_yield
    assert not Counters(yields=MAX_YIELDS).may_yield
