"""Converts version 1 of a directory of ``embed.local``, which was a cluster of one with logins.

The database stays as it is. An entry at the end of the log turns the logins off, so the entries
that a killed member had not applied yet keep their results. The store commits it before it serves.
"""

from __future__ import annotations

import secrets
import shutil
from collections.abc import Iterator
from contextlib import closing, suppress
from functools import partial
from pathlib import Path
from typing import Final

from kvorum._common.directory_format import (
    EARLIER_SECRET_FILE,
    EARLIER_STATE_FILE,
    record_directory_format,
)
from kvorum._common.fsync import durable_rename, fsync_directory
from kvorum._common.private_files import write_private_file
from kvorum._common.stored_formats import LOCAL_DIRECTORY
from kvorum._common.types import Index, KeyValuePair
from kvorum._hosting.provisioning.database_io import MetaBucketBuffer
from kvorum._hosting.provisioning.member_dir import MemberDir
from kvorum._hosting.provisioning.restore import NEWEST_AUTH_REVISION
from kvorum._hosting.upgrade.data_directory import Step, get_database
from kvorum._hosting.upgrade.databases import report_damage
from kvorum._hosting.upgrade.earlier_database import iter_rows
from kvorum._hosting.upgrade.earlier_state import read_earlier_state
from kvorum._hosting.upgrade.errors import UpgradeError
from kvorum._hosting.upgrade.ownership import give_to_owner_of
from kvorum._member.auth.store import ROOT
from kvorum._member.backend import Bucket
from kvorum._member.backend.format_version import read_database_version
from kvorum._member.raft.types import Entry
from kvorum._member.server.apply.meta_bucket import read_consistent_index
from kvorum._member.server.repair.startup.file_checks import has_content
from kvorum._member.wal.log import open_log
from kvorum._member.wal.reader import find_latest_snapshot, read_log
from kvorum._wire.pb import etcdserverpb as pb

_RETIRED_STATE_FILE: Final = f"{EARLIER_STATE_FILE}.old"
"""The state while the conversion runs. The earlier release cannot start without the original, which
keeps it from serving on a port without logins."""
_OBSOLETE_FILES: Final = ("cluster.json", "join.sock", "kvorum.yaml", "members.txt", "waiting")
_DISABLE_AUTH: Final = pb.InternalRaftRequest(
    header=pb.RequestHeader(username=ROOT, auth_revision=NEWEST_AUTH_REVISION),
    auth_disable=pb.AuthDisableRequest(),
).SerializeToString()


def plan_local_directory(path: Path) -> list[Step]:
    """Return the steps that convert the files outside of the database. Raises UpgradeError,
    WALError and OSError, as do the steps."""
    directory = MemberDir(str(path))
    data_dir = Path(directory.data_dir)
    states = list(filter(Path.exists, (path / EARLIER_STATE_FILE, path / _RETIRED_STATE_FILE)))
    steps: list[Step] = [partial(_retire_state, path)]
    if states and _has_never_served(states[0], data_dir):
        steps.append(partial(_delete_tree, data_dir))
    elif states or data_dir.exists():
        _check_store(data_dir)
        steps += [partial(_disable_logins, data_dir), partial(_add_id, directory)]
    return [*steps, partial(_delete_obsolete_files, path)]


def _has_never_served(state_file: Path, data_dir: Path) -> bool:
    """Whether the member was still creating its users. Its log may then be incomplete."""
    state, database = read_earlier_state(state_file), get_database(data_dir)
    if state.cluster and not state.proposal:
        return False
    with report_damage(database):
        return not (has_content(database) and any(_read_bucket(database, Bucket.KEY)))


def _read_bucket(database: Path, bucket: Bucket) -> Iterator[KeyValuePair]:
    return iter_rows(database, read_database_version(database), bucket)


def _check_store(data_dir: Path) -> None:
    """An entry may only be added to a complete log that no other member shares."""
    database, wal_dir = get_database(data_dir), data_dir / "member" / "wal"
    if not has_content(database):
        raise UpgradeError(f"the store's data is missing from {data_dir}: put it back")
    with report_damage(database):
        applied, _ = read_consistent_index(
            MetaBucketBuffer(dict(_read_bucket(database, Bucket.META)))
        )
        if len(list(_read_bucket(database, Bucket.MEMBERS))) > 1:
            raise UpgradeError(f"{data_dir} has several members, which embed.local does not allow")
    snapshot = find_latest_snapshot(wal_dir)
    if snapshot.index + len(read_log(wal_dir, snapshot).entries) < applied:
        raise UpgradeError(f"the log in {wal_dir} is damaged: it ends before entry {applied}")


def _retire_state(path: Path) -> None:
    with suppress(FileNotFoundError):
        durable_rename(path / EARLIER_STATE_FILE, path / _RETIRED_STATE_FILE)


def _disable_logins(data_dir: Path) -> None:
    wal_dir = data_dir / "member" / "wal"
    snapshot = find_latest_snapshot(wal_dir)
    wal, log = open_log(wal_dir, snapshot)
    with closing(wal):
        if not log.entries or log.entries[-1].data != _DISABLE_AUTH:
            last_term = log.entries[-1].term if log.entries else snapshot.term
            term = max(log.hard_state.term, last_term)
            index = Index(snapshot.index + len(log.entries) + 1)
            wal.write(wal.encode(None, [Entry(term, index, data=_DISABLE_AUTH)]))
    del log  # it can be large, and is read again
    give_to_owner_of(wal_dir, wal_dir.iterdir())
    if read_log(wal_dir, snapshot).entries[-1].data != _DISABLE_AUTH:
        raise UpgradeError(f"the log in {wal_dir} has lost its last entry: check the disk")


def _add_id(directory: MemberDir) -> None:
    if not directory.read_local_id():
        write_private_file(directory.local_id_file, f"{secrets.token_hex(16)}\n")


def _delete_tree(path: Path) -> None:
    with suppress(FileNotFoundError):
        shutil.rmtree(path)


def _delete_obsolete_files(path: Path) -> None:
    record_directory_format(str(path), LOCAL_DIRECTORY)
    _delete_tree(path / "tls")
    for name in (*_OBSOLETE_FILES, _RETIRED_STATE_FILE):
        (path / name).unlink(missing_ok=True)
    fsync_directory(path)
    # Members refuse the directory until this file is gone.
    (path / EARLIER_SECRET_FILE).unlink()
    fsync_directory(path)
