"""The result of bootstrapping: a member's open files, its IDs, and the initial membership."""

from __future__ import annotations

import asyncio
import errno
import os
import stat
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

from kvorum._common.close_on_fork import fork_lock
from kvorum._common.fsync import fsync_directory
from kvorum._common.log import get_logger
from kvorum._common.types import Index, MemberID, Term
from kvorum._member.backend import DB_FILE_NAME, Backend, BackendError, CorruptDatabaseError
from kvorum._member.config import ServerConfig
from kvorum._member.membership import ClusterMember, RaftCluster
from kvorum._member.raft.storage import MemoryStorage
from kvorum._member.raft.types import NO_INDEX, NO_TERM
from kvorum._member.server.errors import BadDataDirectoryError, LogLossError, UnusableDatabaseError
from kvorum._member.server.repair.datadir_manifest import DataDirManifest
from kvorum._member.server.repair.health import DataHealth
from kvorum._member.server.repair.startup.file_checks import (
    check_database_files,
    remove_unclean_shutdown_marker,
)
from kvorum._member.snap.snapshotter import SnapshotFiles
from kvorum._member.wal.fileutil import PRIVATE_DIRECTORY_MODE
from kvorum._member.wal.log import WAL

lg = get_logger()


@dataclass(slots=True, eq=False, repr=False)
class BootState:
    """The files and ids from which a server is created.

    ``applied`` and ``term`` are those of the last entry whose result is in the backend. ``storage``
    contains the entries after it, which are applied (again) once they are known to be committed.
    ``snapshot_index`` is that of the snapshot at the start of the log, and never exceeds
    ``applied``. ``remotes`` are the members of a cluster that this member joins. The transport
    connects to them before the member list arrives through the log. ``removed_by_log`` are the
    members that committed entries remove, as after ``--force-new-cluster``, even if ``cluster``
    still has them.
    """

    cluster: RaftCluster
    backend: Backend
    wal: WAL
    snapshots: SnapshotFiles
    storage: MemoryStorage
    manifest: DataDirManifest
    remotes: Sequence[ClusterMember] = ()
    applied: Index = NO_INDEX
    term: Term = NO_TERM
    snapshot_index: Index = NO_INDEX
    removed_by_log: frozenset[MemberID] = frozenset()


class BootstrapMembership(NamedTuple):
    """The ids of a member without a log, and the members of its cluster.

    In a new cluster, ``initial_members`` contains all members, including this one, sorted by id. In
    a running cluster, ``initial_members`` is empty, and ``remotes`` contains the other members.
    """

    member: MemberID
    cluster: int
    initial_members: Sequence[ClusterMember] = ()
    remotes: Sequence[ClusterMember] = ()


class MemberDirectories(NamedTuple):
    """The directories of a member. ``snap`` exists and is writable, and so is the parent of
    ``wal``. ``wal`` itself may be created together with the log."""

    snap: Path
    wal: Path

    @classmethod
    def create(cls, config: ServerConfig) -> MemberDirectories:
        """Create missing directories. Raises `BadDataDirectoryError`."""
        snap_dir, wal_dir = Path(config.snap_dir), Path(config.wal_path)
        # If the log's directory is a mount point, its parent may belong to another user.
        wal_location = wal_dir if wal_dir.exists() else wal_dir.parent
        for directory in (Path(config.data_dir), Path(config.member_dir), snap_dir):
            _warn_if_permissions_too_open(directory)
            _create_directory_durably(directory)
        _create_directory_durably(wal_location)
        return cls(snap_dir, wal_dir)


def _warn_if_permissions_too_open(directory: Path) -> None:
    """Log etcd's warning if other users can access the directory."""
    # A directory that does not exist yet will be created with the right permissions.
    with suppress(OSError):
        mode = directory.stat().st_mode
        if stat.S_IMODE(mode) != PRIVATE_DIRECTORY_MODE:
            lg.warn(
                "check file permission",
                error=f'directory "{directory}" exist, but the permission is '
                f'"{stat.filemode(mode)}". The recommended permission is "-rwx------" to prevent '
                "possible unprivileged access to the data",
            )


def _create_directory_durably(directory: Path) -> None:
    """Create a directory and its missing parents, and sync the parent of each one. Otherwise, a
    power failure could remove the directory, together with files in it that were already synced."""
    # Not os.makedirs, because each new directory must be synced in its parent.
    missing = [path for path in (directory, *directory.parents) if not path.exists()]
    try:
        for path in reversed(missing):
            path.mkdir(mode=PRIVATE_DIRECTORY_MODE, exist_ok=True)
            # A parent may be accessible, but not readable. A forked child would keep it open.
            with suppress(PermissionError), fork_lock():
                fsync_directory(path.parent)
        if not directory.is_dir():
            raise FileExistsError(errno.EEXIST, os.strerror(errno.EEXIST))
    except OSError as error:
        raise BadDataDirectoryError(f"cannot create {directory}: {error.strerror}") from error
    # It is better to fail now, with a clear error, than at the first write.
    if not os.access(directory, os.W_OK | os.X_OK):
        raise BadDataDirectoryError(f"cannot write to {directory}")


def open_backend(
    config: ServerConfig, loop: asyncio.AbstractEventLoop, snap_dir: Path, manifest: DataDirManifest
) -> Backend:
    """Open the member's database. Raises `UnusableDatabaseError` or `BackendError`."""
    path = snap_dir / DB_FILE_NAME
    # Check before reading anything, because LMDB may crash the process on a corrupt page.
    check_database_files(path, DataHealth(manifest))
    try:
        backend = Backend(
            path,
            loop=loop,
            batch_interval=config.backend_batch_interval,
            batch_limit=config.backend_batch_limit,
            synced=not config.unsafe_no_fsync,
        )
    except BackendError as error:
        # This error is reported normally, so the next startup need not check for a crash.
        remove_unclean_shutdown_marker(path)
        if isinstance(error, CorruptDatabaseError):
            raise UnusableDatabaseError(str(error)) from error
        raise
    return backend


def make_missing_wal_error(database: Path, wal_dir: Path) -> LogLossError:
    """Return the error for a database without its log. The member must not start a new log, because
    it would forget votes and entries that the other members have counted."""
    return LogLossError(
        f"{database} contains a database, but there is no log in {wal_dir}. If the log is"
        " elsewhere, pass its directory as --wal-dir"
    )
