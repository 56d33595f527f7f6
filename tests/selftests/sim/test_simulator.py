"""Test that the simulation passes with a few sample seeds, is deterministic, and detects injected
bugs.

Use ``make sim`` to run more seeds, and ``python -m sim --bugs`` to try every injected bug.
"""

from __future__ import annotations

import os
import subprocess
import sys
import weakref
from collections import Counter

import pytest

from harness.user_project import ROOT
from kvorum._member.backend import database
from sim.fake_stdlib import FakeOs
from sim.mutations import BUGS
from sim.run import RunReport, Simulation, run_seed
from sim.scenario import Scenario

# The simulator monkeypatches modules, which does not work if they are compiled.
pytestmark = pytest.mark.interpreted_only

SEEDS = (4, 7, 13, 16, 76)
"""Together, these seeds trigger every type of fault that the tests below expect."""

QUICK_MUTATIONS = [
    "applied-twice",
    "reads-always-serializable",
    "append-acked-early",
    "watch-skips-revision",
    "write-callback-lost",
    "sidecar-messages-reversed",
    "lock-cleanup-deletes-holder",
]


@pytest.fixture(scope="module")
def reports() -> list[RunReport]:
    return [run_seed(seed) for seed in SEEDS]


def test_seeds_pass(reports: list[RunReport]) -> None:
    violations = {report.seed: report.violations for report in reports if not report.ok}
    assert violations == {}, f"replay with: python -m sim --seed {next(iter(violations))} --trace"


def test_seeds_exercise_operations_and_faults(reports: list[RunReport]) -> None:
    """A passing run proves nothing unless it includes operations, elections and faults."""
    words = Counter(
        word for report in reports for line in report.trace_lines for word in line.split()
    )
    assert sum(report.operations for report in reports) > 500
    assert words["leads"] > len(reports)
    for word in ("power", "partition", "killed", "compacted", "autopilot:"):
        assert words[word], f"no {word} in any trace"


@pytest.mark.slow
def test_simulation_is_deterministic_across_processes(reports: list[RunReport]) -> None:
    """The result must not depend on hash seeds or object addresses."""
    script = f"from sim.run import run_seed; print(run_seed({SEEDS[0]}).fingerprint)"
    hash_seed = "0" if os.environ.get("PYTHONHASHSEED") != "0" else "12345"
    result = subprocess.run(
        [sys.executable, "-c", script],
        cwd=ROOT,
        env={**os.environ, "PYTHONHASHSEED": hash_seed},
        capture_output=True,
        text=True,
        check=True,
    )
    assert result.stdout == f"{reports[0].fingerprint}\n"


@pytest.mark.slow
@pytest.mark.parametrize("name", QUICK_MUTATIONS)
def test_injected_bug_is_detected(name: str) -> None:
    bug = BUGS[name]
    with bug.inject():
        detected = any(not run_seed(seed).ok for seed in range(1, bug.max_seeds + 1))
    assert detected, bug.description


def test_simulation_restores_patched_modules() -> None:
    """After a run, all monkeypatches are undone, including those that injected a bug."""
    module_globals = {
        name: vars(module).copy() for name, module in sys.modules.items() if "kvorum." in name
    }
    with BUGS["fsync-skipped"].inject():
        run_seed(1, scenario=Scenario(1, duration=1.0))
    for name, before in module_globals.items():
        after = vars(sys.modules[name])
        assert [key for key in before if before[key] is not after.get(key)] == [], name
        assert "open" not in after or before.get("open") is after["open"], name


def test_cleanup_code_does_not_reach_the_real_system() -> None:
    modules = []

    def prepare(simulation: Simulation) -> None:
        weakref.finalize(simulation.cluster, lambda: modules.append(database.os))

    run_seed(1, prepare=prepare)
    assert [type(module) for module in modules] == [FakeOs]
