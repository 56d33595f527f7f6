"""The commands that let a member start again: ``salvage``, which replaces or drops its corrupt
records, and ``accept-log-loss``.

``salvage --from`` can only copy what is in the other database, so it fails for records that were
compacted there, or were still only in the log. If it fails in both directions and no other member
is up to date, there is no lossless repair. Restore a backup, or run ``salvage`` without ``--from``
and restore a new cluster from that database.
"""

from __future__ import annotations

import shutil
import sys
from contextlib import closing
from pathlib import Path

import lmdb

from kvorum._cli.framework.argparser import Invocation
from kvorum._cli.framework.errors import CommandError, UsageError
from kvorum._cli.framework.progress_bar import show_progress
from kvorum._cli.utl.data_dir_files import check_exists, get_snap_dir, translate_file_errors
from kvorum._common.progress import measure_file, report_phase
from kvorum._common.stdio import escape_lines_for_terminal
from kvorum._common.types import MemberID
from kvorum._member.backend import DB_FILE_NAME, Backend, Bucket, CorruptDatabaseError
from kvorum._member.backend.format_version import check_database_version
from kvorum._member.backend.integrity_check import RecordChecksumError, check_file_integrity
from kvorum._member.backend.lmdb_engine import open_lmdb
from kvorum._member.backend.record_compression import compress_record, decompress_record
from kvorum._member.backend.row_checksums import CHECKSUM_BYTES, checksum_matches
from kvorum._member.membership import RaftCluster
from kvorum._member.mvcc.integrity_checks import list_corrupt_revisions
from kvorum._member.mvcc.revision import SCHEDULED_COMPACT_KEY, encode_rev_key, main_revision
from kvorum._member.mvcc.store_reader import StoreReader
from kvorum._member.server.repair.datadir_manifest import DataDirManifest
from kvorum._member.server.repair.health import DataHealth, HealthEvent, HealthState
from kvorum._member.server.repair.startup.file_checks import lock_database
from kvorum._member.server.repair.startup.replace_db import write_records

BACKUP_SUFFIX = ".before-salvage"


def run_salvage(invocation: Invocation) -> int:
    path = _find_database(invocation)
    with translate_file_errors(), show_progress("Checking the database"):
        health = DataHealth(DataDirManifest(path.parent.parent))
        is_corrupt = _has_corrupt_records(path)
        if invocation["from"] and is_corrupt:
            # This does not fix a suspect index, so clearing that fault takes another run.
            result = _repair_records_from(path, Path(invocation["from"]))
        else:
            result = (_drop_corrupt_records if is_corrupt else _discard_suspect_index)(path, health)
            if health.state is HealthState.SUSPECT:
                health.manifest.update(last_scrub=0.0)
                health.handle(HealthEvent.DATABASE_SALVAGED)
    sys.stdout.write(f"{escape_lines_for_terminal(result)}\n")
    return 0


def run_accept_log_loss(invocation: Invocation) -> int:
    path = _find_database(invocation)
    with translate_file_errors(), lock_database(path):
        health = DataHealth(DataDirManifest(path.parent.parent))
        was_lost = health.state is HealthState.LOG_LOST
        health.handle(HealthEvent.LOG_LOSS_ACCEPTED)
    sys.stdout.write(
        "You can start the member again. It still refuses while another member remembers what it"
        " has lost.\n"
        if was_lost
        else "No other member has reported that this one's log is outdated. Nothing was changed.\n"
    )
    return 0


def _find_database(invocation: Invocation) -> Path:
    if not invocation["data-dir"]:
        raise UsageError('required flag(s) "data-dir" not set')
    path = get_snap_dir(Path(invocation["data-dir"])) / DB_FILE_NAME
    check_exists(path)
    with translate_file_errors():
        check_database_version(path)
    return path


def _has_corrupt_records(path: Path) -> bool:
    try:
        check_file_integrity(path, check_records=True)
    except RecordChecksumError:
        return True
    except CorruptDatabaseError as error:
        raise CommandError(
            f"{path} cannot be salvaged, because {error}. Restore a backup"
        ) from error
    return False


