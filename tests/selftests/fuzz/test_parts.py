"""What made-up requests are made of."""

from __future__ import annotations

import random

import pytest

from fuzz.chance import Chance
from fuzz.doors import DOORS
from fuzz.shrink import shrink


@pytest.mark.parametrize("name", DOORS)
def test_the_numbers_drawn_make_the_same_request_again(name: str) -> None:
    door = DOORS[name]
    for seed in range(50):
        first = Chance(random.Random(seed))
        case = door.make(first)
        assert door.make(Chance(given=first.drawn)) == case


def test_what_is_needed_for_a_fault_is_left() -> None:
    row = [random.Random(1).randrange(100) for _ in range(80)] + [77]
    assert shrink(row, lambda simpler: max(simpler, default=0) >= 70, seconds=60) == [70]
