"""Checks the files of a starting member before it uses them.

A small database is checked completely, with its index. That would take too long for a large one,
so only what the start reads is checked, and the rest is left to reads and the `scrubber`.

LMDB can still crash the process at a page that was not checked, and the next start must then check
everything. So a marker exists from the start until the member closes its files. The ``kvorum``
command replaces it with a crash report, which can tell a crash from a kill. An embedded member
cannot, because the signal handlers belong to its program.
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

from kvorum.common.config import ServerConfig
from kvorum.common.directories import fsync_directory
from kvorum.common.forks import NO_FORK
from kvorum.common.log import get_logger
from kvorum.member.backend import (
    FILE_NAME,
    INDEX_NAME,
    Backend,
    BackendError,
    Bucket,
    CorruptError,
    DamagedFile,
    pages,
)
from kvorum.member.backend.check import SMALL_FILE_ROWS, CorruptRecords, check_file, is_small
from kvorum.member.backend.database import lock_file
from kvorum.member.backend.image import image_size
from kvorum.member.membership import RaftCluster
from kvorum.member.mvcc.index import Mismatch
from kvorum.member.mvcc.indexer import WRITE_AT
from kvorum.member.mvcc.integrity import check_store
from kvorum.member.mvcc.store import Store
from kvorum.member.server.errors import (
    BadDataDirectory,
    DamagedDatabase,
    LostLog,
    StartError,
    SuspectDatabase,
)
from kvorum.member.server.repair.force_flag import forces_new_cluster
from kvorum.member.server.repair.manifest import Fault, Manifest
from kvorum.member.wal.names import exists, has_first_segment

QUARANTINE_SUFFIX: Final = ".damaged"
"""The suffix of files and directories that were replaced."""
UNDONE_SUFFIX: Final = ".undone"
"""The suffix of a database whose rebuild was undone."""
UNFINISHED_RESTORE: Final = "restoring"
"""The directory that ``snapshot restore`` writes, and renames to ``member`` when it is complete."""
REJOIN_REQUEST: Final = "joining-again"
"""A file in the data directory with the peer URLs of other members. While it exists, the member
does not start on its old files, but joins its cluster again. An operator can create it, too."""

lg = get_logger()


def check_files(database: Path, manifest: Manifest) -> None:
    """Check the database and its index before they are opened, and delete a damaged index. Raises
    DamagedDatabase, LockedError."""
    if manifest.facts.fault == Fault.DIVERGED:
        raise DamagedDatabase(f"the database {database} differs from those of the other members")
    if not database.exists() or not database.stat().st_size:
        _marker(database).touch()
        return
    fault = manifest.facts.fault
    try:
        # A file that another process is writing to would look damaged.
        with _locked(database):
            _check_database(database, is_suspect=fault in (Fault.DAMAGED, Fault.SUSPECT))
    except CorruptError as error:
        raise DamagedDatabase(f"the database {database} is damaged: {error}") from error
    if fault == Fault.SUSPECT:
        raise _suspect(database, "the member has found damage in it, or in its index")
    if fault == Fault.DAMAGED:
        manifest.update(fault=Fault.NONE)
    _marker(database).touch()
    _crash_report(database).unlink(missing_ok=True)


def _suspect(database: Path, why: object) -> SuspectDatabase:
    return SuspectDatabase(f"the database {database} may have wrong records: {why}")


def undo_unfinished_rebuild(database: Path, wal: Path, manifest: Manifest) -> None:
    """If a rebuild has failed or was interrupted, put the damaged database back, which has more
    data. This can be repeated after an interruption. Raises LockedError, OSError."""
    facts = manifest.facts
    has_failed = facts.fault == Fault.REBUILD_FAILED
    # A file that is still empty is what the start is about to fill.
    if not (has_failed or (facts.is_rebuilding and database.exists() and database.stat().st_size)):
        return
    # The rebuild could not be repeated. It may have finished long ago, if the manifest is outdated.
    if not has_failed and exists(wal) and not has_first_segment(wal):
        return
    undone = database.with_name(database.name + UNDONE_SUFFIX)
    damaged = database.with_name(database.name + QUARANTINE_SUFFIX)
    fault = facts.last_fault if has_failed else facts.fault or facts.last_fault
    with _locked(database):
        database.with_name(INDEX_NAME).unlink(missing_ok=True)
        if not facts.can_undo_rebuild:
            database.replace(undone)
        elif damaged.exists():
            database.replace(undone)
            damaged.replace(database)
        elif has_failed:
            fault = Fault.SUSPECT  # either it has been put back, or this is the incomplete one
        fsync_directory(database.parent)
    # The start finds the original damage again. After a failure, the log is no source.
    changes = {"log_is_complete": False, "baseline": None} if has_failed else {}
    manifest.update(fault=fault, is_rebuilding=False, last_repair=0.0, **changes)
    lg.warn("undid a rebuild from the log that has not finished", path=str(database))


@contextmanager
def _locked(database: Path) -> Iterator[None]:
    lock = lock_file(database)
    try:
        yield
    finally:
        fcntl.flock(lock, fcntl.LOCK_UN)  # a process that has just forked shares the lock
        os.close(lock)


def _check_database(database: Path, *, is_suspect: bool) -> None:
    index, report = database.with_name(INDEX_NAME), _crash_report(database)
    has_crashed = report.exists() and report.stat().st_size > 0
    if has_crashed:
        lg.warn("the previous run crashed", report=report.read_text("utf8", "replace"))
    # A marker proves nothing, because the last run may have been killed, but is worth a check.
    is_thorough = is_suspect or has_crashed or _marker(database).exists()
    if is_thorough or is_small(database):
        try:
            check_file(database, records=is_thorough)
        except CorruptRecords:
            if is_suspect:  # otherwise, the running member repairs them
                raise
    elif pages.SUPPORTED:
        # The start reads the records that are not in the index yet.
        limits = {Bucket.KEY.encode(): 2 * WRITE_AT} if index.exists() else {}
        pages.check_headers(database, limits)
    if index.exists() and not _is_readable(index, is_thorough):
        lg.warn("the index will be rebuilt", path=str(index))
        index.unlink()


def _is_readable(index: Path, is_thorough: bool) -> bool:
    """Return false if the index has a page that LMDB cannot have used. Raises SuspectDatabase if
    its pages are valid, but do not belong together."""
    try:
        if not (is_thorough or is_small(index)):
            return True
        if pages.SUPPORTED:
            pages.check_headers(index, {})
            if index.stat().st_size < image_size(index):
                return False
    except CorruptError:
        return False
    try:
        check_file(index, records=False)
    except CorruptError as error:
        raise _suspect(index.with_name(FILE_NAME), f"its index is damaged: {error}") from error
    return True


def check_small_store(store: Store) -> None:
    """If a store that was just loaded is small, check its index against the records. Raises
    CorruptError, SuspectDatabase."""
    if store.backend.count_revisions() > SMALL_FILE_ROWS:
        return
    try:
        for _ in check_store(store):
            pass
    except (Mismatch, DamagedFile) as error:
        if not (isinstance(error, DamagedFile) and error.is_harmless):
            raise _suspect(store.backend.path, error) from error
        lg.warn("the index does not match the database", error=str(error))
        store.backend.derived.remove()
        store.restore()


def check_restore_is_finished(config: ServerConfig) -> None:
    """Raise BadDataDirectory if the member's files were moved away for a restore that has failed,
    or is still running. A new, empty member would make the data look lost."""
    data_dir = Path(config.data_dir)
    try:
        with NO_FORK:  # a child only gives up what is inside the member's directory
            names = os.listdir(data_dir)
    except OSError:
        return  # the start creates the directory, or reports why it cannot
    if "member" in names or REJOIN_REQUEST in names:
        return
    for name in names:
        if name == UNFINISHED_RESTORE or fnmatch(name, f"member{QUARANTINE_SUFFIX}-[0-9]*"):
            raise BadDataDirectory(
                f"{data_dir} has {name}, but no member directory, so a restore has not finished."
                " Repeat `kvorumutl snapshot restore`. If you have deleted the member directory on"
                f" purpose, move {name} elsewhere"
            )


def check_log_is_usable(config: ServerConfig, manifest: Manifest) -> None:
    """Raise LostLog if the member must not take part under its old ID: because another member knew
    of entries that its log had lost, or because of a `REJOIN_REQUEST`."""
    request = Path(config.data_dir) / REJOIN_REQUEST
    others = request.read_text().split() if request.exists() else []
    if any(str(url) in others for url in config.initial_advertise_peer_urls):
        # The command was pasted on the wrong machine, whose data the cluster may depend on.
        lg.warn("ignored a request to join again that is for another member", path=str(request))
        request.unlink()
    elif others and not _is_joining(config, others):
        raise LostLog(
            f"{request} requests that the member join its cluster again; to keep its data instead,"
            " delete that file"
        )
    if not forces_new_cluster(config):
        check_log_is_not_lost(manifest)


def check_log_is_not_lost(manifest: Manifest) -> None:
    """Raise LostLog if another member has ever known of entries that the log had lost. That member
    may have restarted and forgotten them, but they are still lost."""
    if manifest.facts.fault == Fault.LOG_LOST:
        raise LostLog("the log has lost votes or entries that other members had received")


def is_rejoining(config: ServerConfig) -> bool:
    """Whether there is a `REJOIN_REQUEST`."""
    return Path(config.data_dir, REJOIN_REQUEST).exists()


def _is_joining(config: ServerConfig, others: list[str]) -> bool:
    """Whether the old log was set aside, and the settings are those for joining ``others``."""
    has_log = exists(Path(config.wal_path))
    return not has_log and not config.is_new_cluster and set(others) == set(config.other_urls)


def check_identity(config: ServerConfig, cluster: RaftCluster) -> None:
    """Raise BadDataDirectory if the settings are those of one member, and the files those of
    another. Both would then act under the same ID."""
    urls = {str(url) for url in config.initial_advertise_peer_urls}
    owner = cluster.members.get(cluster.local)
    if owner is None or owner.name == config.name or forces_new_cluster(config):
        return
    for other in cluster.others():
        if other.name == config.name and not urls.isdisjoint(other.peer_urls):
            raise BadDataDirectory(
                f"{config.data_dir} belongs to {owner.name or f'member {owner.id:x}'}, but this"
                f" member has the name and the peer URL of {other.name}. Check --data-dir. If"
                f" {other.name}'s own directory is lost, start it with an empty one and"
                " --initial-cluster-state=existing"
            )


def report_crashes(database: Path) -> None:
    """Have Python write a traceback if a signal such as SIGBUS terminates the process."""
    # The file stays open as long as the process runs.
    faulthandler.enable(_crash_report(database).open("w"))
    remove_marker(database)


@contextmanager
def as_damage(backend: Backend, but: tuple[type[Exception], ...] = ()) -> Iterator[None]:
    """Turn exceptions in the ``with`` block into DamagedDatabase. The content was written
    completely, so if it is invalid, it must be damaged. The messages of such exceptions are not
    passed on, because they may contain keys and values, which do not belong in a log. Exceptions of
    the types ``but`` are raised unchanged."""
    try:
        yield
    except (StartError, OSError, MemoryError):
        # These are not caused by the content, or already explain the problem.
        raise
    except Exception as error:
        if isinstance(error, but):
            raise
        why = str(error) if isinstance(error, BackendError) else type(error).__name__
        prefix = f"the database {backend.path} is damaged: "
        raise DamagedDatabase(prefix + why.removeprefix(prefix)) from error


def remove_marker(database: Path) -> None:
    """Delete the marker, because the database is being closed, or a crash would be reported."""
    with suppress(OSError):  # on a failing disk, the marker only costs a check
        _marker(database).unlink()


def _marker(database: Path) -> Path:
    """Return the path of the marker. It is not in the directory of the database, because etcd warns
    about unknown files there."""
    return database.parent.with_name("reading-database")


def _crash_report(database: Path) -> Path:
    return database.parent.with_name("crash-report")
