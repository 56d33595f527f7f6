"""Lists a feature's combinations, and tries all or some of them."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from random import Random
from typing import Final

from tests.harness.faults.clock import clock
from tests.harness.faults.faults import FULL_STORE, list_faults
from tests.harness.faults.feature import Feature
from tests.harness.faults.network import Network
from tests.harness.faults.store import Store
from tests.harness.faults.trial import Combination, Trial, Violation

_SAMPLE_PER_DRY_RUN: Final = 5


@contextmanager
def take_control() -> Iterator[None]:
    """Trials need this, but the member must have started before."""
    with clock.install(), Network.install():
        yield


def list_dry_runs(feature: type[Feature]) -> list[Combination]:
    return [
        Combination(feature, scenario, form, is_crowded)
        for scenario in feature.scenarios
        for form in feature.forms
        if form in scenario.forms
        for is_crowded in ((False, True) if scenario.behind else (False,))
    ]


def add_faults(store: Store, dry_run: Combination) -> list[Combination]:
    """Run a scenario without a fault, and return its other combinations. Raises Violation."""
    trial, scenario = Trial(store, dry_run), dry_run.scenario
    trial.run()
    combinations = [
        dry_run._replace(fault=fault, index=index)
        for index, request in enumerate(trial.requests)
        for fault in list_faults(scenario, request, is_crowded=dry_run.is_crowded)
    ]
    if scenario.frees and not dry_run.is_crowded:
        combinations.append(dry_run._replace(fault=FULL_STORE))
    return combinations


def list_all(store: Store, feature: type[Feature], pattern: str = "") -> Iterator[Combination]:
    """Yield the combinations that match ``FEATURE/SCENARIO/FORM/REQUEST/FAULT``. Each part is a
    regular expression. Those that are empty or left out match anything."""
    for dry_run in list_dry_runs(feature):
        if _matches(pattern, str(dry_run).split("/")[:3]):
            for combination in add_faults(store, dry_run):
                if _matches(pattern, str(combination).split("/")):
                    yield combination


def _matches(pattern: str, parts: list[str]) -> bool:
    pairs = zip(pattern.split("/"), parts, strict=False)
    return all(one in ("", part) or re.fullmatch(one, part) for one, part in pairs)


def draw_sample(
    store: Store, feature: type[Feature], random: Random, size: int
) -> Iterator[Combination]:
    dry_runs = list_dry_runs(feature)
    chosen = random.sample(dry_runs, min(len(dry_runs), max(size // _SAMPLE_PER_DRY_RUN, 1)))
    for dry_run in chosen:
        combinations = add_faults(store, dry_run)
        yield from random.sample(combinations, min(len(combinations), size // len(chosen)))


def try_each(store: Store, combinations: Iterable[Combination]) -> Iterator[Violation | None]:
    for combination in combinations:
        try:
            Trial(store, combination).run()
        except Violation as violation:
            yield violation
        else:
            yield None
