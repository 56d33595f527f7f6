"""Made-up requests at every door, by one seed: no member ends, and etcd would answer the same.

``make fuzz`` asks for as long as wanted. How long somebody waits is asserted in `test_turns`.
"""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from fuzz.doors import TARGETS
from fuzz.hunt import Finding, FuzzRunner
from fuzz.world import FixtureConfig, FixtureManager
from kvorum.testing.processes import ForkServerClient
from tests.harness.etcd37 import ensure_etcd37, is_etcd37_built

pytestmark = pytest.mark.etcd  # a real etcd is asked the same
SEED = 20
DEFAULT_CASE_COUNT = 150
REDUCED_CASE_COUNTS = {"frames": 25, "websocket": 40, "files": 10, "crowd": 8, "terminal": 15}
REDUCED_CASE_COUNTS |= dict.fromkeys(("floods", "proxy", "peer-floods"), 4)
"""Where a request can be a flood, or needs a program of its own."""


@pytest.fixture(scope="module")
def fuzz_context() -> Iterator[FixtureConfig]:
    """Without an etcd 3.7 nothing is compared, and all else holds."""
    template = ForkServerClient()
    yield FixtureConfig(
        template, ensure_etcd37()[0] if is_etcd37_built() else None, max_latency=float("inf")
    )
    template.close()


@pytest.mark.parametrize("name", TARGETS)
def test_fuzz_target_has_no_findings(
    fuzz_context: FixtureConfig, tmp_path: Path, name: str
) -> None:
    findings: list[Finding] = []
    target = TARGETS[name]
    fixtures = FixtureManager(target.create_fixture, tmp_path, fuzz_context)
    try:
        FuzzRunner(target, SEED, fixtures, findings.append, shrink_timeout=5).run(
            REDUCED_CASE_COUNTS.get(name, DEFAULT_CASE_COUNT)
        )
    finally:
        fixtures.close()
    assert not findings, "\n\n".join(map(str, findings))
