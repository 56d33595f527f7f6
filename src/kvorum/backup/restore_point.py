"""Decide what a restore returns. Every command that reads backups asks `find_restore_point`."""

from __future__ import annotations

import time
from collections.abc import Awaitable, Callable, Collection, Iterator, Sequence
from contextlib import contextmanager
from datetime import UTC, datetime, timedelta
from math import inf
from pathlib import Path
from typing import Final, NamedTuple

from kvorum.backup import forks
from kvorum.backup.advice import Advice, Caller
from kvorum.backup.archive import Archive
from kvorum.backup.catalog import Catalog, read_catalog, read_catalog_with_only_key
from kvorum.backup.download import BackupDownloader
from kvorum.backup.errors import BackupError, EmptyArchiveError, NoMatchingBackupError
from kvorum.backup.increment_codec import find_revision_at_time
from kvorum.backup.lineage import (
    Ancestor,
    ArchivedCluster,
    Lineage,
    find_highest_revision,
    merge_lineages,
)
from kvorum.backup.merged_view import MergedBackupView, ViewScope
from kvorum.backup.object_names import BackupObject, format_time
from kvorum.backup.origin import Origin
from kvorum.backup.signing import ANY_KEY
from kvorum.backup.timelines import (
    RestoreChain,
    Timeline,
    exclude_future_backups,
    find_last_restorable,
    find_restore_chain,
    find_timeline_by_revision,
    find_timeline_by_time,
    sort_timelines,
)
from kvorum.pb import backuppb as pb

IDLE_BACKUP_INTERVAL_SECONDS: Final = 3600
"""Seconds after which changes are written even if there are none. This shows that the cluster is
idle, and that backups have not stopped."""
_MAX_CLOCK_SKEW_SECONDS: Final = 10
"""Maximum difference between the members' clocks, in seconds."""
_DATETIME_FORMATS: Final = ("%Y-%m-%d %H:%M:%S", "%Y-%m-%dT%H:%M:%S", "%Y-%m-%d %H:%M", "%Y-%m-%d")
_TIME_FORMATS: Final = ("%H:%M:%S", "%H:%M")

IncrementLoader = Callable[[BackupObject], Awaitable[pb.Increment]]


def parse_revision_or_time(text: str, now: datetime) -> int | datetime:
    """Parse a revision, or a time in UTC. Raises BackupError for anything else, and for a time in
    the future, which is probably a local time."""
    if text.isascii() and text.isdecimal():
        if not int(text):
            raise BackupError("revisions start at 1")
        return int(text)
    time = _parse_time(text, now)
    if time > now + timedelta(seconds=_MAX_CLOCK_SKEW_SECONDS):
        raise BackupError(
            f"{format_time(time.timestamp())} UTC is in the future: it is now {now:%H:%M:%S} UTC"
        )
    return time


def _parse_time(text: str, now: datetime) -> datetime:
    stripped = text.removesuffix("Z").removesuffix(" UTC")
    for time_format in _DATETIME_FORMATS:
        try:
            return datetime.strptime(stripped, time_format).replace(tzinfo=UTC)
        except ValueError:
            continue
    for time_format in _TIME_FORMATS:
        try:
            time = datetime.strptime(stripped, time_format).time()
        except ValueError:
            continue
        return datetime.combine(now.date(), time, UTC)
    raise BackupError(
        f'"{text}" is neither a revision nor a UTC time such as "2026-12-20 10:41:05"'
    )


class Pin(NamedTuple):
    """With a revision, this lets other machines read the same backups, although the cluster may
    add more. ``is_newest`` is whether it was the newest state."""

    sequence: int
    is_newest: bool


class RestoreRequest(NamedTuple):
    """What the user has named. Without ``keys``, the archive's only key is trusted. Without ``at``,
    a revision or a time, the newest state is returned."""

    caller: Caller
    keys: Collection[str] = ()
    cluster: int = 0
    timeline: str = ""
    at: int | datetime | None = None
    pin: Pin | None = None


