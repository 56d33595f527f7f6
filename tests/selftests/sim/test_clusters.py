"""Simulated clusters: a few seeds pass, a seed is the same every time, and planted bugs are found.

``make sim`` runs as many seeds as wanted, ``python -m sim --bugs`` all the bugs.
"""

from __future__ import annotations

import os
import subprocess
import sys
from collections import Counter

import pytest

from sim.bugs import BUGS
from sim.plan import Plan
from sim.run import Report, run
from tests.harness.project import ROOT

pytestmark = pytest.mark.interpreted_only  # the simulation replaces parts of the modules

SEEDS = (4, 7, 13, 16)
"""Together they have every kind of fault that the tests below look for."""

QUICK_BUGS = [
    "applied-twice",
    "serializable-for-all",
    "append-answered-early",
    "watch-skips-one",
    "written-not-told",
    "sidecar-told-backwards",
]


@pytest.fixture(scope="module")
def reports() -> list[Report]:
    return [run(seed) for seed in SEEDS]


def test_seeds_pass(reports: list[Report]) -> None:
    wrong = {report.seed: report.wrong for report in reports if not report.ok}
    assert wrong == {}, f"replay with: python -m sim --seed {next(iter(wrong))} --trace"


def test_there_is_something_to_see(reports: list[Report]) -> None:
    """Nothing is found where nothing happens."""
    words = Counter(word for report in reports for line in report.lines for word in line.split())
    assert sum(report.operations for report in reports) > 500
    assert words["leads"] > len(reports)
    for word in ("power", "partition", "killed", "compacted"):
        assert words[word], f"no {word} in any trace"


@pytest.mark.slow
def test_a_seed_is_the_same_every_time_and_everywhere(reports: list[Report]) -> None:
    """Also in another process, in which objects have other hashes and addresses."""
    script = f"from sim.run import run; print(run({SEEDS[0]}).fingerprint)"
    hashes = "0" if os.environ.get("PYTHONHASHSEED") != "0" else "12345"
    done = subprocess.run(
        [sys.executable, "-c", script],
        cwd=ROOT,
        env={**os.environ, "PYTHONHASHSEED": hashes},
        capture_output=True,
        text=True,
        check=True,
    )
    assert done.stdout == f"{reports[0].fingerprint}\n"


@pytest.mark.slow
@pytest.mark.parametrize("name", QUICK_BUGS)
def test_a_planted_bug_is_found(name: str) -> None:
    bug = BUGS[name]
    with bug.planted():
        found = any(not run(seed).ok for seed in range(1, bug.within + 1))
    assert found, bug.what


def test_nothing_is_left_behind() -> None:
    """A planted bug and a simulation leave the code as it was."""
    code = {name: vars(module).copy() for name, module in sys.modules.items() if "kvorum." in name}
    with BUGS["fsync-skipped"].planted():
        run(1, plan=Plan(1, duration=1.0))
    for name, before in code.items():
        after = vars(sys.modules[name])
        assert [key for key in before if before[key] is not after.get(key)] == [], name
        assert "open" not in after or before.get("open") is after["open"], name
