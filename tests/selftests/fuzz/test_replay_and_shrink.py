"""Test replaying and shrinking the random choices behind a fuzz case."""

from __future__ import annotations

import random

import pytest

from fuzz.replayable_random_source import ReplayableRandomSource
from fuzz.shrink import shrink_choices
from fuzz.targets import TARGETS


@pytest.mark.parametrize("name", TARGETS)
def test_recorded_choices_reproduce_the_same_case(name: str) -> None:
    target = TARGETS[name]
    for seed in range(50):
        original = ReplayableRandomSource(random.Random(seed))
        case = target.generate_case(original)
        assert target.generate_case(ReplayableRandomSource(replay=original.drawn)) == case


def test_shrink_keeps_only_what_triggers_the_failure() -> None:
    rng = random.Random(1)
    choices = [rng.randrange(100) for _ in range(80)] + [77]
    assert shrink_choices(
        choices, lambda candidate: max(candidate, default=0) >= 70, timeout=60
    ) == [70]
