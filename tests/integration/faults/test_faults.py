"""Tries every fault at every request of the features in `table`. See `harness.faults`.

``FAULTS=FEATURE/SCENARIO/FORM/REQUEST/FAULT`` selects combinations for the long tests. With
``FAULTS_TRACE=1`` and ``-s``, those that pass are printed too.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Iterable, Iterator
from contextlib import closing
from pathlib import Path
from random import Random
from typing import Final

import pytest

from harness.faults.enumeration import draw_sample, list_all, take_control, try_each
from harness.faults.store import Store
from harness.faults.trial import Combination, Violation
from harness.member_process import MemberFactory
from harness.server_binaries import EtcdBinaries
from tests.integration.faults.table import MODULES, load_features

pytestmark = pytest.mark.realtime

PATH: Final = "tests/integration/faults/test_faults.py"
SAMPLE_SIZE: Final = 40
ETCD_SAMPLE_SIZE: Final = 15
"""Combinations per module. On etcd, each takes longer, because watches catch up in real time."""
MAX_VIOLATIONS: Final = 30
MAX_TRACES: Final = 3

each_module = pytest.mark.parametrize("module", MODULES)


@pytest.fixture(scope="module")
def on_kvorum(module_members: MemberFactory, kvorum: Path) -> Iterator[Store]:
    with closing(Store(module_members, kvorum)) as store:
        yield store


@pytest.fixture(scope="module")
def on_etcd35(module_members: MemberFactory, etcd35: EtcdBinaries) -> Iterator[Store]:
    with closing(Store(module_members, etcd35.etcd)) as store:
        yield store


@pytest.fixture(scope="module")
def on_etcd37(module_members: MemberFactory, etcd37_binary: Path) -> Iterator[Store]:
    with closing(Store(module_members, etcd37_binary)) as store:
        yield store


def check(store: Store, module: str, combinations: Iterable[Combination | Violation]) -> int:
    """Return how many combinations have passed."""
    passed, violations = 0, []
    with take_control():
        for violation in try_each(store, combinations):
            if violation is None:
                passed += 1
            elif len(violations := [*violations, str(violation)]) == MAX_VIOLATIONS:
                break
    if violations:
        test = f"{PATH}::test_every_fault{'_on_etcd' * store.is_etcd}[{module}]"
        name = violations[0].partition(":")[0]
        summary = [
            *(violation.partition("\n")[0] for violation in violations),
            f"{len(violations)} combinations have failed, and {passed} have passed. To repeat one:",
            f"FAULTS='{name}' pytest --long '{test}'",
        ]
        pytest.fail("\n\n".join([*violations[:MAX_TRACES], "\n".join(summary)]), pytrace=False)
    return passed


def check_sample(store: Store, module: str, seed: int) -> None:
    size = ETCD_SAMPLE_SIZE if store.is_etcd else SAMPLE_SIZE
    check(store, module, draw_sample(store, load_features(module), Random(seed), size))


def check_all(store: Store, module: str, capsys: pytest.CaptureFixture[str]) -> None:
    pattern = os.environ.get("FAULTS", "")
    passed = check(store, module, list_all(store, load_features(module), pattern))
    with capsys.disabled():  # to standard error, which pytest's workers share with it
        print(f"\n{module}: {passed} combinations", file=sys.stderr)


@each_module
def test_a_sample_of_faults(on_kvorum: Store, module: str, seed: int) -> None:
    check_sample(on_kvorum, module, seed)


@each_module
def test_a_sample_of_faults_on_etcd35(on_etcd35: Store, module: str, seed: int) -> None:
    check_sample(on_etcd35, module, seed)


@each_module
def test_a_sample_of_faults_on_etcd37(on_etcd37: Store, module: str, seed: int) -> None:
    check_sample(on_etcd37, module, seed)


@pytest.mark.long
@pytest.mark.timeout(7200)
@each_module
def test_every_fault(on_kvorum: Store, module: str, capsys: pytest.CaptureFixture[str]) -> None:
    check_all(on_kvorum, module, capsys)


@pytest.mark.long
@pytest.mark.timeout(7200)
@each_module
def test_every_fault_on_etcd(
    on_etcd37: Store, module: str, capsys: pytest.CaptureFixture[str]
) -> None:
    check_all(on_etcd37, module, capsys)


@pytest.mark.slow
@pytest.mark.interpreted_only
@each_module
def test_planted_bugs_are_found(on_kvorum: Store, module: str) -> None:
    for feature in load_features(module):
        for bug in vars(feature).get("bugs", ()):
            with take_control(), bug.plant():
                combinations = list_all(on_kvorum, [feature], bug.found_by)
                assert any(try_each(on_kvorum, combinations)), f"not found: {bug.name}"
