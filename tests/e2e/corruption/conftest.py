"""The cluster that most tests of repairs start with."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.e2e.corruption.clusters import filled_cluster
from tests.harness.member import Member, MemberFactory


@pytest.fixture
def three(members: MemberFactory, kvorum: Path) -> list[Member]:
    """Three members with `clusters.MANY` keys."""
    return filled_cluster([members(kvorum, name=f"m{number}") for number in range(3)])
