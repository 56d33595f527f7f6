"""Checks the files of a starting member before it uses them.

A small database is checked completely, with its index. That would take too long for a large one,
so only what the start reads is checked, and the rest is left to reads and the `scrubber`.

LMDB can still crash the process at a page that was not checked, and the next start must then check
everything. So a marker exists from the start until the member closes its files. The ``kvorum``
command replaces it with a crash report, which can tell a crash from a kill. An embedded member
cannot, because the signal handlers belong to the application.
"""

from __future__ import annotations

import faulthandler
import fcntl
import os
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from fnmatch import fnmatch
from pathlib import Path
from typing import Final

from kvorum.common.close_on_fork import FORK_LOCK
from kvorum.common.fsync import fsync_directory
from kvorum.common.log import get_logger
from kvorum.config import ServerConfig
from kvorum.member.backend import (
    DB_FILE_NAME,
    INDEX_FILE_NAME,
    Backend,
    BackendError,
    Bucket,
    CorruptDatabaseError,
    CorruptIndexFileError,
    lmdb_pages,
)
from kvorum.member.backend.database import lock_file
from kvorum.member.backend.integrity_check import (
    SMALL_FILE_ROWS,
    RecordChecksumError,
    check_file_integrity,
    is_small_file,
)
from kvorum.member.backend.raw_file_copy import read_lmdb_file_size
from kvorum.member.membership import RaftCluster
from kvorum.member.mvcc.index.file_manager import FLUSH_THRESHOLD_CHANGES
from kvorum.member.mvcc.index.layered_index import IndexMismatchError
from kvorum.member.mvcc.integrity_checks import check_store_integrity
from kvorum.member.mvcc.store import Store
from kvorum.member.server.errors import (
    BadDataDirectoryError,
    KeyIndexMismatchError,
    LogLossError,
    StartError,
    UnusableDatabaseError,
)
from kvorum.member.server.repair.datadir_manifest import DataDirManifest, StorageFault
from kvorum.member.server.repair.force_new_cluster_guard import should_force_new_cluster
from kvorum.member.wal.segment_names import has_first_segment, wal_exists

QUARANTINE_SUFFIX: Final = ".damaged"
"""The suffix of files and directories that were replaced."""
ABORTED_REBUILD_SUFFIX: Final = ".undone"
"""The suffix of a database whose rebuild was undone."""
UNFINISHED_RESTORE_DIR: Final = "restoring"
"""The directory that ``snapshot restore`` writes, and renames to ``member`` when it is complete."""
REJOIN_REQUEST_FILE: Final = "joining-again"
"""A file in the data directory with the peer URLs of other members. While it exists, the member
does not start on its old files, but joins its cluster again. An operator can create it, too."""

lg = get_logger()


def check_database_files(database: Path, manifest: DataDirManifest) -> None:
    """Check the database and its index before they are opened, and delete a corrupt index. Raises
    UnusableDatabaseError, DatabaseLockedError."""
    if manifest.data.fault == StorageFault.DIVERGED:
        raise UnusableDatabaseError(
            f"the database {database} differs from those of the other members"
        )
    if not database.exists() or not database.stat().st_size:
        _get_marker_path(database).touch()
        return
    fault = manifest.data.fault
    try:
        # A file that another process is writing to would look corrupt.
        with _lock_database(database):
            _check_database(
                database, is_suspect=fault in (StorageFault.CORRUPT, StorageFault.SUSPECT)
            )
    except CorruptDatabaseError as error:
        raise UnusableDatabaseError(f"the database {database} is damaged: {error}") from error
    if fault == StorageFault.SUSPECT:
        raise _make_suspect_error(database, "the member has found damage in it, or in its index")
    if fault == StorageFault.CORRUPT:
        manifest.update(fault=StorageFault.NONE)
    _get_marker_path(database).touch()
    _get_crash_report_path(database).unlink(missing_ok=True)


def _make_suspect_error(database: Path, reason: object) -> KeyIndexMismatchError:
    return KeyIndexMismatchError(f"the database {database} may have wrong records: {reason}")


