"""Tests that the sidecar releases the member's database in time. The member cannot reuse freed
pages while the sidecar is reading."""

from __future__ import annotations

from pathlib import Path
from unittest.mock import AsyncMock

import pytest

from kvorum.common.types import LeaseID
from kvorum.member.backend import DB_FILE_NAME, Backend
from kvorum.member.backend.errors import BackendError
from kvorum.member.mvcc.revision import rev_lower_bound
from kvorum.member.mvcc.store import Store
from kvorum.sidecar.member_db_reader import MemberDatabaseReader
from tests.harness.embedded_member import async_test


@async_test
async def test_files_are_released_after_background_work_but_not_after_request(
    tmp_path: Path,
) -> None:
    backend = Backend(tmp_path / DB_FILE_NAME)
    Store(backend).put(b"a", b"1", LeaseID(0))
    backend.commit_now()
    backend.close()
    files = MemberDatabaseReader(tmp_path, AsyncMock())
    files.open()
    files.open()  # as with two concurrent refreshes
    store = await files.get_recent_store()
    files.release_if_unused()
    with pytest.raises(BackendError):
        store.reader.get_revision(rev_lower_bound(2))
    assert (await files.get_recent_store()).reader.count_revisions() == 1
    store = await files.refresh()
    files.release_if_unused()
    assert store.reader.count_revisions() == 1