class RestorePoint(NamedTuple):
    """A revision in a timeline. With ``is_newest``, nothing in the timeline may be left out."""

    timeline: Timeline
    revision: int
    is_newest: bool
    history: History
    line: ArchivedCluster
    """The last cluster in the line of history. The timeline may belong to one of its ancestors."""
    highest_revision: int
    """A restored cluster must start above this."""
    sequence: int
    """Later backups were not known when this point was chosen."""

    @property
    def chain(self) -> RestoreChain:
        """The objects to read. Raises NoMatchingBackupError."""
        return find_restore_chain(self.timeline, None if self.is_newest else self.revision)

    def make_origin(self) -> Origin:
        """Return what a cluster that is restored from here records. It replaces only the writes
        that are restored, or knowingly given up."""
        line, catalog, revision = self.line, self.history.advice.catalog, self.revision
        if not self.is_newest:
            backups = [one for listing in catalog.get_listings(line.id) for one in listing.trusted]
            backups += catalog.get_untrusted(line.id)
            known = max((one.last for one in backups if one.sequence <= self.sequence), default=0)
            revision = min(known, line.last_revision, self.highest_revision)
        source, keys = (
            Ancestor(line.id, revision, line.last_sequence),
            set(catalog.keys) - {ANY_KEY},
        )
        added = self.history.lineage._replace(ancestors=(source,), keys=tuple(keys))
        return Origin(merge_lineages(line.lineage, added), line.id)

    @contextmanager
    def open_view(
        self, prefix: bytes = b"", *, keep_history: bool = False
    ) -> Iterator[tuple[MergedBackupView, Path]]:
        """Provide the keys with a prefix, and the file of the full backup. This blocks. Raises
        BackupError and BoltError."""
        loader = self.history.make_loader(self.timeline)
        scope = ViewScope(self.revision, 0 if keep_history else self.revision, prefix)
        with (
            self.history.suggest_cutoff(loader.corrupt, below=self.revision + 1),
            loader.open_merged_view(self.timeline, scope, is_newest=self.is_newest) as view,
        ):
            yield view, loader.local_path(view.full)


async def find_restore_point(
    archives: Sequence[Archive], request: RestoreRequest, directory: Path
) -> RestorePoint:
    """Find the line of history, and the point in it. ``directory`` is for downloads.

    Raises EmptyArchiveError, NoMatchingBackupError if the backups do not reach that point, and
    BackupError if the user has to name a key or choose a line.
    """
    if request.keys:
        catalog = await read_catalog(archives, request.keys)
    else:
        catalog = await read_catalog_with_only_key(archives, request.cluster)
    advice = Advice(archives, catalog, request.caller)
    cluster = line = _find_line(advice, request.cluster)
    if request.at and not request.timeline:
        cluster = _find_ancestor(catalog, line, request.at)
    if not cluster.trusted_revision:
        raise BackupError(
            f"no backup of cluster {cluster.id:x} is signed with a known key."
            f" {advice.describe_key(cluster.id)}"
        )
    history = History(advice, cluster.id, directory)
    await history.compare(with_abandoned=bool(request.timeline))
    history.select(request.timeline, request.pin)
    timeline, revision, is_newest = await history.find(request.at)
    highest = find_highest_revision(
        catalog.clusters, catalog.choice, with_untrusted=bool(request.cluster)
    )
    sequence, was_newest = request.pin or (max(timeline.last_sequence, line.last_sequence), False)
    if was_newest:
        timeline, is_newest = timeline.cut(revision), True
    return RestorePoint(timeline, revision, is_newest, history, line, highest, sequence)


def _find_line(advice: Advice, named: int) -> ArchivedCluster:
    catalog = advice.catalog
    if named and (cluster := catalog.find_cluster(named)):
        return cluster
    if not catalog.clusters:
        raise EmptyArchiveError("there are no backups here")
    if named:
        raise NoMatchingBackupError(
            f"there are no backups of cluster {named:x}. To see the clusters, run: kvorumctl backup"
            f" list {advice.archives[0].url}"
        )
    if len(catalog.lines) == 1 and not catalog.is_choice_outdated:
        return catalog.lines[0]
    offered = catalog.lines or catalog.clusters  # there are none if the chosen one was deleted
    if catalog.is_choice_outdated:
        offered = [
            one for one in catalog.clusters if one in offered or one.id in catalog.choice.clusters
        ]
    lines: list[ArchivedCluster | Timeline] = []
    for cluster in offered:
        lines += History(advice, cluster.id, Path()).find_candidates() or [cluster]
    raise BackupError(advice.describe_fork(lines))


def _find_ancestor(catalog: Catalog, line: ArchivedCluster, at: int | datetime) -> ArchivedCluster:
    """Return the cluster in a line that was the current one at a revision or a time."""
    order = {one.cluster: one.revision for one in line.lineage.ancestors}
    ancestors = [one for one in catalog.clusters if one.id in order]
    family = [*sorted(ancestors, key=lambda one: order[one.id]), line]
    if isinstance(at, int):
        return next((one for one in family if at <= order.get(one.id, 0)), line)
    return next((one for one in reversed(family) if one.created <= at.timestamp()), family[0])