def undo_unfinished_rebuild(database: Path, wal: Path, manifest: DataDirManifest) -> None:
    """If a rebuild has failed or was interrupted, put the corrupt database back, which has more
    data. This can be repeated after an interruption. Raises DatabaseLockedError, OSError."""
    manifest_data = manifest.data
    has_failed = manifest_data.fault == StorageFault.REBUILD_FAILED
    # An empty file means that this start is about to run the rebuild.
    if not (
        has_failed
        or (manifest_data.is_rebuilding and database.exists() and database.stat().st_size)
    ):
        return
    # The rebuild could not be repeated. It may have finished long ago, if the manifest is outdated.
    if not has_failed and wal_exists(wal) and not has_first_segment(wal):
        return
    aborted = database.with_name(database.name + ABORTED_REBUILD_SUFFIX)
    quarantined = database.with_name(database.name + QUARANTINE_SUFFIX)
    fault = (
        manifest_data.last_fault if has_failed else manifest_data.fault or manifest_data.last_fault
    )
    with _lock_database(database):
        database.with_name(INDEX_FILE_NAME).unlink(missing_ok=True)
        if not manifest_data.can_undo_rebuild:
            database.replace(aborted)
        elif quarantined.exists():
            database.replace(aborted)
            quarantined.replace(database)
        elif has_failed:
            fault = (
                StorageFault.SUSPECT
            )  # either it has been put back, or this is the incomplete one
        fsync_directory(database.parent)
    # Startup will find the original corruption again. After a failed rebuild, the log must not be
    # used for another one.
    changes = {"log_is_complete": False, "baseline": None} if has_failed else {}
    manifest.update(fault=fault, is_rebuilding=False, last_repair=0.0, **changes)
    lg.warn("undid a rebuild from the log that has not finished", path=str(database))


@contextmanager
def _lock_database(database: Path) -> Iterator[None]:
    lock = lock_file(database)
    try:
        yield
    finally:
        fcntl.flock(lock, fcntl.LOCK_UN)  # a process that has just forked shares the lock
        os.close(lock)


def _check_database(database: Path, *, is_suspect: bool) -> None:
    index, report = database.with_name(INDEX_FILE_NAME), _get_crash_report_path(database)
    has_crashed = report.exists() and report.stat().st_size > 0
    if has_crashed:
        lg.warn("the previous run crashed", report=report.read_text("utf8", "replace"))
    # A marker proves nothing, because the last run may have been killed, but is worth a check.
    is_thorough = is_suspect or has_crashed or _get_marker_path(database).exists()
    if is_thorough or is_small_file(database):
        try:
            check_file_integrity(database, check_records=is_thorough)
        except RecordChecksumError:
            if is_suspect:  # otherwise, the running member repairs them
                raise
    elif lmdb_pages.LAYOUT_SUPPORTED:
        # The start reads the records that are not in the index yet.
        limits = {Bucket.KEY.encode(): 2 * FLUSH_THRESHOLD_CHANGES} if index.exists() else {}
        lmdb_pages.check_page_headers(database, limits)
    if index.exists() and not _is_index_readable(index, is_thorough):
        lg.warn("the index will be rebuilt", path=str(index))
        index.unlink()


def _is_index_readable(index: Path, is_thorough: bool) -> bool:
    """Return false if the index has a page that LMDB cannot have used. Raises
    KeyIndexMismatchError if its pages are valid, but do not belong together."""
    try:
        if not (is_thorough or is_small_file(index)):
            return True
        if lmdb_pages.LAYOUT_SUPPORTED:
            lmdb_pages.check_page_headers(index, {})
            if index.stat().st_size < read_lmdb_file_size(index):
                return False
    except CorruptDatabaseError:
        return False
    try:
        check_file_integrity(index, check_records=False)
    except CorruptDatabaseError as error:
        raise _make_suspect_error(
            index.with_name(DB_FILE_NAME), f"its index is damaged: {error}"
        ) from error
    return True


def check_index_if_store_is_small(store: Store) -> None:
    """If a store that was just loaded is small, check its index against the records. Raises
    CorruptDatabaseError, KeyIndexMismatchError."""
    if store.backend.count_revisions() > SMALL_FILE_ROWS:
        return
    try:
        for _ in check_store_integrity(store):
            pass
    except (IndexMismatchError, CorruptIndexFileError) as error:
        if not (isinstance(error, CorruptIndexFileError) and error.is_harmless):
            raise _make_suspect_error(store.backend.path, error) from error
        lg.warn("the index does not match the database", error=str(error))
        store.backend.index_file.remove()
        store.restore()


def check_restore_is_finished(config: ServerConfig) -> None:
    """Raise BadDataDirectoryError if the member's files were moved away for a restore that has
    failed, or is still running. A new, empty member would make the data look lost."""
    data_dir = Path(config.data_dir)
    try:
        with FORK_LOCK:  # a forked child only closes files inside the member's directory
            names = os.listdir(data_dir)
    except OSError:
        return  # the start creates the directory, or reports why it cannot
    if "member" in names or REJOIN_REQUEST_FILE in names:
        return
    for name in names:
        if name == UNFINISHED_RESTORE_DIR or fnmatch(name, f"member{QUARANTINE_SUFFIX}-[0-9]*"):
            raise BadDataDirectoryError(
                f"{data_dir} has {name}, but no member directory, so a restore has not finished."
                " Repeat `kvorumutl snapshot restore`. If you have deleted the member directory on"
                f" purpose, move {name} elsewhere"
            )


