"""An archive without backups only means a first start if the new cluster backs up to it."""

from __future__ import annotations

from pathlib import Path

import pytest

from kvorum._hosting.provisioning.archive_restore import RestoreSource, plan_restore
from kvorum._hosting.provisioning.errors import SetupError
from kvorum._operations.backup.advice import Caller
from kvorum._operations.backup.archive_url import is_same_archive


def test_only_its_own_archive_may_be_empty(tmp_path: Path) -> None:
    for name in ("archive", "other"):
        (tmp_path / name).mkdir()
    (tmp_path / "link").symlink_to("archive")

    def plan(backup_to: str) -> object:
        url = backup_to and f"file://{tmp_path}/{backup_to}"
        source = RestoreSource(Caller.JOIN, f"file://{tmp_path}/archive", url, [])
        return plan_restore(source, str(tmp_path))

    for same in ("archive", "archive/", "/archive/.", "other/../archive", "link"):
        assert plan(same) is None
    for different in ("other", "missing", "archive/inner", ""):
        with pytest.raises(SetupError, match="has no backups, so no cluster was created"):
            plan(different)


@pytest.mark.parametrize(
    ("first", "second", "is_same"),
    [
        ("s3://b/p", "s3://b/p/", True),
        ("s3a://b/p", "https://b.s3.eu-west-1.amazonaws.com/p/", True),
        ("s3://b/p", "s3://b/P", False),
        ("s3://b/p", "s3://c/p", False),
        ("s3://b/p", "file:///b/p", False),
        ("abfs://b@one.dfs.core.windows.net/p", "https://one.blob.core.windows.net/b/p", True),
        ("abfs://b@one.dfs.core.windows.net/p", "https://two.blob.core.windows.net/b/p", False),
    ],
)
def test_spellings_of_buckets(first: str, second: str, is_same: bool) -> None:
    assert is_same_archive(first, second) is is_same
