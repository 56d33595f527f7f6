"""Records the random choices that generate a test case, as a sequence of small integers.

Replaying a sequence generates the same request. Removing numbers from the sequence, or making them
smaller, generates a simpler request. A single shrinker therefore works for all targets. Generators
must be written so that 0 selects the simplest option.
"""

from __future__ import annotations

import random
from collections.abc import Sequence
from itertools import pairwise
from typing import Final, TypeVar

from fuzz.boundary_values import FILLER_PATTERNS, LENGTHS, NUMBER_PLACEHOLDER

T = TypeVar("T")

MAX_DRAWS: Final = 20_000
"""Maximum number of random draws per case. Later draws return 0, so that generation terminates."""

MAX_FILLER_BYTES: Final = 3 << 20
"""Maximum total size of the long names and values in one request."""


class ReplayableRandomSource:
    """Provides the numbers that a case is generated from.

    If `rng` is given, the numbers are random. Otherwise, they are taken from `replay` in order, and
    once `replay` is exhausted, every further number is 0.
    """

    def __init__(self, rng: random.Random | None = None, replay: Sequence[int] = ()) -> None:
        self._rng = rng
        self._replay = replay
        self._filler_budget = MAX_FILLER_BYTES
        self.drawn: list[int] = []

    def int_below(self, limit: int) -> int:
        """Draw an integer from 0 to `limit` - 1."""
        position = len(self.drawn)
        if self._rng is not None and position < MAX_DRAWS:
            number = self._rng.randrange(limit)
        else:
            number = min(self._replay[position], limit - 1) if position < len(self._replay) else 0
        self.drawn.append(number)
        return number

    def percent_chance(self, percent: int) -> bool:
        """Return True with the given probability, which is expressed as a percentage."""
        return self.int_below(100) >= 100 - percent

    def pick(self, options: Sequence[T]) -> T:
        """Pick one of `options`. The caller must list the simplest option first."""
        return options[self.int_below(len(options))]

    def long_bytes(self) -> bytes:
        """Generate a long name or value that fits in the request's size budget.

        The result starts or ends with a placeholder. Each call in a burst replaces the placeholder
        with its own sequence number.
        """
        size = min(self.pick(LENGTHS), self._filler_budget)
        self._filler_budget -= size
        pattern = self.pick(FILLER_PATTERNS)
        filler = (pattern * (size // len(pattern) + 1))[: max(size - len(NUMBER_PLACEHOLDER), 0)]
        return (
            filler + NUMBER_PLACEHOLDER if self.percent_chance(50) else NUMBER_PLACEHOLDER + filler
        )

    def split_randomly(self, data: bytes, max_pieces: int) -> tuple[bytes, ...]:
        """Split `data` at random offsets into at most `max_pieces` pieces."""
        offsets = sorted(self.int_below(len(data) + 1) for _ in range(self.int_below(max_pieces)))
        edges = [0, *offsets, len(data)]
        pieces = (data[a:b] for a, b in pairwise(edges))
        return tuple(piece for piece in pieces if piece)
