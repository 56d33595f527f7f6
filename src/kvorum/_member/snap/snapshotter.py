"""The ``.snap`` files of a member, which contain raft snapshots and are named by term and index.

Each file is a ``snappb.snapshot``: the CRC-32C of the data, followed by the data. The data is a
``raftpb.Snapshot`` that contains the v2 store with the members. The same directory contains the
``<index>.snap.db`` files, which are databases that were received from a leader and are not in use
yet.
"""

from __future__ import annotations

import re
import time
from pathlib import Path
from typing import Final, NamedTuple

from google.protobuf.message import DecodeError
from google_crc32c import value as crc32c

from kvorum._common.fsync import durable_rename
from kvorum._common.log import get_logger
from kvorum._member.raft import codec
from kvorum._member.raft.types import Snapshot
from kvorum._member.snap.errors import CorruptSnapshotError, NoSnapshotError, SnapError
from kvorum._member.wal.fileutil import purge_oldest_files, remove_quietly
from kvorum._wire.pb import snappb

SNAP_SUFFIX: Final = ".snap"
DB_SUFFIX: Final = ".snap.db"
BROKEN_SUFFIX: Final = ".broken"

TEMPORARY_PREFIX: Final = "tmp"
"""The prefix of files that are being written. Like etcd, Kvorum deletes such files at startup."""

# When etcd defragments its database, the copies have names that start with this.
_DEFRAG_PREFIX: Final = "db.tmp"
_DB_NAME_PATTERN: Final = re.compile(r"([0-9a-f]{16})\.snap\.db(?:-lock)?")
"""The name of a received database, or of LMDB's lock file next to it.

LMDB creates the lock file when a Kvorum database is opened. It remains if the process is killed
before the database is moved to its final path.
"""

lg = get_logger()


class SaveDurations(NamedTuple):
    """How long a save took, in seconds: for encoding, for the syncs, and in total."""

    encode: float
    sync: float
    total: float


