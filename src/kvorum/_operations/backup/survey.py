"""A running cluster's view of the whole archive: whether a restore would return its writes, and
which backups of its line of history have expired."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from contextlib import suppress
from math import inf
from typing import Final, NamedTuple

from kvorum._common.log import get_logger
from kvorum._operations.backup import forks
from kvorum._operations.backup.advice import format_choose_command
from kvorum._operations.backup.archive import Archive
from kvorum._operations.backup.catalog import (
    MAX_NAMED_IN_ERROR,
    Catalog,
    ClusterDirectory,
    describe_cluster,
    read_directory,
)
from kvorum._operations.backup.lineage import Lineage, find_replaced
from kvorum._operations.backup.listing import (
    KEYS_DIRECTORY,
    LINEAGE_DIRECTORY,
    BackupListing,
    list_backups,
)
from kvorum._operations.backup.object_names import parse_timeline_start
from kvorum._operations.backup.retention import (
    DAY_SECONDS,
    RetentionPolicy,
    find_expired_backups,
    find_expired_markers,
)
from kvorum._operations.backup.timelines import group_into_timelines

CORRECTION_SECONDS: Final = 2 * DAY_SECONDS
"""Nothing of the ancestors is deleted for this long after a restore, which may turn out to be a
mistake, or after their own newest backup, because they may still be running."""
MAX_CORRECTION_SECONDS: Final = 7 * DAY_SECONDS
"""Further restores keep an ancestor only until this long after it was replaced. Otherwise, nothing
would expire for a cluster without disks, which is restored by every deployment."""

lg = get_logger()


class SurveyResult(NamedTuple):
    """What a cluster remembers until the next survey."""

    time: float
    lineage: Lineage
    cluster_ids: set[int]
    """The clusters with backups."""
    has_other_lines: bool

    async def is_outdated(self, archive: Archive) -> bool:
        """Whether a cluster has stored its first backup since, or was deleted. Raises
        BackupError."""
        ids = set(await archive.list_cluster_ids())
        for cluster in ids - self.cluster_ids:
            if (await list_backups(archive, cluster, ())).untrusted:
                return True
        return not ids >= self.cluster_ids


class ArchiveSurvey:
    """``own`` is a complete listing of the running cluster, which is writing ``timeline``."""

    def __init__(
        self, own: ClusterDirectory, others: list[ClusterDirectory], timeline: str, now: float
    ) -> None:
        self._archive, self._listing, self._lineage, _ = own
        self._cluster, self._timeline = own.listing.cluster, timeline
        key = self._archive.key
        self._catalog = catalog = Catalog([own, *others], {key}, has_key=bool(key))
        self._other_lines = [one for one in catalog.lines if one.id != self._cluster]
        ids = {cluster.id for cluster in catalog.clusters}
        self.result = SurveyResult(now, own.lineage, ids, bool(self._other_lines))

    @classmethod
    async def read(cls, own: ClusterDirectory, timeline: str, now: float) -> ArchiveSurvey:
        """List the other clusters. Raises BackupError."""
        archive, others = own.archive, []
        ancestors = {ancestor.cluster for ancestor in own.lineage.ancestors}
        for cluster in sorted(set(await archive.list_cluster_ids()) - {own.listing.cluster}):
            listing = await list_backups(archive, cluster, {archive.key, *own.lineage.keys})
            # This cluster repeats the records of its ancestors.
            records = [] if cluster in ancestors else listing.records
            records = [record for record in records if record.key == archive.key]
            others.append(await read_directory(archive, listing, records))
        return await asyncio.to_thread(cls, own, others, timeline, now)

    def describe_fork(self) -> str:
        """Return why a restore would not return this cluster's writes, and the command that
        chooses it; empty if it would."""
        catalog, timeline = self._catalog, self._timeline
        if catalog.damage:
            return catalog.damage
        timelines = catalog.get_timelines(self._cluster, with_untrusted=True)
        unresolved = forks.find_unresolved(catalog.lineage, {one.name for one in timelines})
        is_abandoned = timeline in catalog.choice.timelines
        if self._cluster in catalog.choice.clusters or is_abandoned:
            problem = "another line of history was chosen, so a restore ignores this cluster"
        elif self._other_lines:
            others = ", ".join(map(describe_cluster, self._other_lines[-MAX_NAMED_IN_ERROR:]))
            problem = f"a restore will not return this cluster's writes, because of {others}"
        elif unresolved:
            problem = (
                "this cluster was rolled back or copied, so a restore cannot decide between the"
                f" timelines {' and '.join(sorted(unresolved)[-MAX_NAMED_IN_ERROR:])}"
            )
        elif catalog.is_choice_outdated:
            problem = "a line of history was chosen with another key"
        else:
            return ""
        line = timeline if unresolved or is_abandoned else ""
        signer = self._archive.signer
        flags = ["--signing-key", signer.path or "FILE"] if signer else ["--unsigned"]
        command = format_choose_command(self._cluster, line, [self._archive], *flags)
        return (
            f"{problem}. Stop the other cluster, or give it another archive. Only if you keep this"
            f" one, run: {command}"
        )

    async def delete_expired(self, policy: RetentionPolicy, obsolete: Iterable[str]) -> None:
        """Apply the rules, and also delete the ``obsolete`` objects. Raises BackupError."""
        self._catalog.check_format()
        expired = await asyncio.to_thread(self._find_expired, policy)
        await self._archive.delete([*expired, *sorted(obsolete)])
        await self._delete_empty_ancestors(set(expired))
        if expired:
            lg.info("deleted old backups", count=len(expired))

    def _find_expired(self, policy: RetentionPolicy) -> list[str]:
        key = self._archive.key
        # If this machine's clock is ahead of the store's, backups would seem older than they are.
        now = min(self.result.time, self._listing.last_stored_at or inf)
        listings, is_forked = [self._listing], bool(self.describe_fork())
        if not is_forked:
            listings += self._list_replaced()
        timelines = [
            timeline
            for listing in listings
            for timeline in group_into_timelines(listing.trusted + listing.untrusted_markers)
            if timeline.name == self._timeline
            or not (is_forked or self._is_abandoned(timeline.name))
        ]
        timelines.sort(key=lambda timeline: timeline.name == self._timeline)
        if not timelines or timelines[-1].name != self._timeline:
            return []
        backups, names = find_expired_backups(timelines, policy, now, key), list[str]()
        for listing in listings:
            if listing is self._listing or not self._may_be_needed(listing, now):
                expired = [backup for backup in backups if backup.cluster == listing.cluster]
                # Markers first, so that none is left behind if this is interrupted.
                names += [one.name for one in find_expired_markers(listing, set(expired)) + expired]
        return names

    def _may_be_needed(self, ancestor: BackupListing, now: float) -> bool:
        """Whether a restore that has replaced an ancestor can still be corrected."""
        cluster = self._catalog.find_cluster(ancestor.cluster)
        assert cluster is not None
        if now - max(cluster.last_time, ancestor.last_stored_at) < CORRECTION_SECONDS:
            return True
        revisions = {one.cluster: one.revision for one in self._lineage.ancestors}
        successors = [id for id, revision in revisions.items() if revision > revisions[cluster.id]]
        replaced_at = min(self._find_start(id) for id in (*successors, self._cluster))
        is_new = now - self._find_start(self._cluster) < CORRECTION_SECONDS
        return is_new and now - replaced_at < MAX_CORRECTION_SECONDS

    def _find_start(self, cluster: int) -> float:
        """Return when a cluster began to back up. Only trusted names count, because a forged date
        would have backups deleted."""
        timelines = self._catalog.get_timelines(cluster)
        with suppress(ValueError):
            return min(parse_timeline_start(timeline.name) for timeline in timelines)
        return inf

    def _is_abandoned(self, timeline: str) -> bool:
        return timeline in map(forks.get_directory, self._catalog.choice.timelines)

    def _list_replaced(self) -> list[BackupListing]:
        catalog = self._catalog
        own = [cluster for cluster in catalog.clusters if cluster.id == self._cluster]
        replaced = find_replaced(own, catalog.clusters).difference(catalog.choice.clusters)
        replaced.intersection_update(self._lineage.with_known_retention)
        return [listing for cluster in replaced for listing in catalog.get_listings(cluster)]

    async def _delete_empty_ancestors(self, deleted: set[str]) -> None:
        """Delete the keys and records of the ancestors that have no backups left."""
        for ancestor in self._lineage.ancestors:
            for listing in self._catalog.get_listings(ancestor.cluster):
                is_left = any(one.name not in deleted for one in listing.trusted)
                if is_left or listing.untrusted or listing.foreign:
                    continue
                for name in (LINEAGE_DIRECTORY, KEYS_DIRECTORY):
                    directory = f"{listing.cluster:016x}/{name}"
                    async for page in self._archive.list_object_pages(directory):
                        await self._archive.delete([info.name for info in page])
                self.result.cluster_ids.discard(listing.cluster)
