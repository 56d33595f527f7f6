"""The cluster fixture used by most repair tests."""

from __future__ import annotations

from pathlib import Path

import pytest

from harness.member_process import MemberFactory, MemberProcess
from tests.e2e.corruption.corruption_helpers import start_populated_cluster


@pytest.fixture
def three_members(members: MemberFactory, kvorum: Path) -> list[MemberProcess]:
    """A running three-member cluster with `KEY_COUNT` keys."""
    return start_populated_cluster([members(kvorum, name=f"m{number}") for number in range(3)])
