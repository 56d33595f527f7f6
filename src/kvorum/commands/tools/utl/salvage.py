"""``salvage``, which lets a member start again by replacing or dropping its damaged records."""

from __future__ import annotations

import shutil
import sys
from contextlib import closing
from pathlib import Path

import lmdb

from kvorum.commands.tools.errors import Failure, UsageError
from kvorum.commands.tools.options import Invocation
from kvorum.commands.tools.utl.files import check_exists, reported, snap_folder
from kvorum.common.types import MemberID
from kvorum.member.backend import FILE_NAME, Backend, Bucket, CorruptError
from kvorum.member.backend.check import CorruptRecords, check_file
from kvorum.member.backend.sums import SIZE, is_sound
from kvorum.member.membership import RaftCluster
from kvorum.member.mvcc.integrity import damaged_revisions
from kvorum.member.mvcc.reading import StoreReader
from kvorum.member.mvcc.revision import SCHEDULED, main_of, rev_key
from kvorum.member.server.repair.manifest import Fault, Manifest
from kvorum.member.server.repair.replace_db import write_records

KEPT_SUFFIX = ".before-salvage"


def run(call: Invocation) -> int:
    if not call["data-dir"]:
        raise UsageError('required flag(s) "data-dir" not set')
    path = snap_folder(Path(call["data-dir"])) / FILE_NAME
    check_exists(path)
    with reported():
        manifest = Manifest(path.parent.parent)
        is_damaged = _has_damaged_records(path)
        if call["from"] and is_damaged:
            result = _copy_records(path, Path(call["from"]))
        else:
            result = (_drop_records if is_damaged else _accept_records)(path, manifest)
        # Copies do not make a suspect index right, so accepting that takes another run.
        if manifest.facts.fault == Fault.SUSPECT and not (call["from"] and is_damaged):
            manifest.update(fault=Fault.NONE, last_scrub=0.0)
    sys.stdout.write(f"{result}\n")
    return 0


def _has_damaged_records(path: Path) -> bool:
    try:
        check_file(path, records=True)
    except CorruptRecords:
        return True
    except CorruptError as error:
        raise Failure(f"{path} cannot be salvaged, because {error}. Restore a backup") from error
    return False


def _accept_records(path: Path, manifest: Manifest) -> str:
    """Delete an index that may be wrong, and return a summary."""
    if manifest.facts.fault != Fault.SUSPECT:
        return f"{path} has no damaged records. Nothing was changed."
    with closing(Backend(path)) as backend:
        backend.derived.remove()
    return "The records are used as they are. You can start the member again."


def _copy_records(path: Path, source: Path) -> str:
    """Replace the damaged records that are intact in ``source``, and return a summary."""
    check_exists(source)
    with closing(Backend(path)) as backend:
        damaged = damaged_revisions(backend)
    own, theirs = _stored_records(path, damaged), _stored_records(source, damaged)
    # Either the record or its checksum must match, or the source may be from another cluster.
    copies = {
        rev: copy[:-SIZE]
        for rev, copy in theirs.items()
        if is_sound(rev, copy)
        and (copy[-SIZE:] == own[rev][-SIZE:] or copy[:-SIZE] == own[rev][:-SIZE])
    }
    write_records(path, copies)
    if missing := [rev for rev in damaged if rev not in copies]:
        raise Failure(
            f"{source} has no intact copy of these revisions: {_listed(missing)}. Try the database"
            " of another member"
        )
    return f"Repaired the writes of these revisions: {_listed(damaged)}. Nothing is lost."


def _stored_records(path: Path, revisions: list[bytes]) -> dict[bytes, bytes]:
    """Return records with their checksums, whether or not they are intact."""
    try:
        with (
            lmdb.open(str(path), subdir=False, readonly=True, lock=False, max_dbs=1) as env,
            env.begin() as txn,
        ):
            table = env.open_db(Bucket.KEY.encode(), txn, create=False)
            return {rev: stored for rev in revisions if (stored := txn.get(rev, None, table))}
    except lmdb.Error as error:
        raise Failure(f"cannot read {path} as a member's database: {error}") from error


def _drop_records(path: Path, manifest: Manifest) -> str:
    """Delete the damaged records, and return a summary."""
    with closing(Backend(path)) as backend:
        cluster, store = RaftCluster(0, MemberID(0), backend), StoreReader(backend)
        cluster.restore()
        store.read_marks()
        shutil.copy(path, f"{path}{KEPT_SUFFIX}")
        lost = damaged_revisions(backend)
        # The log would rebuild the database as it was, not as clients see it from now on.
        manifest.update(log_is_complete=False)
        if has_peers := len(cluster.members) > 1:
            manifest.update(fault=Fault.DIVERGED)
        backend.derived.remove()
        backend.delete_revisions(lost)
        # Without this, a watch would skip the lost revisions without an error.
        backend.put(Bucket.META, SCHEDULED, rev_key(store.rev))
        backend.commit_now()
    return (
        f"Dropped the damaged writes of these revisions: {_listed(lost)}.\n"
        "Their keys are now missing, or have an earlier value. All history is compacted.\n"
        f"The damaged database is kept as {path}{KEPT_SUFFIX}.\n"
    ) + (
        "It now differs from the other members, so only a new cluster can be restored from it."
        if has_peers
        else f"You can start the member again. Check the writes after revision {store.rev}: they"
        " are applied again, and a transaction that compares a lost key may take its other branch."
    )


def _listed(revisions: list[bytes]) -> str:
    return ", ".join(map(str, sorted(set(map(main_of, revisions)))))