class SnapshotFiles:
    """The snapshot files in a directory, which must exist.

    All methods block, except those that only return a path. Call them in a thread.
    """

    def __init__(self, directory: Path) -> None:
        self.directory = directory

    def save(self, snapshot: Snapshot) -> SaveDurations:
        """Write a snapshot to disk, and sync the file and the directory.

        Empty snapshots are not saved. A rename makes the file visible only when it is complete.
        Raises `SnapError`.
        """
        if snapshot.is_empty():
            return SaveDurations(0.0, 0.0, 0.0)
        started_at = time.perf_counter()
        data = codec.encode_snapshot(snapshot)
        content = snappb.snapshot(crc=crc32c(data), data=data).SerializeToString()
        encoded_at = time.perf_counter()
        path = self.snapshot_path(snapshot.metadata.term, snapshot.metadata.index)
        sync_seconds = self._write_atomically(path, content)
        return SaveDurations(
            encoded_at - started_at, sync_seconds, time.perf_counter() - started_at
        )

    def load_newest(self) -> Snapshot:
        """Return the newest readable snapshot.

        The log receives its record of a snapshot only after the file is written. If a save was
        interrupted, the log may therefore lack the record, and may end before the snapshot.
        Unreadable files are renamed to ``.broken``. Raises `NoSnapshotError`.
        """
        for path in self.list_files():
            snapshot = self._read_or_quarantine(path)
            # An older snapshot may be sufficient, because the log often still contains the entries
            # after it.
            if snapshot is not None:
                return snapshot
        raise NoSnapshotError(self.directory, "no snapshot available")

    def list_files(self) -> list[Path]:
        """Return the snapshot files, newest first.

        Delete the remains of an interrupted defragmentation.
        """
        paths = []
        for path in self.directory.iterdir():
            if path.name.startswith(_DEFRAG_PREFIX):
                lg.info("found orphaned defragmentation file; deleting", path=path.name)
                path.unlink(missing_ok=True)
            elif path.name.endswith(SNAP_SUFFIX) and not path.name.startswith(TEMPORARY_PREFIX):
                paths.append(path)
        # The names start with the term and index, so this sorts the snapshots by age.
        return sorted(paths, reverse=True)

    def snapshot_path(self, term: int, index: int) -> Path:
        """Return the path for the snapshot with this term and index, whether or not it exists."""
        # Here the term comes first, while the names of log segments start with a sequence number.
        return self.directory / f"{term:016x}-{index:016x}{SNAP_SUFFIX}"

    def purge(self, keep: int) -> list[Path]:
        """Delete the oldest snapshots until ``keep`` are left. Received databases are not counted,
        because any number of them may be waiting to be installed: see `delete_dbs_before`.

        Returns the deleted files. Raises OSError.
        """
        return purge_oldest_files(self.directory, SNAP_SUFFIX, keep)

    def remove_temp_files(self) -> None:
        """Delete incomplete files.

        Call this only at startup, before this process writes such files.
        """
        for path in self.directory.iterdir():
            if not path.name.startswith(TEMPORARY_PREFIX):
                continue
            if path.is_dir():  # an unfinished index
                import shutil  # rarely needed

                shutil.rmtree(path)
            else:
                path.unlink(missing_ok=True)

    # Databases received from a leader.

    def db_path(self, index: int) -> Path:
        """Return the path for the database of the snapshot at ``index``, whether or not it
        exists."""
        return self.directory / f"{index:016x}{DB_SUFFIX}"

    def find_db(self, index: int) -> Path:
        """Return the database received with the snapshot at ``index``. Raises `NoSnapshotError`."""
        path = self.db_path(index)
        if not path.exists():
            raise NoSnapshotError(path, "snapshot file doesn't exist")
        return path

    def delete_dbs_before(self, index: int) -> None:
        """Delete the databases received with snapshots before ``index``."""
        for path in sorted(self.directory.iterdir()):
            match = _DB_NAME_PATTERN.fullmatch(path.name)
            # The database of the newest snapshot may still be needed.
            if match is not None and int(match[1], 16) < index:
                lg.info("found orphaned .snap.db file; deleting", path=path.name)
                path.unlink(missing_ok=True)

    def _read_or_quarantine(self, path: Path) -> Snapshot | None:
        """Return the snapshot in a file. If the file is corrupt, rename it and return None."""
        try:
            return read_snapshot(path)
        except CorruptSnapshotError as error:
            lg.warn("failed to read a snap file", path=str(path), error=error.reason)
            broken_path = path.with_name(path.name + BROKEN_SUFFIX)
            path.rename(broken_path)
            lg.warn("renamed to a broken snap file", path=str(path), broken_path=str(broken_path))
            return None

    def _write_atomically(self, path: Path, content: bytes) -> float:
        """Write a temporary file, sync it, rename it, and sync the directory.

        Returns how long the syncs took, in seconds.
        """
        # Files with this prefix are not treated as snapshots, and are deleted at the next start.
        temp_path = self.directory / f"{TEMPORARY_PREFIX}-{path.name}"
        try:
            # Like etcd, this uses the mode 0666. The directory prevents access by other users.
            with open(temp_path, "wb") as file:
                file.write(content)
            started_at = time.perf_counter()
            durable_rename(temp_path, path)
        except BaseException as error:
            remove_quietly(temp_path)
            if isinstance(error, OSError):
                raise SnapError(path, f"cannot be saved: {error}") from error
            raise
        return time.perf_counter() - started_at


def read_snapshot(path: Path) -> Snapshot:
    """Return the snapshot in a ``.snap`` file.

    Raises `CorruptSnapshotError` if the file is unreadable, empty or truncated, or does not match
    its checksum.
    """
    try:
        content = path.read_bytes()
    except OSError as error:
        raise CorruptSnapshotError(path, str(error)) from error
    if not content:
        raise CorruptSnapshotError(path, "empty snapshot")
    try:
        envelope = snappb.snapshot.FromString(content)
    except DecodeError as error:
        raise CorruptSnapshotError(path, "not a snapshot file") from error
    # As in etcd, a checksum of 0 means that there is none.
    if not envelope.data or not envelope.crc:
        raise CorruptSnapshotError(path, "empty snapshot")
    computed = crc32c(envelope.data)
    if computed != envelope.crc:
        reason = f"crc mismatch: the file has {envelope.crc:08x}, expected {computed:08x}"
        raise CorruptSnapshotError(path, reason)
    try:
        return codec.decode_snapshot(envelope.data)
    except ValueError as error:
        raise CorruptSnapshotError(path, f"not a raft snapshot: {error}") from error
