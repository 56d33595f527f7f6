"""Tests that the sidecar releases the member's database in time. The member cannot reuse freed
pages while the sidecar is reading."""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path
from unittest.mock import AsyncMock, patch

import pytest

from harness.embedded_member import async_test
from kvorum._common.types import LeaseID
from kvorum._member.backend import DB_FILE_NAME, Backend
from kvorum._member.backend.errors import BackendError
from kvorum._member.mvcc.revision import rev_lower_bound
from kvorum._member.mvcc.store import Store
from kvorum._operations.sidecar.member_db_reader import MemberDatabaseReader


def open_database(directory: Path, *, has_index_file: bool = False) -> MemberDatabaseReader:
    backend = Backend(directory / DB_FILE_NAME)
    store = Store(backend)
    store.put(b"a", b"1", LeaseID(0))
    backend.commit_now()
    if has_index_file:
        store.index_manager.flush_blocking()
    store.put(b"b", b"2", LeaseID(0))
    backend.commit_now()
    backend.close()
    files = MemberDatabaseReader(directory, AsyncMock())
    files.open()
    return files


@async_test
async def test_files_are_released_after_background_work_but_not_after_request(
    tmp_path: Path,
) -> None:
    files = open_database(tmp_path)
    files.open()  # as with two concurrent refreshes
    store = await files.get_recent_store()
    files.release_if_unused()
    with pytest.raises(BackendError):
        store.reader.get_revision(rev_lower_bound(2))
    assert (await files.get_recent_store()).reader.count_revisions() == 2
    store = await files.refresh()
    files.release_if_unused()
    assert store.reader.count_revisions() == 2


@pytest.mark.parametrize("has_index_file", [False, True])
@async_test
async def test_failed_refresh_leaves_no_partial_index(tmp_path: Path, has_index_file: bool) -> None:
    files = open_database(tmp_path, has_index_file=has_index_file)
    store = await files.refresh()
    reader = files._require_reader()
    reader._index_version = -1  # force a full reload
    with (
        patch.object(reader, "_replay_new_records", side_effect=MemoryError),
        pytest.raises(MemoryError),
    ):
        await files.refresh()
    with suppress(BackendError):  # an error is fine, but a wrong count is not
        assert store.index.count(b"a", b"z") == 2
    assert len((await files.get_recent_store()).index) == 2
