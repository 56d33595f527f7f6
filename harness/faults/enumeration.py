"""Lists a feature's combinations, and tries all or some of them."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from random import Random
from typing import Final

from harness.faults.clock import clock
from harness.faults.faults import FULL_STORE, list_faults
from harness.faults.feature import Feature
from harness.faults.network import Network
from harness.faults.store import Store
from harness.faults.trial import Combination, Trial, Violation

_SAMPLE_PER_DRY_RUN: Final = 5


@contextmanager
def take_control() -> Iterator[None]:
    """Trials need this, but the member must have started before."""
    with clock.install(), Network.install():
        yield


def list_dry_runs(features: Sequence[type[Feature]]) -> list[Combination]:
    return [
        Combination(feature, scenario, form, is_crowded)
        for feature in features
        for scenario in feature.scenarios
        for form in feature.forms
        if form in scenario.forms
        for is_crowded in ((False, True) if scenario.behind else (False,))
    ]


def add_faults(store: Store, dry_run: Combination) -> Sequence[Combination | Violation]:
    """Run a scenario without a fault, and return its other combinations, or why it has failed."""
    trial, scenario = Trial(store, dry_run), dry_run.scenario
    if violation := trial.run():
        return [violation]
    combinations = [
        dry_run._replace(fault=fault, index=index)
        for index, request in enumerate(trial.requests)
        for fault in list_faults(scenario, request, is_crowded=dry_run.is_crowded)
    ]
    if scenario.frees and not dry_run.is_crowded:
        combinations.append(dry_run._replace(fault=FULL_STORE))
    return combinations


def list_all(
    store: Store, features: Sequence[type[Feature]], pattern: str = ""
) -> Iterator[Combination | Violation]:
    """Yield the combinations that match ``FEATURE/SCENARIO/FORM/REQUEST/FAULT``. Each part is a
    regular expression. Those that are empty or left out match anything."""
    for dry_run in list_dry_runs(features):
        if _matches(pattern, str(dry_run).removesuffix("/none")):
            for combination in add_faults(store, dry_run):
                if isinstance(combination, Violation) or _matches(pattern, str(combination)):
                    yield combination


def _matches(pattern: str, name: str) -> bool:
    pairs = zip(pattern.split("/"), name.split("/"), strict=False)
    return all(one in ("", part) or re.fullmatch(one, part) for one, part in pairs)


def draw_sample(
    store: Store, features: Sequence[type[Feature]], random: Random, size: int
) -> Iterator[Combination | Violation]:
    dry_runs = list_dry_runs(features)
    chosen = random.sample(dry_runs, min(len(dry_runs), max(size // _SAMPLE_PER_DRY_RUN, 1)))
    for dry_run in chosen:
        combinations = add_faults(store, dry_run)
        yield from random.sample(combinations, min(len(combinations), size // len(chosen)))


def try_each(
    store: Store, combinations: Iterable[Combination | Violation]
) -> Iterator[Violation | None]:
    for one in combinations:
        yield one if isinstance(one, Violation) else Trial(store, one).run()
