"""Minimizes a failing request by simplifying the sequence of choices that generated it. A
simplification is kept only if it still reproduces the violation."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from typing import Final

MAX_ATTEMPTS: Final = 300
SHRINK_TIMEOUT_SECONDS: Final = 30.0

ChoiceSequence = list[int]


def shrink_choices(
    sequence: ChoiceSequence, reproduces: Callable[[ChoiceSequence], bool], timeout: float
) -> ChoiceSequence:
    """Return the simplest failing sequence found within `MAX_ATTEMPTS` attempts and `timeout`
    seconds."""
    deadline = time.monotonic() + timeout
    tried, attempts_left = {tuple(sequence)}, MAX_ATTEMPTS
    improved = True
    while improved:
        improved = False
        for candidate in _generate_candidates(sequence):
            if tuple(candidate) in tried:
                continue
            if not attempts_left or time.monotonic() > deadline:
                return sequence
            tried.add(tuple(candidate))
            attempts_left -= 1
            if reproduces(candidate):
                sequence, improved = candidate, True
                break
    return sequence


def _generate_candidates(sequence: ChoiceSequence) -> Iterator[ChoiceSequence]:
    """Yield simpler sequences, starting with the most aggressive reductions."""
    size = len(sequence)
    while size:
        for start in range(0, len(sequence), size):
            yield sequence[:start] + sequence[start + size :]
            if any(sequence[start : start + size]):
                yield (
                    sequence[:start]
                    + [0] * len(sequence[start : start + size])
                    + sequence[start + size :]
                )
        size //= 2
    for position, number in enumerate(sequence):
        step = number
        while step:  # halve the step each time to find a threshold quickly
            yield [*sequence[:position], number - step, *sequence[position + 1 :]]
            step //= 2
