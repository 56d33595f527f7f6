"""Planted faults can still be planted, and one is found. ``python -m fuzz --bugs`` tries all."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from fuzz.bugs import REPOSITORY, search
from fuzz.faults import FAULTS
from fuzz.world import Means
from kvorum.testing.processes import Template

pytestmark = pytest.mark.interpreted_only

PLANT_ALL = "from fuzz.faults import FAULTS\nfor fault in FAULTS.values(): fault.plant()"


def test_all_parts_that_faults_change_are_there() -> None:
    command = [sys.executable, "-c", PLANT_ALL]
    done = subprocess.run(command, cwd=REPOSITORY, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr


def test_a_planted_fault_is_found(tmp_path: Path) -> None:
    means = Means(Template(), None, patience=float("inf"))
    try:
        fault = FAULTS["applying-fails"]
        finding, _ = search(fault, 1, means, tmp_path, seconds=float("inf"))
    finally:
        means.template.close()
    assert finding is not None
    assert finding.wrong.kind == "the member ends"
    assert len(finding.cases) == 1, "the failure was noticed only at a later request"
    assert "an inverted range" in finding.wrong.text
