"""Read from archives what `lineage` and `forks` decide on, and store an operator's choice."""

from __future__ import annotations

import hashlib
import json
import secrets
import time
from collections import defaultdict
from collections.abc import Collection, Iterable, Sequence
from contextlib import suppress
from typing import Final, NamedTuple

from kvorum._common.stored_formats import describe_later
from kvorum._operations.backup import forks, lineage
from kvorum._operations.backup.archive import Archive
from kvorum._operations.backup.errors import BackupError
from kvorum._operations.backup.foreign_objects import describe_foreign
from kvorum._operations.backup.lineage import ArchivedCluster, Lineage, Setting, merge_lineages
from kvorum._operations.backup.listing import (
    KEYS_DIRECTORY,
    LINEAGE_DIRECTORY,
    BackupListing,
    ListedRecord,
    list_backups,
)
from kvorum._operations.backup.object_names import BackupObject, format_time, parse_timeline_start
from kvorum._operations.backup.signing import NO_KEY, SigningKey, encode_digest, is_public_key
from kvorum._operations.backup.timelines import (
    MAX_FUTURE_SKEW_SECONDS,
    Timeline,
    group_into_timelines,
    sort_timelines,
)

_MAX_RECORD_BYTES: Final = 4 << 20
"""Enough for 30,000 restores."""
_MAX_RIVAL_RECORDS: Final = 16
"""How many different records of a cluster to read for a rival. Each repeats the earlier ones."""
MAX_NAMED_IN_ERROR: Final = 10
"""Anyone with write access to an archive can add more keys and clusters."""


class ClusterDirectory(NamedTuple):
    """The objects of a cluster in one archive, and what its trusted records say."""

    archive: Archive
    listing: BackupListing
    lineage: Lineage
    damage: str = ""
    """Says which of those records cannot be read, if any."""


class Catalog:
    """The clusters in some archives. ``keys`` are the trusted ones. With ``has_key``, somebody has
    named them."""

    def __init__(
        self, directories: Sequence[ClusterDirectory], keys: Collection[str], *, has_key: bool
    ) -> None:
        self.directories = directories
        self.keys = keys
        self.is_authentic = has_key and all(map(is_public_key, keys))
        """Whether write access to the archive is not enough to forge what is trusted."""
        self._by_id = defaultdict[int, list[ClusterDirectory]](list)
        for directory in directories:
            self._by_id[directory.listing.cluster].append(directory)
        self.lineage = merge_lineages(*(one.lineage for one in directories))
        self.choice = self.lineage.choice
        clusters = filter(None, map(self._summarize, self._by_id))
        self.clusters = sorted(clusters, key=lambda cluster: cluster.created)
        self.lines = lineage.find_lines(self.clusters, self.choice, has_key=has_key)
        # Skipping a record could bring an earlier choice back. But successors repeat theirs.
        repeated = {one.cluster for line in self.lines for one in line.lineage.ancestors}
        repeated -= {line.id for line in self.lines}
        damages = (one.damage for one in directories if one.listing.cluster not in repeated)
        self.damage = max(damages, default="")
        numbers = (one.listing.untrusted_choice for one in directories)
        self.is_choice_outdated = 0 < self.choice.number < max(numbers, default=0)
        """Whether somebody may have chosen again, with another key."""

    def _summarize(self, cluster: int) -> ArchivedCluster | None:
        listings = self.get_listings(cluster)
        trusted = [backup for listing in listings for backup in listing.trusted]
        if not (backups := trusted + self.get_untrusted(cluster)):
            return None
        names = {backup.timeline for backup in backups}
        created = min(backup.time for backup in backups)
        with suppress(ValueError):
            created = parse_timeline_start(min(names))
        kept = [backup for backup in backups if backup.timeline not in self.choice.timelines]
        return ArchivedCluster(
            cluster,
            created,
            max((backup.time for backup in backups if backup.has_data), default=created),
            max((backup.last for backup in kept), default=0),
            max((backup.sequence for backup in kept), default=0),
            max((backup.last for backup in trusted), default=0),
            merge_lineages(*(one.lineage for one in self._by_id[cluster])),
            bool(forks.find_unresolved(self.lineage, names)),
        )

    def check(self) -> None:
        """Raise BackupError if the archive has a later format, if a record is damaged, or if no
        object is a usable backup."""
        self.check_format()
        if self.damage:
            raise BackupError(self.damage)
        names = [one.listing.example for one in self.directories if one.listing.example]
        if names and not self.clusters:
            raise BackupError(
                self.describe_foreign()
                or f"the archive has no usable backups, but it is not empty. If {names[0][:100]}..."
                " is from a later release of Kvorum, restore with that release"
            )

    def check_format(self) -> None:
        """Raise BackupError if a later release has marked the archive as its own."""
        for archive, listing, *_ in self.directories:
            if listing.has_later_format:
                raise BackupError(describe_later(f"the archive {archive.url}"))

    def describe_foreign(
        self, cluster: int = 0, after: BackupObject | None = None, stored_since: float = 0
    ) -> str:
        """Name a backup of another release, if there is one: only of this cluster, and only one
        that may be newer than ``after``."""
        for archive, listing, *_ in self.get_directories(cluster) if cluster else self.directories:
            for one in sorted(listing.foreign, reverse=True):
                is_newer = after is None or one.time >= after.time or one.last > after.last
                if is_newer and one.stored_at >= stored_since:
                    return describe_foreign(one, archive.url)
        return ""

    def find_cluster(self, id: int) -> ArchivedCluster | None:
        return next((cluster for cluster in self.clusters if cluster.id == id), None)

    def get_directories(self, cluster: int) -> list[ClusterDirectory]:
        return self._by_id.get(cluster, [])

    def get_listings(self, cluster: int) -> list[BackupListing]:
        return [one.listing for one in self.get_directories(cluster)]

    def get_untrusted(self, cluster: int) -> list[BackupObject]:
        return [backup for listing in self.get_listings(cluster) for backup in listing.untrusted]

    def get_timelines(self, cluster: int, *, with_untrusted: bool = False) -> list[Timeline]:
        timelines = [one for listing in self.get_listings(cluster) for one in listing.timelines]
        if with_untrusted:
            names = {timeline.name for timeline in timelines}
            untrusted = [one for one in self.get_untrusted(cluster) if one.timeline not in names]
            timelines += group_into_timelines(untrusted)
        return sort_timelines(timelines)

    def get_public_keys(self, cluster: int) -> set[str]:
        return {one.key for listing in self.get_listings(cluster) for one in listing.public_keys}


