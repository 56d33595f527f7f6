"""One seed for all random tests of a run. A failed test prints it, and ``--seed`` sets it."""

from __future__ import annotations

import os
import random
from typing import Final

import pytest

VARIABLE: Final = "KVORUM_TEST_SEED"
"""Passes the seed on to the workers of pytest-xdist."""


def session_seed() -> int:
    return int(os.environ.setdefault(VARIABLE, str(random.SystemRandom().randrange(1, 1_000_000))))


def new_random() -> random.Random:
    """Return an independent generator. The global one is seeded before each test."""
    return random.Random(random.getrandbits(64))


def for_seeds(count: int) -> pytest.MarkDecorator:
    """Run a test with ``count`` values for ``seed``. The quick tests use only the first fifth."""
    quick = max(1, count // 5)
    slow = [pytest.param(seed, marks=pytest.mark.slow) for seed in range(quick, count)]
    return pytest.mark.parametrize("seed", [*range(quick), *slow])
