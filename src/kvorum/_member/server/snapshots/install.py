"""Replaces the state of this member with a snapshot that the leader has sent.

Each step is on disk before the next one starts:

1. The received database is renamed to ``<index>.snap.db``.
2. The ``.snap`` file is written, then its record in the log, then the hard state (`RaftNode`).
3. If the database comes from etcd, it is converted and its key index is built. It then replaces the
   old database.

If the member stops before the record is in the log, this leaves an unused file, and has no other
effect. If it stops later, the log starts at the snapshot while the database is still the old one,
and the next start carries out step 3 (`bootstrap.restart`). The leader is notified of the success
after step 2. A conversion takes seconds, during which the log can already accept new entries.
"""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable
from dataclasses import dataclass
from datetime import timedelta
from pathlib import Path
from typing import Final

from kvorum._common import failpoint
from kvorum._common.fsync import fsync_directory, sync_file
from kvorum._common.log import get_logger
from kvorum._common.metrics.definitions import Gauge
from kvorum._common.supervision import BackgroundTasks
from kvorum._common.types import Index
from kvorum._member.backend import DB_FILE_NAME, Backend, Bucket, CorruptDatabaseError
from kvorum._member.backend.format_version import has_other_version
from kvorum._member.backend.integrity_check import check_file_integrity
from kvorum._member.backend.lmdb_header import is_lmdb_file
from kvorum._member.backend.raw_file_copy import read_value_from_file
from kvorum._member.raft.types import Snapshot
from kvorum._member.server.apply.meta_bucket import CONSISTENT_INDEX_KEY
from kvorum._member.server.snapshots.bolt_import import convert_if_bolt
from kvorum._member.snap.errors import SnapError
from kvorum._member.snap.snapshotter import SnapshotFiles
from kvorum._wire.bolt.errors import BoltError

CONVERTED_FILE_NAME: Final = "tmp-" + DB_FILE_NAME
"""The name of the converted database until it replaces the old one. A start deletes all files named
``tmp-*``."""

lg = get_logger()


@dataclass(eq=False, repr=False, kw_only=True)
class SnapshotInstaller:
    """Installs received snapshots one at a time. If several are waiting, only the latest one is
    installed.

    ``restore_state`` is called at the moment when the backend switches to the new content, and must
    reload the whole state. Then ``on_installed`` is called with the index of the snapshot.
    """

    files: SnapshotFiles
    backend: Backend
    loop: asyncio.AbstractEventLoop
    restore_state: Callable[[Snapshot], None]
    on_installed: Callable[[Index], None]
    on_fatal_error: Callable[[BaseException], None]
    in_progress: Gauge

    def __post_init__(self) -> None:
        # The latest snapshot that is waiting for installation.
        self._pending: Snapshot | None = None
        self._rename_lock = threading.Lock()  # held while a received file gets its final name
        self._task: asyncio.Task[None] | None = None
        self._tasks = BackgroundTasks(on_failure=self.on_fatal_error)
        self._stopping = False
        self.is_installing = False
        """Whether the state is about to be replaced. If so, what is in memory belongs to the old
        state. It must not be written to the new database, or sent to other members."""

    # Step 1

    async def save_received_database(self, database: Path, index: Index) -> None:
        """Keep a received file as the database of the snapshot at ``index``. Raise SnapError if it
        is not a database, ends before ``index``, or cannot be saved. In that case, the snapshot
        must not enter the log.

        The file is kept even if Raft ignores the snapshot. Two leaders may have sent a snapshot of
        the same index, and the file is shared by both, so it must not be deleted for one of them.
        It is deleted when this member takes its next own snapshot.
        """
        path = self.files.db_path(index)
        await self.backend.run_in_thread(
            lambda: _verify_and_save_database(database, path, index, self._rename_lock)
        )
        lg.info("saved database snapshot to disk", path=str(path))

    async def save_received_index(self, index: Path) -> None:
        """Keep a received key index until its database replaces the current one. Raises OSError."""
        await self.backend.run_in_thread(
            lambda: index.replace(self.backend.index_file.received_path)
        )

    # Step 3

    def install(self, snapshot: Snapshot) -> None:
        """Start replacing the state with ``snapshot``, whose record is in the log."""
        index, pending = snapshot.metadata.index, self._pending
        assert index > 0, index
        assert pending is None or index > pending.metadata.index, (index, pending)
        self._pending = snapshot
        self.is_installing = True
        if self._task is None:
            self.in_progress.value = 1
            self._task = self._tasks.spawn(self._install_pending())

    async def stop(self) -> None:
        """Stop, even in the middle of an installation. The next start finishes it."""
        self._stopping = True
        await self._tasks.stop()

    async def _install_pending(self) -> None:
        try:
            while self._pending is not None:
                snapshot, self._pending = self._pending, None
                await self._install_snapshot(snapshot)
        finally:
            self._task = None
            self.in_progress.value = 0

    async def _install_snapshot(self, snapshot: Snapshot) -> None:
        meta = snapshot.metadata
        started_at = self.loop.time()
        lg.info(
            "applying snapshot",
            incoming_leader_snapshot_index=meta.index,
            incoming_leader_snapshot_term=meta.term,
        )
        received = self.files.find_db(meta.index)
        converted = self.files.directory / CONVERTED_FILE_NAME
        await failpoint.hit_async("applyBeforeOpenSnapshot")
        usable = await self.backend.run_in_thread(
            lambda: self._convert_and_index(received, converted)
        )
        lg.info("applySnapshot: opened snapshot backend")
        await failpoint.hit_async("applyAfterOpenSnapshot")
        if self._pending is not None:
            return  # a newer snapshot has arrived and replaces this one
        await self.backend.replace(usable, lambda: self._on_backend_replaced(snapshot))
        # The received files can only be deleted now, because until here a restart would have needed
        # one.
        await self.backend.run_in_thread(lambda: self.files.delete_dbs_before(meta.index + 1))
        lg.info(
            "applied snapshot",
            incoming_leader_snapshot_index=meta.index,
            incoming_leader_snapshot_term=meta.term,
            took=timedelta(seconds=self.loop.time() - started_at),
        )

    def _convert_and_index(self, received: Path, converted: Path) -> Path:
        """Return the path of a database in Kvorum's format. If it is large, it also has an
        index."""
        # Rarely needed, and slow to load.
        from kvorum._member.server.snapshots.index_subprocess import build_index_in_subprocess

        index = self.backend.index_file.received_path
        usable = convert_if_bolt(received, converted, should_stop=lambda: self._stopping)
        if usable is not received:
            # Members that run etcd send no index, so an existing one belongs to another database.
            index.unlink(missing_ok=True)
            build_index_in_subprocess(usable, index, should_stop=lambda: self._stopping)
        return usable

    def _on_backend_replaced(self, snapshot: Snapshot) -> None:
        self.restore_state(snapshot)
        # Cleared before `on_installed`, which applies entries whose results belong to the new
        # state.
        self.is_installing = self._pending is not None
        self.on_installed(snapshot.metadata.index)


