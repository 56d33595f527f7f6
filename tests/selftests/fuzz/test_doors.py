"""Made-up requests at every door, by one seed: no member ends, and etcd would answer the same.

``make fuzz`` asks for as long as wanted. How long somebody waits is asserted in `test_turns`.
"""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from fuzz.doors import DOORS
from fuzz.hunt import Finding, Hunt
from fuzz.world import Means, Worlds
from kvorum.testing.processes import Template
from tests.harness.etcd37 import etcd37, is_built

pytestmark = pytest.mark.etcd  # a real etcd is asked the same
SEED = 20
COUNT = 150
FEWER = {"frames": 25, "websocket": 40, "files": 10, "crowd": 8, "terminal": 15}
FEWER |= dict.fromkeys(("floods", "proxy", "peer-floods"), 4)
"""Where a request can be a flood, or needs a program of its own."""


@pytest.fixture(scope="module")
def means() -> Iterator[Means]:
    """Without an etcd 3.7 nothing is compared, and all else holds."""
    template = Template()
    yield Means(template, etcd37()[0] if is_built() else None, patience=float("inf"))
    template.close()


@pytest.mark.parametrize("name", DOORS)
def test_nothing_is_found(means: Means, tmp_path: Path, name: str) -> None:
    found: list[Finding] = []
    door = DOORS[name]
    worlds = Worlds(door.world, tmp_path, means)
    try:
        Hunt(door, SEED, worlds, found.append, shrinking=5).go(FEWER.get(name, COUNT))
    finally:
        worlds.close()
    assert not found, "\n\n".join(map(str, found))
