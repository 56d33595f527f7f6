"""Tests for exponential backoff."""

from kvorum._common.backoff import Backoff


def test_delays_grow_to_the_maximum_and_start_again() -> None:
    backoff = Backoff(1, 5)
    assert [backoff.next_delay() for _ in range(2000)] == [1, 2, 4, *[5] * 1997]
    backoff.reset()
    assert (backoff.failures, backoff.next_delay(), backoff.failures) == (0, 1, 1)


def test_jitter_varies_delays_in_both_directions() -> None:
    backoff = Backoff(10, 10, jitter=0.2)
    delays = [backoff.next_delay() for _ in range(200)]
    assert 8 <= min(delays) < 9.5 < 10.5 < max(delays) <= 12
