"""Ends the same tasks in the same ways on Kvorum and on Redis, and compares what becomes of them.

A case is named ``POOL/SETTINGS/PLACE/ENDING``. To run only some, set ENDINGS to a pattern:

    ENDINGS='gevent/defaults/*/body-Timeout' pytest --long tests/e2e/celery/comparison -k every
"""

from __future__ import annotations

import os
import random
import shutil
from concurrent.futures import ThreadPoolExecutor
from fnmatch import fnmatchcase
from itertools import product
from pathlib import Path
from typing import Final

import celery
import pytest

from harness.prerequisites import skip_unless
from tests.e2e.celery.comparison.cases import POOLS, SETTINGS, Case, list_cases
from tests.e2e.celery.comparison.deployments import run_cases
from tests.e2e.celery.comparison.differences import (
    PLAIN_ENDINGS,
    Outcomes,
    list_faults,
    list_outdated_reasons,
)

PATTERN: Final = os.environ.get("ENDINGS") or "*"
AVAILABLE_POOLS: Final = [pool for pool in POOLS if pool != "spawn" or celery.VERSION >= (5, 7)]
"""The setting for spawned processes is new in Celery 5.7."""
SAMPLE_SIZE: Final = 25
SPAWN_SAMPLE_SIZE: Final = 8
"""A spawned process that dies takes as long to replace as a worker."""


def compare(cases: list[Case], directory: Path) -> tuple[Outcomes, Outcomes]:
    """Return the outcomes on Kvorum and on Redis. Fail for a difference that is not listed."""
    skip_unless(bool(shutil.which("redis-server")), "needs redis-server")
    plain = [case._replace(ending=ending) for case, ending in product(cases, PLAIN_ENDINGS)]
    cases = list(dict.fromkeys([*cases, *(case for case in plain if case.is_possible)]))
    with ThreadPoolExecutor() as threads:
        on_kvorum, on_redis = threads.map(
            lambda broker: run_cases(broker, cases, directory / broker), ("kvorum", "redis")
        )
    if faults := list_faults(on_kvorum, on_redis):
        pytest.fail("\n".join([*faults, f"The workers' logs are in {directory}"]), pytrace=False)
    return on_kvorum, on_redis


@pytest.mark.slow
def test_sample_of_endings(seed: int, tmp_path: Path) -> None:
    """A worker takes seconds to start, so there is one pool, and one case that may end it."""
    rng = random.Random(seed)
    settings = rng.choice(["defaults", rng.choice(list(SETTINGS))])
    pool = rng.choice(AVAILABLE_POOLS)
    cases = list(list_cases(pool, settings))
    place = rng.choice(cases).place
    cases = [case for case in cases if case.place == place]
    harmless = [case for case in cases if not case.disturbs_others]
    disturbing = [case for case in cases if case.disturbs_others]
    rng.shuffle(harmless)
    size = SPAWN_SAMPLE_SIZE if pool == "spawn" else SAMPLE_SIZE
    compare([*harmless[:size], rng.choice(disturbing)], tmp_path)


def select_cases(pool: str, settings: str) -> list[Case]:
    return [case for case in list_cases(pool, settings) if fnmatchcase(str(case), PATTERN)]


@pytest.mark.long
@pytest.mark.timeout(3600)  # hundreds of cases may each end the worker
@pytest.mark.parametrize(
    ("pool", "settings"), [one for one in product(AVAILABLE_POOLS, SETTINGS) if select_cases(*one)]
)
def test_every_ending(pool: str, settings: str, tmp_path: Path) -> None:
    outcomes = compare(select_cases(pool, settings), tmp_path)
    if PATTERN == "*":
        assert not list_outdated_reasons(*outcomes), "these differences no longer exist"
