"""Manages the seed that all randomized tests in a run share. The seed is printed when a test fails,
and can be set with ``--seed``."""

from __future__ import annotations

import os
import random
from typing import Final

import pytest

SEED_ENV_VAR: Final = "KVORUM_TEST_SEED"
"""The environment variable that passes the seed to pytest-xdist workers."""


def get_session_seed() -> int:
    return int(
        os.environ.setdefault(SEED_ENV_VAR, str(random.SystemRandom().randrange(1, 1_000_000)))
    )


def make_rng() -> random.Random:
    """Return a new random number generator. It is reproducible, because its seed comes from the
    global generator, which is seeded before each test."""
    return random.Random(random.getrandbits(64))


def parametrize_seeds(count: int) -> pytest.MarkDecorator:
    """Run a test with ``count`` values for ``seed``. A quick run uses only the first 20% of
    them."""
    quick_count = max(1, count // 5)
    slow_params = [pytest.param(seed, marks=pytest.mark.slow) for seed in range(quick_count, count)]
    return pytest.mark.parametrize("seed", [*range(quick_count), *slow_params])
