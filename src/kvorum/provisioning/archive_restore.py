"""Creates a cluster from the newest backups in an archive, after all its machines were lost.

Two rules keep a second loss from going back further, or from using revisions again. The new cluster
starts above every revision in the archive. And its members only start once the archive has a full
backup of it (`store_first_backup`).
"""

from __future__ import annotations

import asyncio
import hashlib
import os
import shutil
import time
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any, NamedTuple

from kvorum.bolt.errors import BoltError
from kvorum.common.fsync import durable_rename
from kvorum.common.log import get_logger
from kvorum.config import ServerConfig
from kvorum.member.backend import DB_FILE_NAME, BackendError, ReadView
from kvorum.member.bootstrap.initial_cluster import InitialCluster
from kvorum.member.mvcc.offline_reader import read_last_revision
from kvorum.member.wal.errors import WALError
from kvorum.member.wal.reader import find_latest_snapshot, read_log
from kvorum.pb import etcdserverpb as pb
from kvorum.provisioning.database_io import SourceDatabase, open_database_readonly
from kvorum.provisioning.errors import SetupError
from kvorum.provisioning.successor import REVISION_BUMP, create_successor
from kvorum.sidecar.backup.archive import Archive
from kvorum.sidecar.backup.download import BackupDownloader
from kvorum.sidecar.backup.errors import BackupError
from kvorum.sidecar.backup.listing import BackupListing, list_backups, publish_key_endorsement
from kvorum.sidecar.backup.member_source import write_full_backup
from kvorum.sidecar.backup.merged_view import ViewScope
from kvorum.sidecar.backup.object_names import (
    BackupObject,
    BackupObjectKind,
    format_compact_timestamp,
    format_time,
    generate_timeline_name,
)
from kvorum.sidecar.backup.scheduler import load_machine_key
from kvorum.sidecar.backup.service import SPOOL_DIRECTORY, BackupConfig
from kvorum.sidecar.backup.timelines import Timeline, find_restore_chain, group_into_timelines

lg = get_logger()


class RestorePlan(NamedTuple):
    """What to restore. Machines with equal plans get the same data."""

    archive: int
    """The position in the list of archives."""
    cluster: int
    timeline: str
    revision: int
    time: int
    """Everything that was written before this time is included, in seconds since 1970."""
    first_revision: int
    """The revision at which the new cluster starts."""
    digest: str
    """Identifies the objects to read."""

    def describe(self) -> str:
        return (
            f"the state of {format_time(self.time)} UTC (revision {self.revision} of cluster"
            f" {self.cluster:x}). Later writes are lost, and revisions continue at"
            f" {self.first_revision}"
        )


class _ClusterBackups(NamedTuple):
    archive: int
    id: int
    listing: BackupListing
    timelines: list[Timeline]

    @property
    def created(self) -> str:
        """When its first backup was taken, in a form that sorts by time. An old cluster that is
        still running may have later backups than its successor."""
        return min(timeline.name for timeline in self.timelines)


def open_archives(
    restore_from: str, backup_to: str, keys: Collection[str], identity: str = ""
) -> list[Archive]:
    """Return the archives that may have the newest cluster: a cluster that was restored before has
    its backups in ``backup_to``. Raises SetupError."""
    with _translate_errors():
        archives = [Archive(restore_from, signed_by=keys, identity=identity)]
        if backup_to not in ("", restore_from):
            archives.append(Archive(backup_to, signed_by=keys, identity=identity, create=True))
    return archives


def plan_restore(archives: Sequence[Archive], key_advice: str) -> RestorePlan | None:
    """Return how to restore the newest cluster, or None if the archives have no backups at all.
    ``key_advice`` is a sentence on how to accept other keys. Raises SetupError."""
    with _translate_errors():
        clusters = asyncio.run(_list_clusters(archives))
        if not clusters:
            return None
        trusted = [cluster for cluster in clusters if cluster.timelines]
        if not trusted:
            raise BackupError(f"none of the backups is signed with a known key. {key_advice}")
        if len(trusted) > 1 and not archives[0].trusted_keys:
            raise BackupError(f"{_describe_clusters(trusted)}. {key_advice}")
        newest = max(trusted, key=lambda cluster: cluster.created)
        highest = max(one.last_revision for cluster in trusted for one in cluster.timelines)
        plan = _plan_for_cluster(newest, highest + REVISION_BUMP, key_advice)
        for cluster in clusters:
            # It may be the successor of the chosen one, whose revisions would be used again.
            began = cluster.listing.oldest_unsigned_time
            if not cluster.timelines and began > min(one.time for one in newest.listing.signed):
                raise BackupError(
                    f"cluster {cluster.id:x} has newer backups, with the unknown key"
                    f" {cluster.listing.oldest_key}. {key_advice}. If they are forged, delete them"
                )
    return plan


async def _list_clusters(archives: Sequence[Archive]) -> list[_ClusterBackups]:
    clusters = []
    for position, archive in enumerate(archives):
        for cluster_id in await archive.list_cluster_ids():
            listing = await list_backups(archive, cluster_id, limit=0)
            if listing.signed or listing.omitted_count:
                timelines = group_into_timelines(listing.signed)
                clusters.append(_ClusterBackups(position, cluster_id, listing, timelines))
    return clusters