class History:
    """The timelines of one cluster, narrowed down to those of one history."""

    def __init__(self, advice: Advice, cluster: int, directory: Path) -> None:
        self.advice = advice
        self.lineage = advice.catalog.lineage
        self._catalog = advice.catalog
        self._cluster = cluster
        self._directory = directory
        self._conflicts: list[forks.Conflict] = []
        self._abandoned = advice.catalog.choice.timelines
        self._is_named = False
        self._timelines: list[Timeline] = []
        lines = advice.catalog.lines
        revisions = {id: revision for line in lines for id, revision, _ in line.lineage.ancestors}
        is_line = any(line.id == cluster for line in lines)
        self._replaced_revision = 0 if is_line else revisions.get(cluster, 0)
        """The last revision of an ancestor, whose later backups may have expired."""

    def make_loader(self, timeline: Timeline) -> BackupDownloader:
        """Return a downloader for the archive that has a timeline."""
        *_, archive = (
            directory.archive
            for directory in self._catalog.get_directories(self._cluster)
            if {timeline.data_backups[-1], timeline.data_backups[0]} <= {*directory.listing.trusted}
        )
        return BackupDownloader(archive, self._directory)

    async def compare(self, *, with_abandoned: bool) -> None:
        """Look for divergences that no member has recorded. Raises BackupError."""
        for archive, listing, *_ in self._catalog.get_directories(self._cluster):
            abandoned = () if with_abandoned else self._abandoned
            timelines = [one for one in listing.timelines if one.name not in abandoned]
            load = BackupDownloader(archive, self._directory).fetch_revision_checksums
            self._conflicts += await forks.find_conflicts(timelines, load)
        found = Lineage(divergences=tuple(forks.to_divergences(self._conflicts)))
        self.lineage = merge_lineages(self.lineage, found)

    def list_branches(self, named: str = "", *, with_untrusted: bool = False) -> list[Timeline]:
        """Return all timelines, or their branches if they have several."""
        names = [named, *self._abandoned, *(one.other for one in self.lineage.divergences)]
        timelines = self._catalog.get_timelines(self._cluster, with_untrusted=with_untrusted)
        return forks.split_into_branches(timelines, names, self._conflicts)

    def find_candidates(self) -> list[Timeline]:
        """Return the timelines to choose from; none unless they have forked."""
        timelines = self.list_branches(with_untrusted=True)
        timelines = [one for one in timelines if not forks.is_abandoned(one.name, self._abandoned)]
        directories = {forks.get_directory(one.name) for one in timelines}
        unresolved = forks.find_unresolved(self.lineage, directories)
        return forks.find_candidates(timelines, unresolved) if unresolved else []

    def select(self, named: str, pin: Pin | None) -> None:
        """Raises BackupError."""
        timelines, self._is_named = self.list_branches(named), bool(named)
        candidates = self.find_candidates()
        if named:
            candidates = [one for one in timelines if forks.get_directory(one.name) == named]
            if timelines := [one for one in timelines if one.name == named]:
                candidates = []
        else:
            timelines = [t for t in timelines if not forks.is_abandoned(t.name, self._abandoned)]
        if candidates:
            raise BackupError(self.advice.describe_fork(candidates))
        if pin is not None:
            timelines = sort_timelines(one.cut(sequence=pin.sequence) for one in timelines)
        if not timelines:
            raise NoMatchingBackupError(f"there are no backups here{self._name_abandoned()}")
        self._timelines = timelines

    async def find(self, at: int | datetime | None) -> tuple[Timeline, int, bool]:
        """Return the first fields of a `RestorePoint`. Raises BackupError."""
        if at is None:
            return self._find_newest()
        try:
            if not isinstance(at, int):
                return *await self._find_time(at.timestamp()), False
            with self._mention_untrusted():
                return find_timeline_by_revision(self._timelines, at), at, False
        except NoMatchingBackupError as error:
            raise NoMatchingBackupError(f"{error}{self._name_abandoned()}") from None

    @contextmanager
    def _mention_untrusted(self) -> Iterator[None]:
        try:
            yield
        except NoMatchingBackupError as error:
            if not self._catalog.get_untrusted(self._cluster):
                raise
            advice = self.advice.describe_key(self._cluster)
            raise NoMatchingBackupError(
                f"{error}. Some backups have another key. {advice}"
            ) from None

    def _name_abandoned(self) -> str:
        names = [
            f"{one.cluster:x}/{one.name}"
            for one in self.list_branches()
            if forks.is_abandoned(one.name, self._abandoned) and not self._is_named
        ]
        if not names:
            return ""
        return f". To read an abandoned timeline, add --cluster-id {' or '.join(names)}"

    def _find_newest(self) -> tuple[Timeline, int, bool]:
        timeline, cutoff = self._timelines[-1], self._catalog.choice.cutoff
        with self.suggest_cutoff():
            if cutoff.timeline == timeline.name and timeline.last_sequence <= cutoff.sequence:
                find_restore_chain(timeline, cutoff.revision)
                return timeline, cutoff.revision, False
            self._check_nothing_is_newer(timeline)
            with self._mention_untrusted():
                find_restore_chain(timeline)
        return timeline, timeline.last_revision, True

    def _check_nothing_is_newer(self, timeline: Timeline) -> None:
        def counts(backup: BackupObject) -> bool:
            if self._is_named or "." in timeline.name:
                return backup.timeline == timeline.name
            return backup.timeline not in self._abandoned

        last, end = (
            timeline.last_revision,
            max((t.end_time, t.last_sequence) for t in self._timelines),
        )
        for backup in filter(counts, self._catalog.get_untrusted(self._cluster)):
            if backup.last > last or (backup.time, backup.sequence) > end:
                raise NoMatchingBackupError(
                    "the newest backups are not signed with a known key, such as"
                    f" {backup.display_name}. {self.advice.describe_key(self._cluster)}"
                )
        if last < self._replaced_revision and not self._is_named:
            raise NoMatchingBackupError(
                f"revisions {last + 1} to {self._replaced_revision} are no longer in the backups"
            )
        for listing in self._catalog.get_listings(self._cluster):
            for backup in filter(counts, listing.trusted):
                if backup.last > last:
                    raise NoMatchingBackupError(
                        f"revisions {last + 1} to {backup.last} are missing, although they were"
                        f" backed up: see {backup.display_name}"
                    )

    @contextmanager
    def suggest_cutoff(
        self, damaged: Collection[BackupObject] = (), below: float = inf
    ) -> Iterator[None]:
        """If a state cannot be restored in this block, say how to get an earlier one. ``damaged``
        has the objects that are found to be unreadable meanwhile."""
        try:
            yield
        except NoMatchingBackupError as error:
            ends = [
                (find_last_restorable(one.with_damaged(damaged)), one) for one in self._timelines
            ]
            revision, timeline = max(reversed(ends), key=lambda end: end[0])
            if not 0 < revision < below or "Try --at" in str(error):
                raise
            advice = self.advice.describe_cutoff(timeline, revision)
            raise NoMatchingBackupError(f"{error}. {advice}") from None

    async def _find_time(self, target: float) -> tuple[Timeline, int]:
        if not (timelines := exclude_future_backups(self._timelines, time.time())):
            raise NoMatchingBackupError("all backups are dated in the future: check the clock")
        with self._mention_untrusted():
            timeline = find_timeline_by_time(timelines, target)
            load = self.make_loader(timeline).fetch_increment_metadata
            revision = await _find_revision_at(timeline, target, load)
        if target > timeline.end_time and self._replaced_revision:
            raise NoMatchingBackupError(
                f"the backups do not cover {format_time(target)} UTC: those of the cluster at that"
                f" time end at {format_time(timeline.end_time)}. Try --at {revision}"
            )
        if target > timeline.end_time:
            # The cluster only looks idle if its later backups cannot be used.
            with self.suggest_cutoff():
                self._check_nothing_is_newer(timeline)
        # Changes from a time when a clock was ahead may be required to reach the revision.
        return next(one for one in self._timelines if one.name == timeline.name), revision