async def read_catalog(archives: Sequence[Archive], keys: Collection[str]) -> Catalog:
    """Raises BackupError."""
    catalog = Catalog(await _read_directories(archives, keys), keys, has_key=True)
    catalog.check()
    return catalog


async def _read_directories(
    archives: Sequence[Archive], keys: Collection[str]
) -> list[ClusterDirectory]:
    directories = []
    for archive in archives:
        for cluster in await archive.list_cluster_ids():
            listing = await list_backups(archive, cluster, keys)
            signers = {backup.signer for backup in listing.trusted}
            records = [one for one in listing.records if one.key or NO_KEY in signers]
            directories.append(await read_directory(archive, listing, records))
    return directories


async def list_public_keys(archives: Sequence[Archive], cluster: int = 0) -> set[str]:
    """Return the published keys of one cluster, or of all. Raises BackupError."""
    return {
        published.key
        for archive in archives
        for id in ([cluster] if cluster else await archive.list_cluster_ids())
        for published in (await list_backups(archive, id, (), within=KEYS_DIRECTORY)).public_keys
    }


async def read_catalog_with_only_key(archives: Sequence[Archive], cluster: int = 0) -> Catalog:
    """Trust the only key that has signed backups, or all backups if none is signed. With
    ``cluster``, only its backups count. Raises BackupError, also if there are several keys."""
    published = await list_public_keys(archives) or {NO_KEY}
    directories = await _read_directories(archives, published)
    listings = [one.listing for one in directories if cluster in (0, one.listing.cluster)]
    backups = [backup for listing in listings for backup in listing.trusted if backup.has_data]
    newest = {backup.signer: backup for backup in sorted(backups, key=lambda one: one.time)}
    if len(newest) + any(listing.has_unknown_key for listing in listings) > 1:
        raise BackupError(_describe_keys(newest.values()))
    if (keys := set(newest or [NO_KEY])) != published:
        directories = await _read_directories(archives, keys)
    catalog = Catalog(directories, keys, has_key=False)
    catalog.check()
    return catalog


def _describe_keys(newest: Iterable[BackupObject]) -> str:
    backups = sorted(newest, key=lambda backup: (backup.time, backup.last), reverse=True)
    options = [
        f"{f'--signed-by {one.signer}' if one.signer else '--unsigned'} (cluster {one.cluster:x},"
        f" last backup {format_time(one.time)} UTC)"
        for one in backups[:MAX_NAMED_IN_ERROR]
    ]
    return (
        "the backups have several keys, and anyone who can write to the archive can add one. Pass"
        f" the first of these that you recognize: {', or '.join(options)}"
    )