def _discard_suspect_index(path: Path, health: DataHealth) -> str:
    """Delete an index that may be wrong, and return a summary."""
    if health.state is not HealthState.SUSPECT:
        return f"{path} has no damaged records. Nothing was changed."
    with closing(Backend(path)) as backend:
        backend.index_file.remove()
    return "The records are used as they are. You can start the member again."


def _repair_records_from(path: Path, source: Path) -> str:
    """Replace the corrupt records that are intact in ``source``, and return a summary."""
    check_exists(source)
    check_database_version(source)
    with closing(Backend(path)) as backend:
        report_phase("Finding the damaged records")
        corrupt = list_corrupt_revisions(backend)
    local_records, source_records = (
        _read_raw_records(path, corrupt),
        _read_raw_records(source, corrupt),
    )
    intact = {
        rev: decompress_record(copy, CHECKSUM_BYTES)
        for rev, copy in source_records.items()
        if checksum_matches(rev, copy)
    }
    copies = {
        rev: copy for rev, copy in intact.items() if _is_copy_of(local_records[rev], rev, copy)
    }
    write_records(path, copies)
    if missing := [rev for rev in corrupt if rev not in copies]:
        raise CommandError(
            f"{source} has no intact copy of these revisions: {_format_revisions(missing)}. Try the"
            " database of another member"
        )
    return f"Repaired the writes of these revisions: {_format_revisions(corrupt)}. Nothing is lost."


def _is_copy_of(corrupt: bytes, rev: bytes, record: bytes) -> bool:
    """Whether the data or the checksum of a corrupt row matches a record, which could otherwise be
    from another cluster. The row may or may not be compressed."""
    return any(
        corrupt[:-CHECKSUM_BYTES] == form or checksum_matches(rev, form + corrupt[-CHECKSUM_BYTES:])
        for form in (record, compress_record(record))
    )


def _read_raw_records(path: Path, revisions: list[bytes]) -> dict[bytes, bytes]:
    """Return records with their checksums, whether or not they are intact."""
    try:
        with (
            open_lmdb(str(path), readonly=True, lock=False, max_dbs=1) as env,
            env.begin() as txn,
        ):
            table = env.open_db(Bucket.KEY.encode(), txn, create=False)
            return {rev: stored for rev in revisions if (stored := txn.get(rev, None, table))}
    except lmdb.Error as error:
        raise CommandError(f"cannot read {path} as a member's database: {error}") from error


def _drop_corrupt_records(path: Path, health: DataHealth) -> str:
    """Delete the corrupt records, and return a summary."""
    with closing(Backend(path)) as backend:
        cluster, store = RaftCluster(0, MemberID(0), backend), StoreReader(backend)
        cluster.restore()
        store.load_compaction_markers()
        copy, size = Path(f"{path}{BACKUP_SUFFIX}"), path.stat().st_size
        report_phase("Copying the database", lambda: measure_file(copy, size))
        shutil.copy(path, copy)
        report_phase("Finding the damaged records")
        lost = list_corrupt_revisions(backend)
        # From the log, a new member would get the data as it was, not as clients see it from now.
        health.manifest.update(log_is_complete=False)
        if has_peers := len(cluster.members) > 1:
            health.handle(HealthEvent.DIVERGENCE_CONFIRMED)
        backend.index_file.remove()
        backend.delete_revisions(lost)
        # Without this, a watch would skip the lost revisions without an error.
        backend.put(Bucket.META, SCHEDULED_COMPACT_KEY, encode_rev_key(store.rev))
        backend.commit_now()
    return (
        f"Dropped the damaged writes of these revisions: {_format_revisions(lost)}.\n"
        "Their keys are now missing, or have an earlier value. All history is compacted.\n"
        f"The damaged database is kept as {path}{BACKUP_SUFFIX}.\n"
    ) + (
        "It now differs from the other members, so only a new cluster can be restored from it."
        if has_peers
        else f"You can start the member again. Check the writes after revision {store.rev}: they"
        " are applied again, and a transaction that compares a lost key may take its other branch."
    )


def _format_revisions(revisions: list[bytes]) -> str:
    return ", ".join(map(str, sorted(set(map(main_revision, revisions)))))
