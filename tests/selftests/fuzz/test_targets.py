"""Run every fuzz target with a fixed seed. Members must not crash, and their responses must match
etcd's.

Use ``make fuzz`` for longer runs. Latency is checked in `test_fairness_under_flood`.
"""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from fuzz.fixtures.base import FixtureConfig, FixtureManager
from fuzz.runner import Finding, FuzzRunner
from fuzz.targets import TARGETS
from harness.etcd37_build import ensure_etcd37, is_etcd37_built
from kvorum.testing.fork_server_client import ForkServerClient

pytestmark = pytest.mark.etcd  # responses are compared with etcd's
SEED = 20
DEFAULT_CASE_COUNT = 150
REDUCED_CASE_COUNTS = {"frames": 25, "websocket": 40, "files": 10, "bursts": 8, "terminal": 15}
REDUCED_CASE_COUNTS |= dict.fromkeys(("floods", "proxy", "peer-floods"), 4)
"""These targets run fewer cases, because each case floods the server or starts a process and is
therefore slow."""


@pytest.fixture(scope="module")
def fuzz_context() -> Iterator[FixtureConfig]:
    """The fuzzer's configuration. If etcd 3.7 is not available, responses are not compared with
    etcd's, but all other checks still run."""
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