def _describe_clusters(clusters: list[_ClusterBackups]) -> str:
    """Anyone who can add objects could have added one of them, so the operator has to choose."""
    descriptions = (
        f"{cluster.id:x} until {format_time(cluster.timelines[-1].end_time)} UTC, signed by"
        f" {cluster.listing.oldest_key}"
        for cluster in sorted(clusters, key=lambda cluster: cluster.created, reverse=True)
    )
    return f"the backups are from several clusters, newest first: {'; '.join(descriptions)}"


def _plan_for_cluster(cluster: _ClusterBackups, first_revision: int, advice: str) -> RestorePlan:
    # The first changes of a timeline are stored a few seconds before its full backup.
    complete = [timeline for timeline in cluster.timelines if timeline.fulls]
    if not complete:
        raise BackupError(
            f"the newest cluster, {cluster.id:x}, has no full backup. To give up its writes, delete"
            " its directory from the archive"
        )
    if cluster.listing.newest_unsigned_time > cluster.timelines[-1].end_time:
        raise BackupError(
            f"the newest backups of cluster {cluster.id:x} are not signed with a known key."
            f" {advice}. If they are forged, delete them"
        )
    if cluster.created > format_compact_timestamp(time.time()):
        raise BackupError(f"cluster {cluster.id:x} was created in the future: check the clock")
    timeline = max(complete, key=lambda one: (one.last_revision, one.end_time, one.name))
    return RestorePlan(
        cluster.archive,
        cluster.id,
        timeline.name,
        timeline.last_revision,
        timeline.end_time,
        first_revision,
        _digest_chain(timeline),
    )


def _digest_chain(timeline: Timeline) -> str:
    """Raises BackupError if changes are missing."""
    chain = find_restore_chain(timeline, timeline.last_revision)
    names = sorted(backup.name for backup in (chain.full, *chain.changes))
    return hashlib.sha256("".join(names).encode()).hexdigest()[:32]


def restore(
    archives: Sequence[Archive],
    plan: RestorePlan,
    cluster: InitialCluster,
    data_dir: str,
    *,
    password: str,
    initial_settings: Mapping[str, Any] = {},
) -> None:
    """Create ``data_dir`` for a member of ``cluster``: see `create_successor`. After an
    interruption, the directory does not exist, and the next call reuses the downloads. Raises
    SetupError and OSError."""
    downloads, staging = Path(f"{data_dir}.loaded"), Path(f"{data_dir}.new")
    downloads.mkdir(mode=0o700, exist_ok=True)
    shutil.rmtree(staging, ignore_errors=True)
    with _translate_errors():
        if plan.archive >= len(archives):
            raise BackupError("the archive that was chosen is no longer configured")
        loader = BackupDownloader(archives[plan.archive], downloads)
        timeline = asyncio.run(_find_timeline(archives[plan.archive], plan))
        # The first start would compact the history anyway.
        with loader.open_merged_view(timeline, ViewScope(plan.revision, plan.revision)) as view:
            path = loader.local_path(view.full)
            create_successor(
                SourceDatabase(path, True, path.stat().st_size, view, plan.revision),
                plan.cluster,
                cluster,
                staging,
                revision_bump=plan.first_revision - plan.revision,
                password=password,
                initial_settings=initial_settings,
            )
    shutil.rmtree(downloads)
    durable_rename(staging, data_dir)


async def _find_timeline(archive: Archive, plan: RestorePlan) -> Timeline:
    """Return the timeline as it was when the plan was made. A member of the old cluster may still
    be adding to it."""
    listing = await list_backups(archive, plan.cluster, limit=0)
    timelines = group_into_timelines(
        backup
        for backup in listing.signed
        if backup.timeline == plan.timeline and backup.time <= plan.time
        if backup.last <= plan.revision
    )
    if not timelines or _digest_chain(timelines[0]) != plan.digest:
        raise BackupError(
            "the backups have changed since they were chosen. Stop all members of the old cluster."
            " Then delete the directories of the new ones, and start again"
        )
    return timelines[0]


async def store_first_backup(config: ServerConfig) -> None:
    """Store a full backup of a member that has never served, unless its cluster has one.
    Raises SetupError and ConfigError."""
    wal_dir, spool = Path(config.wal_path), Path(config.data_dir, SPOOL_DIRECTORY)
    archive, _ = BackupConfig.from_server_config(config)
    with _translate_errors("cannot store the new cluster's first backup"):
        metadata = read_log(wal_dir, find_latest_snapshot(wal_dir)).metadata
        cluster = pb.Metadata.FromString(metadata).ClusterID
        os.makedirs(spool, mode=0o700, exist_ok=True)
        signer = archive.signer = archive.signer or load_machine_key(spool)
        await publish_key_endorsement(archive, cluster, signer.public_key, signer)
        listing = await list_backups(archive, cluster, limit=0)
        if any(backup.kind is BackupObjectKind.FULL for backup in listing.signed):
            return
        path, now = spool / "full", int(time.time())
        with open_database_readonly(Path(config.snap_dir, DB_FILE_NAME), 1.0) as source:
            assert isinstance(source.view, ReadView), "a restore writes Kvorum's format"
            revision = max(1, read_last_revision(source.view))
            write_full_backup(source.view, revision, path)
        backup = BackupObject(
            cluster, generate_timeline_name(now), BackupObjectKind.FULL, revision, now
        )
        await archive.upload_and_verify(backup, path)
        os.unlink(path)
    lg.info("stored the first backup", revision=revision, public_key=signer.public_key)


@contextmanager
def _translate_errors(problem: str = "cannot restore the backups") -> Iterator[None]:
    try:
        yield
    except (BackupError, BackendError, BoltError, WALError) as error:
        raise SetupError(f"{problem}: {error}") from None
