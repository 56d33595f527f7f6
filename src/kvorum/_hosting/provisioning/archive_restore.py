"""Creates a cluster from the newest backups in an archive, after all its machines were lost.

Two rules keep a second loss from going back further, or from using revisions again. The new cluster
starts above every revision in the archive. And its members only start once the archive has a full
backup of it (`store_first_backup`). `find_restore_point` decides what to restore.
"""

from __future__ import annotations

import asyncio
import hashlib
import os
import secrets
import shutil
import tempfile
import time
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import partial
from math import ceil
from pathlib import Path
from typing import Any, Final, NamedTuple

from kvorum._common.fsync import durable_rename
from kvorum._common.log import get_logger
from kvorum._hosting.provisioning.errors import SetupError
from kvorum._hosting.provisioning.restore import RestoreTarget
from kvorum._hosting.provisioning.source_database import SourceDatabase, open_database_readonly
from kvorum._hosting.provisioning.successor import create_successor
from kvorum._member.backend import DB_FILE_NAME, BackendError, ReadView
from kvorum._member.backend.tracked_view import TrackedView
from kvorum._member.bootstrap.initial_cluster import InitialCluster
from kvorum._member.config import ServerConfig
from kvorum._member.mvcc.offline_reader import read_last_revision
from kvorum._member.wal.errors import WALError
from kvorum._member.wal.reader import find_latest_snapshot, read_log
from kvorum._operations.backup.advice import Caller
from kvorum._operations.backup.archive import Archive
from kvorum._operations.backup.archive_url import is_same_archive
from kvorum._operations.backup.catalog import describe_cluster
from kvorum._operations.backup.config import SPOOL_DIRECTORY, BackupConfig
from kvorum._operations.backup.errors import (
    ArchiveAccessError,
    BackupError,
    EmptyArchiveError,
    NoMatchingBackupError,
)
from kvorum._operations.backup.full_backup import write_full_backup
from kvorum._operations.backup.history import Pin
from kvorum._operations.backup.object_names import (
    BackupObject,
    BackupObjectKind,
    format_time,
    generate_timeline_name,
)
from kvorum._operations.backup.recorder import LineageRecorder
from kvorum._operations.backup.restore_point import RestorePoint, RestoreRequest, find_restore_point
from kvorum._operations.backup.spool import Spool
from kvorum._operations.backup.timelines import RestoreChain
from kvorum._operations.backup.unused_archive import require_no_backups
from kvorum._wire.bolt.errors import BoltError
from kvorum._wire.pb import etcdserverpb as pb

_RESTART_ADVICE: Final = "Then stop the new members, delete their directories, and start again"
_UPLOAD_RETRIES: Final = 3

lg = get_logger()


class RestorePlan(NamedTuple):
    """What to restore. Machines with equal plans get the same data."""

    cluster: int
    timeline: str
    revision: int
    time: int
    """Everything that was written before this time is included, in seconds since 1970."""
    sequence: int
    first_revision: int
    """The revision at which the new cluster starts."""
    digest: str
    """Identifies the objects to read."""
    is_newest: bool = True
    """False if an operator has given up later writes."""

    def describe(self) -> str:
        return (
            f"the state of {format_time(self.time)} UTC (revision {self.revision} of cluster"
            f" {self.cluster:x}). Later writes are lost, and revisions continue at"
            f" {self.first_revision}"
        )


class RestoreSource(NamedTuple):
    """Where to restore from, and which keys to trust: see `RestoreRequest`. A cluster that was
    restored before has its backups in ``backup_to``."""

    caller: Caller
    restore_from: str
    backup_to: str
    keys: Collection[str]
    identity: str = ""
    private_keys: Sequence[str] = ()

    def find(self, directory: Path, **point: Any) -> RestorePoint:
        """Raises BackupError."""
        open_archive = partial(Archive, identity=self.identity, private_keys=self.private_keys)
        archives = [open_archive(self.restore_from)]
        if self.backup_to and not is_same_archive(self.backup_to, self.restore_from):
            archives.append(open_archive(self.backup_to, create=True))
        request = RestoreRequest(self.caller, self.keys, **point)
        return asyncio.run(find_restore_point(archives, request, directory))


def plan_restore(source: RestoreSource, parent: str, *, remembered: int = 0) -> RestorePlan | None:
    """Return how to restore the current cluster, or None at the first start with an archive.
    With ``remembered``, there must be backups of the cluster with this ID or of a successor.
    Temporary files go below the directory ``parent``. Raises SetupError and OSError."""
    with _translate_errors(), tempfile.TemporaryDirectory(prefix=".plan-", dir=parent) as directory:
        try:
            point = source.find(Path(directory))
        except EmptyArchiveError:
            if not remembered:
                _require_first_start(source)
                return None
            raise BackupError(
                f"there are no backups of cluster {remembered:x}: check the archive's URL"
            ) from None
        except NoMatchingBackupError:
            # While a cluster writes, a listing can show an object, but not the one before it.
            point = source.find(Path(directory))
        if remembered and remembered not in point.line.family:
            raise BackupError(
                f"the current backups are from {describe_cluster(point.line)}, which does not"
                f" continue cluster {remembered:x}. Only if you want that data instead, stop all"
                " instances, move their directories away, and start them again"
            )
        if point.line.created > ceil(time.time()):
            raise BackupError(
                f"cluster {point.line.id:x} was created in the future: check the clock"
            )
        return RestorePlan(
            point.line.id,
            point.timeline.name,
            point.revision,
            point.chain.end_time,
            point.sequence,
            point.choose_first_revision(),
            _digest_chain(point.chain),
            point.is_newest,
        )