async def read_record(archive: Archive, record: ListedRecord) -> Lineage | None:
    """Return None if the record is damaged. Raises ArchiveAccessError."""
    data = await archive.read_object(record.info.name, min(record.info.size, _MAX_RECORD_BYTES))
    with suppress(KeyError, RecursionError, TypeError, ValueError):
        if encode_digest(hashlib.sha256(data)) == record.digest:
            return lineage.parse_lineage(json.loads(data))
    return None


async def read_rival(archive: Archive, records: Iterable[ListedRecord]) -> Setting:
    """Return the latest recipient in records that may be forged: see `protection`. Raises
    ArchiveAccessError."""
    newest_first = sorted(records, key=lambda record: record.info.time, reverse=True)
    distinct = {record.digest: record for record in newest_first}
    rival = Setting()
    for record in list(distinct.values())[:_MAX_RIVAL_RECORDS]:
        if content := await read_record(archive, record):
            # No later choice could outrank a forged number in the future.
            latest = int(record.info.time + MAX_FUTURE_SKEW_SECONDS) * 1000
            number, value = content.recipient
            rival = max(rival, Setting(min(number, latest), value))
    return rival


async def read_directory(
    archive: Archive, listing: BackupListing, records: Sequence[ListedRecord]
) -> ClusterDirectory:
    """Merge these records. Raises ArchiveAccessError."""
    contents: dict[str, Lineage | None] = {}
    for record in records:
        if contents.get(record.digest) is None:
            contents[record.digest] = await read_record(archive, record)
    damaged = [record for record in records if contents[record.digest] is None]
    merged = merge_lineages(*filter(None, contents.values()))
    return ClusterDirectory(archive, listing, merged, describe_damage(damaged))


def describe_damage(records: Sequence[ListedRecord]) -> str:
    if not records:
        return ""
    return (
        f"{records[0].info.name} is damaged. Delete it and, if you have ever run kvorumctl backup"
        " choose, repeat your last choice"
    )


async def store_lineage(
    archive: Archive, cluster: int, record: Lineage, signer: SigningKey | None, number: int = 0
) -> None:
    """A new choice has its ``number`` in the name. Raises BackupError."""
    data = json.dumps(record._asdict()).encode()
    digest = encode_digest(hashlib.sha256(data))
    stem = secrets.token_hex(4) + (f"-{number:020d}" if number else "")
    name = f"{cluster:016x}/{LINEAGE_DIRECTORY}/{stem}-{digest}.json"
    await archive.write_object(signer.sign_name(name) if signer else name, data)


def make_choice(
    catalog: Catalog, cluster: int, timeline: str = "", revision: int = 0
) -> lineage.Choice:
    """Choose a cluster and, optionally, one of its timelines, up to ``revision``. Raises
    BackupError."""
    if (chosen := catalog.find_cluster(cluster)) is None:
        raise BackupError(f"there are no backups of cluster {cluster:x}")
    if not chosen.trusted_revision:
        raise BackupError(f"the backups of cluster {cluster:x} have another key or secret")
    choice = lineage.choose_cluster(catalog.clusters, catalog.choice, chosen, time.time())
    if not timeline:
        return choice
    timelines = catalog.get_timelines(cluster, with_untrusted=True)
    timelines = forks.split_into_branches(timelines, [timeline])
    matches = [one for one in timelines if one.name == timeline and one.fulls]
    if not matches:
        raise BackupError(f'cluster {cluster:x} has no full backup in timeline "{timeline}"')
    recorded = catalog.lineage._replace(choice=choice)
    return forks.choose_timeline(timelines, recorded, matches[-1], revision)


async def store_choice(
    archive: Archive, cluster: int, choice: lineage.Choice, signers: Iterable[SigningKey | None]
) -> None:
    """Raises BackupError."""
    # One copy decides. The others are for running clusters, which watch their own directories.
    abandoned = set(choice.clusters).intersection(await archive.list_cluster_ids())
    for signer in signers:
        for one in (cluster, *sorted(abandoned)):
            await store_lineage(archive, one, Lineage(choice=choice), signer, choice.number)


def describe_cluster(cluster: ArchivedCluster) -> str:
    return (
        f"cluster {cluster.id:x} (first backup {format_time(cluster.created)} UTC, last backup"
        f" {format_time(cluster.last_time)} UTC, revision {cluster.last_revision})"
    )


def describe_timeline(timeline: Timeline) -> str:
    return (
        f"timeline {timeline.name} (last backup {format_time(timeline.end_time)} UTC, revision"
        f" {timeline.last_revision})"
    )