def _verify_and_save_database(
    database: Path, target: Path, index: Index, rename_lock: threading.Lock
) -> None:
    """Check and sync a received file, and give it its final name."""
    try:
        _check_received_database(database, target, index)
        with open(database, "rb+") as file:
            sync_file(file.fileno())
        with rename_lock:  # two leaders may have sent files for the same index
            if target.exists():  # keep the first file, because its installation may have started
                database.unlink()
            else:
                database.rename(target)
        failpoint.hit("snapDBRenameBeforeDirSync")
        if (injected_error := failpoint.hit("snapDBDirSyncError")) is not None:
            raise OSError(injected_error)
        # Even if the file already existed, because its sync may have failed.
        fsync_directory(target.parent)
    except OSError as error:
        raise SnapError(target, f"cannot be saved: {error}") from error


def _check_received_database(database: Path, target: Path, index: Index) -> None:
    """Raise SnapError unless the file is a database that includes the entry at ``index``. If the
    log contained a snapshot without a usable database, this member could not start again.

    A Kvorum file is checked completely, because the sender has copied its pages without reading
    them. A bbolt file is checked when it is converted.
    """
    try:
        if is_lmdb_file(database):
            if has_other_version(database):
                raise SnapError(target, "the received database is from another release of Kvorum")
            check_file_integrity(database, check_records=True)
        consistent_index = _read_consistent_index(database)
    except (BoltError, CorruptDatabaseError, KeyError) as error:
        # KeyError means that there is no bucket with the index.
        raise SnapError(target, f"the received file is not a database: {error}") from error
    if consistent_index < index:
        raise SnapError(
            target, f"the received database ends at entry {consistent_index}, before entry {index}"
        )


def _read_consistent_index(database: Path) -> Index:
    """Return the index of the last entry whose result is in the database."""
    key = CONSISTENT_INDEX_KEY
    if is_lmdb_file(database):
        value = read_value_from_file(database, Bucket.META, key)
    else:
        from kvorum._wire.bolt.reader import BoltFile

        with BoltFile(database) as file:
            value = dict(file.items(Bucket.META.value.encode())).get(key)
    return Index(int.from_bytes(value or b"", "big"))
