"""Find a point in the timelines of one cluster, or say why it cannot be restored."""

from __future__ import annotations

import time
from collections.abc import Collection, Iterator
from contextlib import contextmanager
from datetime import datetime
from math import inf
from pathlib import Path
from typing import NamedTuple

from kvorum._operations.backup import forks
from kvorum._operations.backup.advice import Advice
from kvorum._operations.backup.download import BackupDownloader
from kvorum._operations.backup.errors import BackupError, NoMatchingBackupError
from kvorum._operations.backup.lineage import (
    Lineage,
    merge_lineages,
)
from kvorum._operations.backup.object_names import BackupObject, format_time
from kvorum._operations.backup.restore_time import find_revision_at
from kvorum._operations.backup.timelines import (
    Timeline,
    exclude_future_backups,
    find_last_restorable,
    find_restore_chain,
    find_timeline_by_revision,
    find_timeline_by_time,
    sort_timelines,
)


class Pin(NamedTuple):
    """With a revision, this lets other machines read the same backups, although the cluster may
    add more. ``is_newest`` is whether it was the newest state."""

    sequence: int
    is_newest: bool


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
            raise NoMatchingBackupError("there are no backups here").with_advice(
                self._name_abandoned()
            )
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
            raise error.with_advice(self._name_abandoned()) from None

    @contextmanager
    def _mention_untrusted(self) -> Iterator[None]:
        try:
            yield
        except NoMatchingBackupError as error:
            if not self._catalog.get_untrusted(self._cluster):
                raise
            advice = self.advice.describe_key(self._cluster)
            raise error.with_advice(f"Some backups have another key. {advice}") from None

    def _name_abandoned(self) -> str:
        names = [
            f"{one.cluster:x}/{one.name}"
            for one in self.list_branches()
            if forks.is_abandoned(one.name, self._abandoned) and not self._is_named
        ]
        if not names:
            return ""
        return f"To read an abandoned timeline, add --cluster-id {' or '.join(names)}"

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
            if not 0 < revision < below or error.has_alternative:
                raise
            raise error.with_advice(self.advice.describe_cutoff(timeline, revision)) from None

    async def _find_time(self, target: float) -> tuple[Timeline, int]:
        if not (timelines := exclude_future_backups(self._timelines, time.time())):
            raise NoMatchingBackupError("all backups are dated in the future: check the clock")
        with self._mention_untrusted():
            timeline = find_timeline_by_time(timelines, target)
            load = self.make_loader(timeline).fetch_increment_metadata
            revision = await find_revision_at(timeline, target, load)
        if target > timeline.end_time and self._replaced_revision:
            raise NoMatchingBackupError(
                f"the backups do not cover {format_time(target)} UTC: those of the cluster at that"
                f" time end at {format_time(timeline.end_time)}",
                alternative=revision,
            )
        if target > timeline.end_time:
            # The cluster only looks idle if its later backups cannot be used.
            with self.suggest_cutoff():
                self._check_nothing_is_newer(timeline)
        # Changes from a time when a clock was ahead may be required to reach the revision.
        return next(one for one in self._timelines if one.name == timeline.name), revision
