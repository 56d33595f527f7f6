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

from kvorum.common import failpoint
from kvorum.common.bolt.errors import BoltError
from kvorum.common.directories import fsync_directory, sync_file
from kvorum.common.log import get_logger
from kvorum.common.telemetry import Gauge
from kvorum.common.types import Index
from kvorum.member.backend import FILE_NAME, Backend, Bucket, CorruptError
from kvorum.member.backend.check import check_file
from kvorum.member.backend.image import image_value, is_image
from kvorum.member.raft.types import Snapshot
from kvorum.member.server.apply.meta import CONSISTENT_INDEX
from kvorum.member.server.snapshots.goimport import made_usable
from kvorum.member.snap.errors import SnapError
from kvorum.member.snap.snapshotter import SnapshotFiles

CONVERTED: Final = "tmp-" + FILE_NAME
"""The name of the converted database until it replaces the old one. A start deletes all files named
``tmp-*``."""

lg = get_logger()


@dataclass(eq=False, repr=False, kw_only=True)
class SnapshotInstaller:
    """Installs received snapshots one at a time. If several are waiting, only the latest one is
    installed.

    ``restore`` is called at the moment when the backend switches to the new content, and must
    reload the whole state. Then ``done`` is called with the index of the snapshot.
    """

    files: SnapshotFiles
    backend: Backend
    loop: asyncio.AbstractEventLoop
    restore: Callable[[Snapshot], None]
    done: Callable[[Index], None]
    failed: Callable[[BaseException], None]
    in_progress: Gauge

    def __post_init__(self) -> None:
        self._wanted: Snapshot | None = None  # the latest snapshot that is waiting for installation
        self._placing = threading.Lock()  # held while a received file gets its final name
        self._task: asyncio.Task[None] | None = None
        self._stopping = False
        self.busy = False
        """Whether the state is about to be replaced. If so, what is in memory belongs to the old
        state. It must not be written to the new database, or sent to other members."""

    # Step 1

    async def adopt(self, database: Path, index: Index) -> None:
        """Keep a received file as the database of the snapshot at ``index``. Raise SnapError if it
        is not a database, ends before ``index``, or cannot be saved. In that case, the snapshot
        must not enter the log.

        The file is kept even if Raft ignores the snapshot. Two leaders may have sent a snapshot of
        the same index, and the file is shared by both, so it must not be deleted for one of them.
        It is deleted when this member takes its next own snapshot.
        """
        path = self.files.db_path(index)
        await self.backend.in_thread(lambda: _adopt(database, path, index, self._placing))
        lg.info("saved database snapshot to disk", path=str(path))

    async def adopt_index(self, index: Path) -> None:
        """Keep a received key index until its database replaces the current one. Raises OSError."""
        await self.backend.in_thread(lambda: index.replace(self.backend.derived.spare))

    # Step 3

    def install(self, snapshot: Snapshot) -> None:
        """Start replacing the state with ``snapshot``, whose record is in the log."""
        index, wanted = snapshot.metadata.index, self._wanted
        assert index > 0, index
        assert wanted is None or index > wanted.metadata.index, (index, wanted)
        self._wanted = snapshot
        self.busy = True
        if self._task is None:
            self.in_progress.value = 1
            self._task = self.loop.create_task(self._run())

    async def stop(self) -> None:
        """Stop, even in the middle of an installation. The next start finishes it."""
        self._stopping = True
        if self._task is not None:
            self._task.cancel()
            await asyncio.gather(self._task, return_exceptions=True)

    async def _run(self) -> None:
        try:
            while self._wanted is not None:
                snapshot, self._wanted = self._wanted, None
                await self._install(snapshot)
        except Exception as error:
            self.failed(error)
        finally:
            self._task = None
            self.in_progress.value = 0

    async def _install(self, snapshot: Snapshot) -> None:
        meta = snapshot.metadata
        started = self.loop.time()
        lg.info(
            "applying snapshot",
            incoming_leader_snapshot_index=meta.index,
            incoming_leader_snapshot_term=meta.term,
        )
        received = self.files.find_db(meta.index)
        converted = self.files.directory / CONVERTED
        await failpoint.passed("applyBeforeOpenSnapshot")
        usable = await self.backend.in_thread(lambda: self._made_usable(received, converted))
        lg.info("applySnapshot: opened snapshot backend")
        await failpoint.passed("applyAfterOpenSnapshot")
        if self._wanted is not None:
            return  # a newer snapshot has arrived and replaces this one
        # Called in the same step in which reads start to see the new content.
        self.backend.on_replace = lambda: self._take(snapshot)
        await self.backend.replace(usable)
        # The received files can only be deleted now, because until here a restart would have needed
        # one.
        await self.backend.in_thread(lambda: self.files.release_dbs(meta.index + 1))
        lg.info(
            "applied snapshot",
            incoming_leader_snapshot_index=meta.index,
            incoming_leader_snapshot_term=meta.term,
            took=timedelta(seconds=self.loop.time() - started),
        )

    def _made_usable(self, received: Path, converted: Path) -> Path:
        """Return the path of a database in Kvorum's format. If it is large, it also has an
        index."""
        # Rarely needed, and slow to load.
        from kvorum.member.server.snapshots.index_aside import make_index

        index = self.backend.derived.spare
        usable = made_usable(received, converted, stopping=lambda: self._stopping)
        if usable is not received:
            # Members that run etcd send no index, so an existing one belongs to another database.
            index.unlink(missing_ok=True)
            make_index(usable, index, stopping=lambda: self._stopping)
        return usable

    def _take(self, snapshot: Snapshot) -> None:
        self.restore(snapshot)
        # Cleared before `done`, which applies entries whose results belong to the new state.
        self.busy = self._wanted is not None
        self.done(snapshot.metadata.index)


def _adopt(database: Path, target: Path, index: Index, placing: threading.Lock) -> None:
    """Check and sync a received file, and give it its final name."""
    try:
        _check(database, target, index)
        with open(database, "rb+") as file:
            sync_file(file.fileno())
        with placing:  # two leaders may have sent files for the same index
            if target.exists():  # keep the first file, because its installation may have started
                database.unlink()
            else:
                database.rename(target)
        # Even if the file already existed, because its sync may have failed.
        fsync_directory(target.parent)
    except OSError as error:
        raise SnapError(target, f"cannot be saved: {error}") from error


def _check(database: Path, target: Path, index: Index) -> None:
    """Raise SnapError unless the file is a database that includes the entry at ``index``. If the
    log contained a snapshot without a usable database, this member could not start again.

    A Kvorum file is checked completely, because the sender has copied its pages without reading
    them. A bbolt file is checked when it is converted.
    """
    try:
        if is_image(database):
            check_file(database, records=True)
        found = _index_of(database)
    except (BoltError, CorruptError, KeyError) as error:
        # KeyError means that there is no bucket with the index.
        raise SnapError(target, f"the received file is not a database: {error}") from error
    if found < index:
        raise SnapError(
            target, f"the received database ends at entry {found}, before entry {index}"
        )


def _index_of(database: Path) -> Index:
    """Return the index of the last entry whose result is in the database."""
    key = CONSISTENT_INDEX
    if is_image(database):
        value = image_value(database, Bucket.META, key)
    else:
        from kvorum.common.bolt.reader import BoltFile

        with BoltFile(database) as file:
            value = dict(file.items(Bucket.META.value.encode())).get(key)
    return Index(int.from_bytes(value or b"", "big"))
