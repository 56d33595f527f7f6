"""Makes the numbers behind a request fewer and smaller, as long as it still shows the fault."""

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
    """The simplest row found that ``reproduces`` the fault. It ends after so many tries or seconds."""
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
    """Rows to try instead, the boldest first."""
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
        while step:  # half way, and again, so that a border is found soon
            yield [*sequence[:position], number - step, *sequence[position + 1 :]]
            step //= 2
