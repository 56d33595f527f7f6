"""Tests for a start that finds the member's database locked."""

from __future__ import annotations

from contextlib import ExitStack
from pathlib import Path
from unittest.mock import AsyncMock, Mock

import pytest

from harness.embedded_member import async_test, make_member_config
from kvorum._hosting.daemon.member_runner import _start_unless_recovering
from kvorum._hosting.provisioning.member_dir import MemberDir
from kvorum._hosting.provisioning.recovery_files import RecoveryFiles
from kvorum._member.backend import DatabaseLockedError

pytestmark = pytest.mark.realtime


@pytest.fixture
def member(tmp_path: Path) -> Mock:
    """A member in a directory of ``kvorum up``."""
    Path(MemberDir(str(tmp_path)).access_file).touch()
    return Mock(config=make_member_config(tmp_path))


@async_test
async def test_start_is_repeated_if_a_recovery_overtakes_it(member: Mock, tmp_path: Path) -> None:
    with ExitStack() as stack:

        async def start() -> None:
            stack.enter_context(RecoveryFiles(MemberDir(str(tmp_path))).lock())
            raise DatabaseLockedError("in use")

        member.start = start
        assert not await _start_unless_recovering(member)


@async_test
async def test_recovery_does_not_hide_other_errors(member: Mock, tmp_path: Path) -> None:
    with ExitStack() as stack:

        async def start() -> None:
            stack.enter_context(RecoveryFiles(MemberDir(str(tmp_path))).lock())
            raise OSError("cannot sync")

        member.start = start
        with pytest.raises(OSError, match="cannot sync"):
            await _start_unless_recovering(member)


@async_test
async def test_start_fails_if_another_member_has_the_database(member: Mock) -> None:
    member.start = AsyncMock(side_effect=DatabaseLockedError("in use"))
    with pytest.raises(DatabaseLockedError):
        await _start_unless_recovering(member)
