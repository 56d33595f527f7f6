"""Check that every mutation (a deliberate bug) can still be injected into the code, and that the
fuzzer detects a sample mutation.

``python -m fuzz --bugs`` runs the fuzzer against all mutations.
"""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from fuzz.fixtures.base import FixtureConfig
from fuzz.mutation_runner import REPO_ROOT, detect_mutation
from fuzz.mutations import MUTATIONS
from kvorum.testing.fork_server_client import ForkServerClient

pytestmark = pytest.mark.interpreted_only

INJECT_ALL_SCRIPT = (
    "from fuzz.mutations import MUTATIONS\nfor mutation in MUTATIONS.values(): mutation.inject()"
)


def test_all_mutations_can_be_applied() -> None:
    command = [sys.executable, "-c", INJECT_ALL_SCRIPT]
    result = subprocess.run(command, cwd=REPO_ROOT, capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stderr


def test_fuzzer_detects_injected_bug(tmp_path: Path) -> None:
    context = FixtureConfig(ForkServerClient(), None, max_latency=float("inf"))
    try:
        mutation = MUTATIONS["apply-crash"]
        finding, _ = detect_mutation(mutation, 1, context, tmp_path, seconds=float("inf"))
    finally:
        context.forkserver.close()
    assert finding is not None
    assert finding.violation.kind == "the member fails"
    assert len(finding.cases) == 1, "the failure was noticed only at a later request"
    assert "an inverted range" in finding.violation.details
