"""The facts about a data directory that a repair depends on, and that its files cannot show.

A log that starts at entry 1 looks the same whether or not the database was empty at that point. So
such facts are recorded when they become true, in the file ``member/manifest``: a line of JSON,
followed by its checksum. If the file is missing or corrupt, the defaults allow no repair that
would need it.
"""

from __future__ import annotations

import json
import os
from contextlib import suppress
from enum import StrEnum
from pathlib import Path
from threading import Lock
from typing import Any, Final, NamedTuple
from zlib import crc32

from kvorum.common.fsync import durable_rename
from kvorum.common.log import get_logger
from kvorum.member.backend import CorruptDatabaseError, CorruptIndexFileError, CorruptRecordError
from kvorum.member.server.errors import (
    BadDataDirectoryError,
    DivergedDatabaseError,
    LogLossError,
    RebuildLogIncompleteError,
)

FILE_NAME: Final = "manifest"
_RESERVED_BYTES: Final = 256

lg = get_logger()


class StorageFault(StrEnum):
    """What a member has found to be wrong with its files."""

    NONE = ""
    CORRUPT = "damaged"
    """The database was found to be corrupt at startup. The next start checks all of it."""
    SUSPECT = "suspect"
    """The database is corrupt, or the index had an outdated page. Writes and compactions depend on
    the index, so the records may be wrong even if they pass every local check."""
    DIVERGED = "diverged"
    """The database has wrong data, although it may pass every local check."""
    REBUILD_FAILED = "rebuild_failed"
    """The database was rebuilt from the log, but did not reproduce `ManifestData.baseline`."""
    LOG_LOST = "log_lost"
    """Another member knows of a vote or an entry that the log has lost."""


class ManifestData(NamedTuple):
    """The content of the manifest. Times are in seconds since 1970, and 0 means never."""

    member_id: int = 0
    """The ID in the log. If this is set, the member has had a log."""
    cluster_id: int = 0
    joined: bool = False
    """Whether the member joined a running cluster, so that its log may still be empty."""
    peer_urls: list[str] | None = None
    """The URLs of the other members, or None if the member has never had a member list."""
    log_is_complete: bool = False
    """Whether the database contains nothing but the results of this log's entries."""
    baseline: list[int] | None = None
    """For a directory that was taken over from etcd: the index, revision, table digest and
    checksum of the records at that time. Nobody recorded how etcd's database came to be, so a
    rebuild must reproduce these."""
    is_copy: bool = False
    """Set when the data was copied from one member, until all voters have confirmed it."""
    was_forced: bool = False
    """Whether the member has ever left other members behind with ``--force-new-cluster``."""
    former_peer: str = ""
    """The URL of a peer that proved that this member, which is running alone, has forgotten the
    rest of its cluster."""
    is_rebuilding: bool = False
    """Set until a rebuild from the log has finished. The database is incomplete until then."""
    disputed_with: list[int] | None = None
    """The members whose records differed at the last scrub, if no majority showed who is right."""
    forked_from: list[int] | None = None
    """The voters that have committed other entries than this member."""
    max_learners: list[int] | None = None
    """All values of ``--max-learners`` that the member has run with."""
    can_undo_rebuild: bool = False
    """Whether the last rebuild quarantined a database, as opposed to finding none."""
    fault: str = StorageFault.NONE
    """What the next start has to repair."""
    last_fault: str = StorageFault.NONE
    last_repair: float = 0.0
    last_scrub: float = 0.0

    def can_replay_log(self, max_learners: int) -> bool:
        """Whether applying the whole log again, with this setting, leads to the same database. As
        in etcd, the result of adding a learner depends on the member's own limit."""
        return self.log_is_complete and set(self.max_learners or ()) <= {max_learners}


class DataDirManifest:
    """The manifest in a member's directory. ``data`` is its current content."""

    def __init__(self, member_dir: Path) -> None:
        self.path = member_dir / FILE_NAME
        self.data = _read_manifest(self.path)
        self._lock = Lock()

    def update(self, **changes: Any) -> None:
        """Change some fields, and block until they are on disk. Any thread may call this. Raises
        OSError."""
        with self._lock:
            data = self.data._replace(**changes)
            if data == self.data:
                return
            line = json.dumps(data._asdict()).encode()
            temp_path = self.path.with_name(f"{FILE_NAME}.tmp")
            if not os.access(temp_path, os.W_OK):  # root may have run a tool
                temp_path.unlink(missing_ok=True)
            with temp_path.open("r+b" if temp_path.exists() else "wb") as file:
                file.write(b"%b\n%08x\n" % (line, crc32(line)))
                file.truncate()
            durable_rename(temp_path, self.path)
            self.data = data
            # Reserve the space for the next version, so that a full disk cannot hide a fault.
            with suppress(OSError):
                temp_path.write_bytes(bytes(len(line) + _RESERVED_BYTES))

    def mark_copied_from_peer(self) -> None:
        """Record that another member's database is about to replace this one's. Raises OSError."""
        self.update(log_is_complete=False, baseline=None, is_rebuilding=False, is_copy=True)

    def record_failure(self, error: BaseException) -> BaseException:
        """If ``error`` indicates corruption, make the next start repair it. Return the error with
        which the member must stop: ``error`` itself, unless the manifest cannot be written."""
        fault = classify_fault(error)
        # `SUSPECT` allows a rebuild from the log, so it must not replace a known fault.
        if not fault or (fault is StorageFault.SUSPECT and self.data.fault):
            return error
        try:
            self.update(fault=fault)
        except OSError as failure:
            return BadDataDirectoryError(
                f"{error}. The next start would not know that, because {self.path} cannot be"
                f" written ({failure}). Fix the disk, then replace this member or restore a backup"
            )
        return error


def classify_fault(error: BaseException) -> StorageFault:
    """Return the fault that an error of a running member shows, if any."""
    if isinstance(error, LogLossError):
        return StorageFault.LOG_LOST
    if isinstance(error, RebuildLogIncompleteError):
        return StorageFault.REBUILD_FAILED
    if isinstance(error, DivergedDatabaseError):
        return StorageFault.DIVERGED
    if isinstance(error, CorruptIndexFileError):
        return StorageFault.NONE if error.is_harmless else StorageFault.SUSPECT
    return (
        StorageFault.SUSPECT
        if isinstance(error, CorruptDatabaseError | CorruptRecordError)
        else StorageFault.NONE
    )


def is_corruption_error(error: BaseException) -> bool:
    """Whether a running member's error indicates corruption that a restart may repair."""
    return bool(classify_fault(error)) or isinstance(error, CorruptIndexFileError)


def _read_manifest(path: Path) -> ManifestData:
    try:
        line, _, checksum = path.read_bytes().partition(b"\n")
    except FileNotFoundError:
        return ManifestData()
    if not line or checksum != b"%08x\n" % crc32(line):
        lg.warn("ignored a damaged manifest", path=str(path))
        return ManifestData()
    # A later release may have added fields.
    fields = json.loads(line)
    return ManifestData(**{name: fields[name] for name in ManifestData._fields if name in fields})
