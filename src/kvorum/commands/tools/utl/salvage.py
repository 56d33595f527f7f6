"""``salvage``, which lets a single member start again by dropping its damaged records."""

from __future__ import annotations

import shutil
import sys
from contextlib import closing
from pathlib import Path

from kvorum.commands.tools.errors import Failure, UsageError
from kvorum.commands.tools.options import Invocation
from kvorum.commands.tools.utl.files import check_exists, reported, snap_folder
from kvorum.common.types import MemberID
from kvorum.member.backend import FILE_NAME, Backend, Bucket, CorruptError
from kvorum.member.backend.check import CorruptRecords, check_file
from kvorum.member.membership import RaftCluster
from kvorum.member.mvcc.integrity import damaged_records
from kvorum.member.mvcc.reading import StoreReader
from kvorum.member.mvcc.revision import SCHEDULED, main_of, rev_key
from kvorum.member.server.repair.manifest import Manifest

KEPT_SUFFIX = ".before-salvage"


def run(call: Invocation) -> int:
    if not call["data-dir"]:
        raise UsageError('required flag(s) "data-dir" not set')
    path = snap_folder(Path(call["data-dir"])) / FILE_NAME
    check_exists(path)
    with reported():
        if not _has_damaged_records(path):
            sys.stdout.write(f"{path} has no damaged records. Nothing was changed.\n")
            return 0
        with closing(Backend(path)) as backend:
            lost = _drop_damaged_records(backend)
    revisions = ", ".join(map(str, sorted(set(map(main_of, lost)))))
    sys.stdout.write(
        f"Dropped the damaged writes of these revisions: {revisions}.\n"
        "Their keys are now missing, or have an earlier value. All history is compacted.\n"
        f"The damaged database is kept as {path}{KEPT_SUFFIX}. You can start the member again.\n"
    )
    return 0


def _has_damaged_records(path: Path) -> bool:
    try:
        check_file(path, records=True)
    except CorruptRecords:
        return True
    except CorruptError as error:
        raise Failure(f"{path} cannot be salvaged, because {error}. Restore a backup") from error
    return False


def _drop_damaged_records(backend: Backend) -> list[bytes]:
    """Delete the damaged records, and return their revisions."""
    cluster = RaftCluster(0, MemberID(0), backend)
    cluster.restore()
    if len(cluster.voters()) > 1:
        raise Failure(
            "this member is one of several voters, and would differ from the others. Start them,"
            " or restore a backup"
        )
    shutil.copy(backend.path, f"{backend.path}{KEPT_SUFFIX}")
    store = StoreReader(backend)
    store.read_marks()
    lost = [rev for revisions in damaged_records(backend) for rev in revisions]
    # The log would rebuild the database as it was, not as clients see it from now on.
    Manifest(backend.path.parent.parent).update(log_is_complete=False)
    backend.derived.remove()
    backend.delete_revisions(lost)
    # Without this, a watch would skip the lost revisions without an error.
    backend.put(Bucket.META, SCHEDULED, rev_key(store.rev))
    backend.commit_now()
    return lost
