"""Keeps a copy of the database's applied index, in the file ``member/applied-index``.

A log that was rolled back looks complete. A member that is alone can only notice that because its
database has applied later entries. If the database is lost or outdated, too, replaying the log
would silently drop acknowledged writes. This file takes the database's place as the evidence.

It is written after each commit, and never synced. A power failure can only make it older or
invalid, which loses the evidence, but never makes an intact log look short.
"""

from __future__ import annotations

import os
from contextlib import suppress
from pathlib import Path
from typing import Final
from zlib import crc32

from kvorum.common.types import Index
from kvorum.member.backend import Bucket
from kvorum.member.backend.committer import CommitBatches
from kvorum.member.backend.database import FILE_MODE
from kvorum.member.server.apply.meta_bucket import CONSISTENT_INDEX_KEY
from kvorum.member.server.errors import LogLossError, RolledBackLogError
from kvorum.member.server.repair.datadir_manifest import DataDirManifest

FILE_NAME: Final = "applied-index"


class AppliedIndexFile:
    """Reads and writes the ``applied-index`` file in a member's directory."""

    def __init__(self, member_dir: str) -> None:
        self.path = Path(member_dir, FILE_NAME)

    def write_index(self, batches: CommitBatches) -> None:
        """Copy the applied index from a commit that is on disk. This blocks."""
        index = dict(batches).get(Bucket.META, {}).get(CONSISTENT_INDEX_KEY)
        if index is None:
            return
        with suppress(OSError):  # an older index is still a valid lower bound
            fd = os.open(self.path, os.O_WRONLY | os.O_CREAT | os.O_CLOEXEC, FILE_MODE)
            try:
                os.pwrite(fd, _encode_index(int.from_bytes(index, "big")), 0)
            finally:
                os.close(fd)

    def read_index(self) -> Index:
        """Return the index, or 0 if the file is missing or invalid."""
        with suppress(OSError, ValueError):
            content = self.path.read_bytes()
            index = int(content.partition(b" ")[0])
            if content.startswith(_encode_index(index)):
                return Index(index)
        return Index(0)


def check_log_not_truncated(
    last_index: int, manifest: DataDirManifest, file: AppliedIndexFile
) -> None:
    """Raise `LogLossError` if these files show that an entry after ``last_index``, the end of the
    log, was applied."""
    baseline = manifest.data.baseline
    if baseline is not None and baseline[0] > last_index:  # a rebuild could never be verified
        raise LogLossError(
            f"the log ends at entry {last_index}, but etcd had applied entry {baseline[0]}"
        )
    if (applied := file.read_index()) > last_index:
        raise RolledBackLogError(
            f"the log ends at entry {last_index}, but entry {applied} was applied according to"
            f" {file.path}: the log was truncated or rolled back"
        )


def _encode_index(index: int) -> bytes:
    """Return a line of constant length, so that it overwrites the previous one completely."""
    digits = b"%020d" % index
    return b"%b %08x\n" % (digits, crc32(digits))
