"""Where everything that is made up comes from: a row of small numbers.

A seed draws them, and they are remembered. Given again, they make the same request; some of them
left out or made smaller, they make a simpler one. So every door's requests are shrunk in the same
way, and none has to know how. Whoever draws sees to it that 0 stands for the simplest.
"""

from __future__ import annotations

import random
from collections.abc import Sequence
from itertools import pairwise
from typing import Final, TypeVar

from fuzz.interesting import FILLER_PATTERNS, LENGTHS, NUMBER_PLACEHOLDER

T = TypeVar("T")

MAX_DRAWS: Final = 20_000
"""Numbers in a row. After them come zeros, so that whatever is made ends."""

MAX_FILLER_BYTES: Final = 3 << 20
"""Bytes that mean nothing, in one request."""


class ChoiceSource:
    """Draws by ``rng``, or gives ``replay`` and then zeros."""

    def __init__(self, rng: random.Random | None = None, replay: Sequence[int] = ()) -> None:
        self._rng = rng
        self._replay = replay
        self._filler_budget = MAX_FILLER_BYTES
        self.drawn: list[int] = []

    def int_below(self, limit: int) -> int:
        """A number from 0 to ``limit`` - 1."""
        position = len(self.drawn)
        if self._rng is not None and position < MAX_DRAWS:
            number = self._rng.randrange(limit)
        else:
            number = min(self._replay[position], limit - 1) if position < len(self._replay) else 0
        self.drawn.append(number)
        return number

    def percent_chance(self, percent: int) -> bool:
        """Whether something is done that happens so often."""
        return self.int_below(100) >= 100 - percent

    def pick(self, options: Sequence[T]) -> T:
        """One of them; the first is the simplest."""
        return options[self.int_below(len(options))]

    def long_bytes(self) -> bytes:
        """A long name or value, unless the request grows too large. In a burst each call has its
        own, which differs from the others at the beginning or the end."""
        size = min(self.pick(LENGTHS), self._filler_budget)
        self._filler_budget -= size
        pattern = self.pick(FILLER_PATTERNS)
        filler = (pattern * (size // len(pattern) + 1))[: max(size - len(NUMBER_PLACEHOLDER), 0)]
        return (
            filler + NUMBER_PLACEHOLDER if self.percent_chance(50) else NUMBER_PLACEHOLDER + filler
        )

    def split_randomly(self, data: bytes, max_pieces: int) -> tuple[bytes, ...]:
        """The same bytes in up to ``max_pieces`` pieces."""
        offsets = sorted(self.int_below(len(data) + 1) for _ in range(self.int_below(max_pieces)))
        edges = [0, *offsets, len(data)]
        pieces = (data[a:b] for a, b in pairwise(edges))
        return tuple(piece for piece in pieces if piece)
