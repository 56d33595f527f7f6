"""Writes a member's database as a full backup."""

from __future__ import annotations

import hashlib
from pathlib import Path

from kvorum._member.backend import Bucket, ReadView
from kvorum._member.mvcc.revision import SCHEDULED_COMPACT_KEY, main_revision
from kvorum._member.snap.bolt_export import BoltExporter
from kvorum._operations.backup.compression_encryption import open_compressed_writer
from kvorum._operations.backup.errors import BackupError


def write_full_backup(view: ReadView, revision: int, target: Path) -> None:
    """Write a full backup, which is complete up to ``revision``."""
    scheduled = view.get(Bucket.META, SCHEDULED_COMPACT_KEY)
    # A compaction removes what was overwritten or deleted up to its revision. If that is later than
    # ``revision``, the file no longer shows the state at ``revision``.
    if scheduled and main_revision(scheduled) > revision:
        raise BackupError("a compaction started at the same time")
    digest = hashlib.sha256()
    with open_compressed_writer(target) as file:
        for chunk in BoltExporter(view, yield_gil=lambda: None).iter_chunks():
            digest.update(chunk)
            file.write(chunk)
        # etcd's snapshots end with the SHA-256 of the database, and its tools refuse files without
        # it.
        file.write(digest.digest())