async def _find_revision_at(timeline: Timeline, time: float, load: IncrementLoader) -> int:
    revision = max(backup.last for backup in timeline.data_backups if backup.time <= time)
    older = [
        backup.last
        for backup in timeline.changes
        if backup.time > time + _MAX_CLOCK_SKEW_SECONDS and backup.last < revision
    ]
    if older:
        raise NoMatchingBackupError(
            f"{format_time(time)} UTC occurred twice, because a clock was set back. Specify a"
            f" revision instead, from {min(older)} to {revision}"
        )
    later = _find_first_increment_after(timeline, time, revision)
    if later is not None:
        return max(revision, find_revision_at_time(await load(later), time))
    if time > timeline.end_time + IDLE_BACKUP_INTERVAL_SECONDS:
        raise NoMatchingBackupError(
            f"the backups do not cover {format_time(time)} UTC: the newest backup is from"
            f" {format_time(timeline.end_time)}"
        )
    return revision


def _find_first_increment_after(
    timeline: Timeline, time: float, revision: int
) -> BackupObject | None:
    """Return the first changes after a time, or None if there are none. They contain everything
    after revision ``revision`` that was written by then. Raises NoMatchingBackupError if these
    changes are missing."""
    after = sorted(
        (backup for backup in timeline.changes if backup.time > time),
        key=lambda backup: backup.time,
    )
    if after and after[0].after <= revision:
        return after[0]
    # Another member may have written the missing changes.
    for backup in after:
        if backup.after <= revision < backup.last:
            return backup
    last_missing = after[0].after if after else timeline.last_revision
    if last_missing <= revision:
        return None
    raise NoMatchingBackupError(
        f"the backups do not cover {format_time(time)} UTC: revisions {revision + 1} to"
        f" {last_missing} are missing. Try --at {revision}"
    )