def _require_first_start(source: RestoreSource) -> None:
    """An archive may only be empty if it is waiting for this cluster's first backup. Otherwise, its
    URL is wrong, or its volume is not mounted."""
    if not is_same_archive(source.restore_from, source.backup_to):
        raise BackupError(
            f"{source.restore_from} has no backups, so no cluster was created. Check that URL, and"
            " that its volume is mounted. To start empty, leave out restore_from (--restore-from),"
            " or pass the same archive as backup_to (--backup-to)"
        )


def check_archive_unused(url: str, caller: Caller) -> None:
    """Raise SetupError if a new, empty cluster must not back up to this archive."""
    try:
        asyncio.run(require_no_backups(url, caller))
    except BackupError as error:
        raise SetupError(str(error)) from None


def _digest_chain(chain: RestoreChain) -> str:
    names = sorted(backup.name for backup in (chain.full, *chain.changes))
    return hashlib.sha256("".join(names).encode()).hexdigest()[:32]


def restore(
    source: RestoreSource,
    plan: RestorePlan,
    cluster: InitialCluster,
    data_dir: str,
    *,
    password_hash: str,
    initial_settings: Mapping[str, Any] = {},
) -> None:
    """Create ``data_dir`` for a member of ``cluster``: see `create_successor`. After an
    interruption, the directory does not exist, and the next call reuses the downloads. Raises
    SetupError and OSError."""
    downloads, staging = Path(f"{data_dir}.loaded"), Path(f"{data_dir}.new")
    downloads.mkdir(mode=0o700, exist_ok=True)
    shutil.rmtree(staging, ignore_errors=True)
    with _translate_errors(), _advise_restart(source.caller):
        point = _find_planned_point(source, plan, downloads)
        bump = plan.first_revision - plan.revision
        with point.open_view() as (view, path):
            create_successor(
                SourceDatabase(path, True, path.stat().st_size, view, plan.revision),
                plan.cluster,
                RestoreTarget(staging, None, cluster, False, bump, point.make_origin()),
                password_hash=password_hash,
                initial_settings=initial_settings,
            )
    shutil.rmtree(downloads)
    durable_rename(staging, data_dir)


def _find_planned_point(source: RestoreSource, plan: RestorePlan, directory: Path) -> RestorePoint:
    """Return the point as it was when the plan was made. The old cluster may still be adding to
    its timeline. Raises BackupError."""
    named = {"cluster": plan.cluster, "timeline": plan.timeline, "at": plan.revision}
    point = source.find(directory, pin=Pin(plan.sequence, plan.is_newest), **named)
    if _digest_chain(point.chain) != plan.digest:
        raise NoMatchingBackupError(
            "the backups have changed since they were chosen. Check that none are being deleted"
        )
    return point


@contextmanager
def _advise_restart(caller: Caller) -> Iterator[None]:
    """The instances of ``embed.join`` have stored the plan, so that they all follow it."""
    try:
        yield
    except NoMatchingBackupError as error:
        advice = _RESTART_ADVICE if caller is Caller.JOIN else "Then run this command again"
        raise BackupError(f"{error}. {advice}") from None


async def store_first_backup(config: ServerConfig) -> None:
    """Store a full backup of a member that has never served, unless its cluster has one.
    Raises SetupError and ConfigError."""
    spool = Path(config.data_dir, SPOOL_DIRECTORY)
    archive, flags = BackupConfig.from_server_config(config)
    with _translate_errors("cannot store the new cluster's first backup"):
        cluster = _read_cluster_id(config)
        os.makedirs(spool, mode=0o700, exist_ok=True)
        recorder = LineageRecorder(
            archive,
            cluster,
            Path(config.member_dir),
            spool=Spool(spool),
            flags=flags,
            unix_time=time.time,
        )
        recorder.add_keys(Spool(spool).remember_keys([archive.key]))
        # First, so that the archive never has this cluster's backups without its ancestors.
        await recorder.store(listing := await recorder.list())
        if any(timeline.fulls for timeline in listing.timelines):
            return
        recorder.check_recipient()
        path, now = spool / "full", int(time.time())
        revision = _write_first_backup(config, path)
        backup = BackupObject(
            cluster, generate_timeline_name(now), BackupObjectKind.FULL, revision, now
        )._replace(writer=secrets.token_hex(4))
        # Each attempt allows for a slower link than the one before.
        for retries in reversed(range(_UPLOAD_RETRIES + 1)):
            try:
                await recorder.upload(backup, path)
                break
            except ArchiveAccessError:
                if not retries:
                    raise
        os.unlink(path)
    lg.info("stored the first backup", revision=revision, public_key=archive.key)


def _read_cluster_id(config: ServerConfig) -> int:
    wal_dir = Path(config.wal_path)
    metadata = read_log(wal_dir, find_latest_snapshot(wal_dir)).metadata
    return pb.Metadata.FromString(metadata).ClusterID


def _write_first_backup(config: ServerConfig, path: Path) -> int:
    """Return the revision."""
    with open_database_readonly(Path(config.snap_dir, DB_FILE_NAME), 1.0) as source:
        view = source.view.inner if isinstance(source.view, TrackedView) else source.view
        assert isinstance(view, ReadView), "a restore writes Kvorum's format"
        revision = max(1, read_last_revision(view))
        write_full_backup(view, revision, path)
    return revision


@contextmanager
def _translate_errors(problem: str = "cannot restore the backups") -> Iterator[None]:
    try:
        yield
    except (BackupError, BackendError, BoltError, WALError) as error:
        raise SetupError(f"{problem}: {error}") from None
