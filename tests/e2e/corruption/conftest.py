"""The cluster that most tests of repairs start with."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.e2e.corruption.clusters import start_populated_cluster
from tests.harness.member import MemberFactory, MemberProcess


@pytest.fixture
def three_members(members: MemberFactory, kvorum: Path) -> list[MemberProcess]:
    """Three members with `clusters.KEY_COUNT` keys."""
    return start_populated_cluster([members(kvorum, name=f"m{number}") for number in range(3)])
