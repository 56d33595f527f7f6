"""Read from archives what `lineage` decides on, and store its records."""

from __future__ import annotations

import asyncio
import hashlib
import json
import shlex
from collections import defaultdict
from collections.abc import Collection, Iterable, Sequence
from typing import Final, NamedTuple

from kvorum.sidecar.backup.archive import Archive
from kvorum.sidecar.backup.errors import BackupError
from kvorum.sidecar.backup.lineage import (
    ArchivedCluster,
    Divergence,
    Lineage,
    find_abandoned_timelines,
    merge_lineages,
    parse_lineage,
    record_choice,
)
from kvorum.sidecar.backup.listing import BackupListing, list_backups
from kvorum.sidecar.backup.object_names import format_time
from kvorum.sidecar.backup.signing import (
    LINEAGE_DIRECTORY,
    SigningKey,
    encode_digest,
    verify_lineage_name,
)
from kvorum.sidecar.backup.timeline_forks import record_timeline_choice
from kvorum.sidecar.backup.timelines import Timeline, group_into_timelines

_MAX_RECORD_BYTES: Final = 4 << 20
"""Enough for 50,000 restores."""


class ClusterBackups(NamedTuple):
    """The directory of a cluster in one archive."""

    archive: Archive
    id: int
    listing: BackupListing
    timelines: list[Timeline]
    """The backups with a trusted signature."""
    lineage: Lineage


async def list_clusters(archives: Sequence[Archive]) -> list[ClusterBackups]:
    """Raises BackupError."""
    return [
        await list_cluster(archive, cluster)
        for archive in archives
        for cluster in await archive.list_cluster_ids()
    ]


async def list_cluster(archive: Archive, cluster: int) -> ClusterBackups:
    """Raises BackupError."""
    listing = await list_backups(archive, cluster, limit=0)
    timelines = await asyncio.to_thread(group_into_timelines, listing.signed)
    # If no key was given, each directory has its own. One without backups would go unnoticed.
    keys = listing.trusted_keys if timelines else archive.trusted_keys
    lineage = await read_lineage(archive, cluster, keys)
    return ClusterBackups(archive, cluster, listing, timelines, lineage)


def summarize_clusters(
    directories: Sequence[ClusterBackups], other_records: Iterable[Lineage] = ()
) -> list[ArchivedCluster]:
    """Return the clusters that have backups, oldest first. Each may be in several archives."""
    by_id = defaultdict[int, list[ClusterBackups]](list)
    for directory in directories:
        by_id[directory.id].append(directory)
    recorded = merge_lineages([*other_records, *(one.lineage for one in directories)])
    abandoned = find_abandoned_timelines(recorded)
    clusters = []
    for cluster, group in by_id.items():
        signed = [one.listing.signed_extent for one in group]
        unsigned = [one.listing.unsigned_extent for one in group]
        if extents := [extent for extent in signed + unsigned if extent.last_revision]:
            clusters.append(
                ArchivedCluster(
                    cluster,
                    min(extent.created for extent in extents),
                    max(extent.last_write for extent in extents),
                    max(extent.find_last_revision(abandoned) for extent in extents),
                    max(extent.last_revision for extent in signed),
                    merge_lineages(one.lineage for one in group),
                )
            )
    return sorted(clusters, key=lambda cluster: cluster.created)


async def read_lineage(archive: Archive, cluster: int, keys: Collection[str]) -> Lineage:
    """Return a cluster's records that are signed with one of ``keys``. Raises BackupError."""
    records = []
    async for page in archive.list_object_pages(f"{cluster:016x}/{LINEAGE_DIRECTORY}"):
        for name, size, _ in page:
            if digest := await asyncio.to_thread(verify_lineage_name, name, keys):
                data = await archive.read_object(name, min(size, _MAX_RECORD_BYTES))
                # Skipping the record could bring an earlier choice back.
                if encode_digest(hashlib.sha256(data)) != digest:
                    raise BackupError(
                        f"{name} is damaged. Delete it and, if you have ever run kvorumctl backup"
                        " choose, repeat your last choice"
                    )
                records.append(parse_lineage(json.loads(data)))
    return merge_lineages(records)


