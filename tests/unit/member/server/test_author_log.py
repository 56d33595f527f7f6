"""The files that keep the authors of revisions across restarts."""

from __future__ import annotations

from pathlib import Path

import pytest

from kvorum._member.ipc import author_log
from kvorum._member.ipc.author_log import AuthorLogWriter, read_author_log


def append(writer: AuthorLogWriter, revision: int, compacted: int = 0) -> None:
    writer.append([(float(revision), revision, [])], compacted)


def read_revisions(directory: Path) -> list[int]:
    return [record.revision for record in read_author_log(str(directory))]


def test_torn_record_hides_nothing_that_comes_later(tmp_path: Path) -> None:
    writer = AuthorLogWriter(str(tmp_path))
    append(writer, 1)
    append(writer, 2)
    [segment] = (tmp_path / author_log.DIRECTORY).iterdir()
    segment.write_bytes(segment.read_bytes()[:-1])
    append(AuthorLogWriter(str(tmp_path)), 3)
    assert read_revisions(tmp_path) == [1, 3]


def test_files_are_kept_until_compaction_or_limit(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(author_log, "SEGMENT_BYTES", 1)
    writer = AuthorLogWriter(str(tmp_path))
    for revision in range(1, 11):
        append(writer, revision, compacted=5)
    assert read_revisions(tmp_path) == [5, 6, 7, 8, 9, 10]
    monkeypatch.setattr(author_log, "MAX_TOTAL_BYTES", 2 * 4096)
    append(writer, 11)
    assert read_revisions(tmp_path) == [9, 10, 11]
