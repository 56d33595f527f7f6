"""A replaced database is truncated in steps, but only if nobody can miss it."""

from __future__ import annotations

import os
import sys
from collections.abc import Iterator
from pathlib import Path
from unittest.mock import Mock, patch

import pytest

from harness.backend_helpers import run_with_backend
from harness.polling import wait_for
from kvorum._member.backend import Backend, database, defrag, deleted_file
from kvorum._member.backend.deleted_file import STEP_BYTES, shrink_deleted_file

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="requires file leases")

SIZE = 3 * STEP_BYTES + 1


@pytest.fixture
def fd(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[int]:
    monkeypatch.setattr(deleted_file, "MAX_WAIT_SECONDS", 1)
    with (tmp_path / "file").open("w+b") as file:
        file.truncate(SIZE)
        yield file.fileno()


def test_unused_file_is_truncated(tmp_path: Path, fd: int) -> None:
    (tmp_path / "file").unlink()
    shrink_deleted_file(fd)
    assert os.fstat(fd).st_size <= STEP_BYTES


@pytest.mark.parametrize("free_blocks", [0, 1 << 40])
def test_pauses_only_if_the_space_is_not_needed(tmp_path: Path, fd: int, free_blocks: int) -> None:
    (tmp_path / "file").unlink()
    disk = Mock(f_bavail=free_blocks, f_frsize=4096)
    with patch.object(os, "fstatvfs", return_value=disk), patch("time.sleep") as sleep:
        shrink_deleted_file(fd)
    assert sleep.called == bool(free_blocks)


def test_file_with_another_name_is_kept(tmp_path: Path, fd: int) -> None:
    os.link(tmp_path / "file", tmp_path / "backup")
    (tmp_path / "file").unlink()
    shrink_deleted_file(fd)
    assert os.fstat(fd).st_size == SIZE


def test_file_that_is_being_copied_is_kept(tmp_path: Path, fd: int) -> None:
    with (tmp_path / "file").open("rb"):
        (tmp_path / "file").unlink()
        shrink_deleted_file(fd)
    assert os.fstat(fd).st_size == SIZE


@pytest.mark.parametrize("is_synced", [True, False])
def test_old_database_is_only_truncated_once_its_replacement_is_durable(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_synced: bool
) -> None:
    def fail(path: Path) -> None:
        raise OSError("the disk has failed")

    async def scenario(backend: Backend) -> None:
        old = backend.database
        await backend.defrag()
        wait_for(lambda: not os.path.exists(f"/proc/self/fd/{old.fd}"), "the old file's close")

    shrunk: list[int] = []
    monkeypatch.setattr(database, "shrink_deleted_file", shrunk.append)
    if is_synced:
        run_with_backend(tmp_path, scenario)
    else:
        monkeypatch.setattr(defrag, "fsync_directory", fail)
        with pytest.raises(Exception, match="the disk has failed"):
            run_with_backend(tmp_path, scenario)
    assert len(shrunk) == is_synced