def check_log_is_usable(config: ServerConfig, manifest: DataDirManifest) -> None:
    """Raise LogLossError if the member must not take part under its old ID: because another member
    knew of entries that its log had lost, or because of a `REJOIN_REQUEST_FILE`."""
    request_file = Path(config.data_dir) / REJOIN_REQUEST_FILE
    peer_urls = request_file.read_text().split() if request_file.exists() else []
    if any(str(url) in peer_urls for url in config.initial_advertise_peer_urls):
        # The command was pasted on the wrong machine, whose data the cluster may depend on.
        lg.warn(
            "ignored a request to join again that is for another member", path=str(request_file)
        )
        request_file.unlink()
    elif peer_urls and not _is_joining(config, peer_urls):
        raise LogLossError(
            f"{request_file} requests that the member join its cluster again; to keep its data"
            " instead, delete that file"
        )
    if not should_force_new_cluster(config):
        check_log_is_not_lost(manifest)


def check_log_is_not_lost(manifest: DataDirManifest) -> None:
    """Raise LogLossError if another member has ever known of entries that the log had lost. That
    member may have restarted and forgotten them, but they are still lost."""
    if manifest.data.fault == StorageFault.LOG_LOST:
        raise LogLossError("the log has lost votes or entries that other members had received")


def is_rejoining(config: ServerConfig) -> bool:
    """Whether there is a `REJOIN_REQUEST_FILE`."""
    return Path(config.data_dir, REJOIN_REQUEST_FILE).exists()


def _is_joining(config: ServerConfig, peer_urls: list[str]) -> bool:
    """Whether the old log was quarantined, and the settings are those for joining ``peer_urls``."""
    has_log = wal_exists(Path(config.wal_path))
    return (
        not has_log and not config.is_new_cluster and set(peer_urls) == set(config.other_peer_urls)
    )


def check_member_identity(config: ServerConfig, cluster: RaftCluster) -> None:
    """Raise BadDataDirectoryError if the settings are those of one member, and the files those of
    another. Both would then act under the same ID."""
    urls = {str(url) for url in config.initial_advertise_peer_urls}
    owner = cluster.members.get(cluster.local)
    if owner is None or owner.name == config.name or should_force_new_cluster(config):
        return
    for other in cluster.remote_members():
        if other.name == config.name and not urls.isdisjoint(other.peer_urls):
            raise BadDataDirectoryError(
                f"{config.data_dir} belongs to {owner.name or f'member {owner.id:x}'}, but this"
                f" member has the name and the peer URL of {other.name}. Check --data-dir. If"
                f" {other.name}'s own directory is lost, start it with an empty one and"
                " --initial-cluster-state=existing"
            )


def enable_crash_report(database: Path) -> None:
    """Have Python write a traceback if a signal such as SIGBUS terminates the process."""
    # The file stays open as long as the process runs.
    faulthandler.enable(_get_crash_report_path(database).open("w"))
    remove_unclean_shutdown_marker(database)


@contextmanager
def wrap_corruption_errors(
    backend: Backend, exclude: tuple[type[Exception], ...] = ()
) -> Iterator[None]:
    """Turn exceptions in the ``with`` block into UnusableDatabaseError. The content was written
    completely, so if it is invalid, it must be corrupt. The messages of such exceptions are not
    passed on, because they may contain keys and values, which do not belong in a log. Exceptions of
    the types ``exclude`` are raised unchanged."""
    try:
        yield
    except (StartError, OSError, MemoryError):
        # These are not caused by the content, or already explain the problem.
        raise
    except Exception as error:
        if isinstance(error, exclude):
            raise
        reason = str(error) if isinstance(error, BackendError) else type(error).__name__
        prefix = f"the database {backend.path} is damaged: "
        raise UnusableDatabaseError(prefix + reason.removeprefix(prefix)) from error


def remove_unclean_shutdown_marker(database: Path) -> None:
    """Delete the marker, because the database is being closed, or a crash would be reported."""
    with suppress(OSError):  # on a failing disk, the marker only costs a check
        _get_marker_path(database).unlink()


def _get_marker_path(database: Path) -> Path:
    """Return the path of the marker. It is not in the directory of the database, because etcd warns
    about unknown files there."""
    return database.parent.with_name("reading-database")


def _get_crash_report_path(database: Path) -> Path:
    return database.parent.with_name("crash-report")