async def store_lineage(
    archive: Archive, cluster: int, lineage: Lineage, signers: Iterable[SigningKey]
) -> None:
    """Store a record with each key, unless it is empty or exists. Raises BackupError."""
    if lineage == Lineage():
        return
    data = json.dumps(lineage._asdict()).encode()
    for signer in signers:
        name = signer.sign_lineage(cluster, data)
        if await archive.has_object(name):
            continue
        try:
            await archive.write_object(cluster, name, data)
        except BackupError:
            # Another member may have been faster, and some stores refuse to overwrite.
            if not await archive.has_object(name):
                raise


async def store_divergences(
    archive: Archive, cluster: int, timeline: str, others: Iterable[str]
) -> None:
    """Record that a timeline has diverged from others, if any. Raises BackupError."""
    assert archive.signer is not None
    divergences = tuple(Divergence(timeline, other) for other in sorted(others))
    await store_lineage(archive, cluster, Lineage(divergences=divergences), [archive.signer])


async def sign_lineages_again(archive: Archive, signers: Sequence[SigningKey]) -> None:
    """Sign with all of these keys what any of them has signed, so that the records stay valid when
    one key is dropped. Raises BackupError."""
    keys = {signer.public_key for signer in signers}
    for cluster in await archive.list_cluster_ids():
        await store_lineage(archive, cluster, await read_lineage(archive, cluster, keys), signers)


async def choose_cluster(
    archives: Sequence[Archive], cluster: int, signers: Sequence[SigningKey], timeline: str = ""
) -> list[str]:
    """Record the choice of a cluster and, optionally, of one of its timelines. Return descriptions
    of what is abandoned. Only the last archive is written to: the others may belong to a cluster
    that this one was cloned from. Raises BackupError."""
    directories = await list_clusters(archives)
    clusters = summarize_clusters(directories)
    chosen = next((one for one in clusters if one.id == cluster), None)
    if chosen is None:
        raise BackupError(f"there are no backups of cluster {cluster:x}")
    if not chosen.trusted_revision:
        raise BackupError(f"the backups of cluster {cluster:x} have another key or secret")
    record = record_choice(clusters, chosen)
    abandoned = [one for one in clusters if one.id in record.choices[0].abandoned]
    descriptions = [describe_cluster(one) for one in abandoned]
    if timeline:
        timelines = [each for one in directories if one.id == cluster for each in one.timelines]
        matches = [one for one in timelines if one.name == timeline and one.fulls]
        if not matches:
            raise BackupError(f'cluster {cluster:x} has no full backup in timeline "{timeline}"')
        choice = record_timeline_choice(
            timelines,
            merge_lineages(one.lineage for one in clusters)._replace(
                divergences=chosen.lineage.divergences
            ),
            max(matches, key=lambda one: (one.last_revision, one.end_time)),
        )
        record = record._replace(timeline_choices=(choice,))
        descriptions += [
            describe_timeline(one) for one in timelines if one.name in choice.abandoned
        ]
    # One copy decides. The others are for running clusters, which poll their own directories.
    for one in (chosen, *abandoned):
        if one.trusted_revision:
            await store_lineage(archives[-1], one.id, record, signers)
    return descriptions


def describe_cluster(cluster: ArchivedCluster) -> str:
    return (
        f"cluster {cluster.id:x} (first backup {format_time(cluster.created)} UTC, last write"
        f" {format_time(cluster.last_write)} UTC, revision {cluster.last_revision})"
    )


def describe_timeline(timeline: Timeline) -> str:
    return (
        f"timeline {timeline.name} (last backup {format_time(timeline.end_time)} UTC, revision"
        f" {timeline.last_revision})"
    )


def format_choose_command(cluster: int, archives: Iterable[Archive], timeline: str = "") -> str:
    line = f"{cluster:x}/{timeline}" if timeline else f"{cluster:x}"
    return f"kvorumctl backup choose {line} {shlex.join(one.url for one in archives)}"
