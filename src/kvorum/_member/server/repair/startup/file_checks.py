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
from functools import partial
from pathlib import Path

from kvorum._common.close_on_fork import fork_lock
from kvorum._common.disk_errors import BAD_SECTOR_ERRNOS
from kvorum._common.log import get_logger
from kvorum._member.backend import (
    DB_FILE_NAME,
    INDEX_FILE_NAME,
    Backend,
    BackendError,
    Bucket,
    CorruptDatabaseError,
    CorruptIndexFileError,
    lmdb_pages,
)
from kvorum._member.backend.database import LOCK_SUFFIX, lock_file
from kvorum._member.backend.errors import UnreadablePageError
from kvorum._member.backend.integrity_check import (
    SMALL_FILE_ROWS,
    RecordChecksumError,
    check_file_integrity,
    is_small_file,
)
from kvorum._member.backend.raw_file_copy import read_lmdb_file_size
from kvorum._member.config import ServerConfig
from kvorum._member.file_names import QUARANTINE_SUFFIX, UNFINISHED_RESTORE_DIR
from kvorum._member.membership import RaftCluster
from kvorum._member.mvcc.index.disk_index import peek_last_revision
from kvorum._member.mvcc.index.layered_index import IndexMismatchError
from kvorum._member.mvcc.integrity_checks import check_store_integrity
from kvorum._member.mvcc.store import Store
from kvorum._member.server.errors import (
    BadDataDirectoryError,
    KeyIndexMismatchError,
    StartError,
    UnusableDatabaseError,
)
from kvorum._member.server.repair.health import DataHealth, HealthEvent, HealthState
from kvorum._member.server.repair.startup.force_new_cluster_guard import should_force_new_cluster
from kvorum._member.wal.segment_names import wal_exists

lg = get_logger()


def check_database_files(database: Path, health: DataHealth) -> None:
    """Check the database and its index before they are opened, and delete a corrupt index. Raises
    UnusableDatabaseError, DatabaseLockedError."""
    if health.state is HealthState.DIVERGED:
        raise UnusableDatabaseError(
            f"the database {database} differs from those of the other members"
        )
    if not has_content(database):
        _get_marker_path(database).touch()
        return
    try:
        # A file that another process is writing to would look corrupt.
        with lock_database(database):
            is_suspect = health.state in (HealthState.UNVERIFIED, HealthState.SUSPECT)
            _check_database(database, is_suspect=is_suspect)
    except CorruptDatabaseError as error:
        raise UnusableDatabaseError(f"the database {database} is damaged: {error}") from error
    if health.state is HealthState.SUSPECT:
        raise _make_suspect_error(database, "the member has found damage in it, or in its index")
    health.handle(HealthEvent.CHECK_PASSED)
    _get_marker_path(database).touch()
    _get_crash_report_path(database).unlink(missing_ok=True)


def has_content(path: Path) -> bool:
    return path.exists() and path.stat().st_size > 0


def _make_suspect_error(database: Path, reason: object) -> KeyIndexMismatchError:
    return KeyIndexMismatchError(f"the database {database} may have wrong records: {reason}")


@contextmanager
def lock_database(database: Path) -> Iterator[None]:
    """Keep members from opening the database. Raises DatabaseLockedError."""
    lock = lock_file(database)
    try:
        yield
    finally:
        fcntl.flock(lock, fcntl.LOCK_UN)  # a process that has just forked shares the lock
        os.close(lock)


def _check_database(database: Path, *, is_suspect: bool) -> None:
    index, report = database.with_name(INDEX_FILE_NAME), _get_crash_report_path(database)
    has_crashed = has_content(report)
    if has_crashed:
        with suppress(OSError):
            lg.warn("the previous run crashed", report=report.read_text("utf8", "replace"))
    for path in (database, index):
        _remove_if_unreadable(path.with_name(path.name + LOCK_SUFFIX))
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
        start = b""
        with suppress(CorruptDatabaseError, FileNotFoundError):
            start = peek_last_revision(partial(lmdb_pages.read_inline_value, index))
        lmdb_pages.check_page_headers(database, {Bucket.KEY.encode(): start})
    if index.exists() and not _is_index_readable(index, is_thorough):
        lg.warn("the index will be rebuilt", path=str(index))
        index.unlink()


def _remove_if_unreadable(lock: Path) -> None:
    """LMDB maps its lock file, so a bad sector would kill the process. An intact one must stay,
    because a worker of the previous run may still use it."""
    try:
        lock.read_bytes()
    except OSError as error:
        if error.errno in BAD_SECTOR_ERRNOS:
            lock.unlink()


def _is_index_readable(index: Path, is_thorough: bool) -> bool:
    """Return false if the index has a page that LMDB cannot have used. Raises
    KeyIndexMismatchError if its pages are valid, but do not belong together."""
    try:
        if not (is_thorough or is_small_file(index)):
            return True
        if lmdb_pages.LAYOUT_SUPPORTED:
            lmdb_pages.check_page_headers(index, {})
            lmdb_pages.load_overflow_pages(index)
            if index.stat().st_size < read_lmdb_file_size(index):
                return False
    except CorruptDatabaseError:
        return False
    try:
        check_file_integrity(index, check_records=False)
    except UnreadablePageError:
        return False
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


def check_no_files_were_moved(config: ServerConfig) -> None:
    """Raise BadDataDirectoryError if the member is about to create a cluster, although its files
    were only moved away. A new, empty member would make the data look lost."""
    data_dir = Path(config.data_dir)
    try:
        with fork_lock():  # a forked child only closes files inside the member's directory
            names = os.listdir(data_dir)
            if not config.is_new_cluster or wal_exists(Path(config.wal_path)):
                return
    except OSError:
        return  # the start creates the directory, or reports why it cannot
    for name in names:
        if name == UNFINISHED_RESTORE_DIR or name.startswith(f"member{QUARANTINE_SUFFIX}"):
            raise BadDataDirectoryError(
                f"{data_dir} has {name}, but the member has no log. If a restore has not finished,"
                " repeat `kvorumutl snapshot restore`. To join a running cluster, pass"
                f" --initial-cluster-state=existing. To create an empty one, move {name} elsewhere"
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
    with suppress(OSError):  # on a full disk, the marker has to do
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
