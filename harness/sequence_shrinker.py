"""Shrink a failing sequence of steps. The caller supplies a predicate that reports whether a
shorter sequence still fails."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import TypeVar

T = TypeVar("T")


def shrink_failing_sequence(
    steps: Sequence[T], fails: Callable[[list[T]], bool], budget: int = 40
) -> list[T]:
    """Return a shorter sequence that still fails, using at most ``budget`` attempts.

    The last step exposed the failure, so it is always kept. The search first tries increasingly
    long suffixes, and then removes progressively smaller chunks.
    """
    predicate = _AttemptLimitedShrinkPredicate(fails, budget)
    remaining = _find_short_failing_suffix(list(steps), predicate)
    size = len(remaining) // 2
    while size >= 1 and predicate.attempts_left > 0:
        remaining = _remove_unneeded_chunks(remaining, size, predicate)
        size //= 2
    return remaining


class _AttemptLimitedShrinkPredicate:
    """Wraps the failure predicate, and returns False once all attempts are used up."""

    def __init__(self, fails: Callable[[list[T]], bool], max_attempts: int) -> None:
        self._fails = fails
        self.attempts_left = max_attempts

    def __call__(self, candidate: list[T]) -> bool:
        if self.attempts_left <= 0:
            return False
        self.attempts_left -= 1
        return self._fails(candidate)


def _find_short_failing_suffix(steps: list[T], fails: _AttemptLimitedShrinkPredicate) -> list[T]:
    length = 1
    while length < len(steps):
        if fails(steps[-length:]):
            return steps[-length:]
        length *= 8
    return steps


def _remove_unneeded_chunks(
    steps: list[T], size: int, fails: _AttemptLimitedShrinkPredicate
) -> list[T]:
    start = 0
    while start < len(steps) - 1:
        end = min(start + size, len(steps) - 1)
        candidate = steps[:start] + steps[end:]
        if fails(candidate):
            steps = candidate
        else:
            start = end
    return steps
