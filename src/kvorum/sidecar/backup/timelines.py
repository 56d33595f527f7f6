"""Find the objects that are needed for a revision: a full backup, and the changes after it without
gaps."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterable, Sequence
from typing import Final, NamedTuple

from kvorum.sidecar.backup.errors import BackupError, NotCovered
from kvorum.sidecar.backup.names import Backup, BackupKind, shown

SIDE_BY_SIDE: Final = 600
"""Seconds for which two timelines of one cluster may overlap. Members that start at the same time
each start a timeline, and soon agree on one."""


AHEAD: Final = 3600
"""Maximum seconds that a backup may be dated ahead of this machine's clock, because clocks
differ."""


class Chain(NamedTuple):
    """A full backup, and the changes after it in order."""

    full: Backup
    changes: tuple[Backup, ...]

    @property
    def last(self) -> int:
        """The newest revision in the chain."""
        return max(one.last for one in (self.full, *self.changes))


class Timeline(NamedTuple):
    """The backups of one history without gaps. Each kind is in the order of revisions."""

    cluster: int
    name: str
    fulls: tuple[Backup, ...]
    changes: tuple[Backup, ...]
    tests: tuple[Backup, ...]
    notes: tuple[Backup, ...] = ()
    """Notes about objects that have failed a test."""

    @property
    def damaged(self) -> frozenset[Backup]:
        """The objects that have failed a test."""
        noted = {(one.last, one.time, one.mark) for one in self.notes}
        return frozenset(one for one in self.all if (one.last, one.time, one.crc) in noted)

    @property
    def all(self) -> tuple[Backup, ...]:
        """All objects with data."""
        return (*self.fulls, *self.changes)

    @property
    def begun(self) -> int:
        return min(one.time for one in self.all)

    @property
    def ended(self) -> int:
        """The time up to which the timeline is complete."""
        return max(one.time for one in self.all)

    @property
    def last(self) -> int:
        """The newest revision in the timeline."""
        return max(one.last for one in self.all)

    def without(self, damaged: Collection[Backup]) -> Timeline:
        return self._replace(
            fulls=tuple(one for one in self.fulls if one not in damaged),
            changes=tuple(one for one in self.changes if one not in damaged),
        )


def timelines(backups: Iterable[Backup], cluster: int = 0) -> list[Timeline]:
    """Return the timelines of a cluster. The one with the newest backup comes last. ``cluster`` is
    optional if there is only one.

    Raises BackupError if there are several clusters and ``cluster`` is not given.
    """
    found: defaultdict[tuple[int, str], list[Backup]] = defaultdict(list)
    for backup in backups:
        if cluster in (0, backup.cluster):
            found[backup.cluster, backup.timeline].append(backup)
    clusters = sorted({of for of, _ in found})
    if len(clusters) > 1:
        names = ", ".join(f"{one:x}" for one in clusters)
        raise BackupError(
            f"this archive has backups of several clusters: {names}. Choose one with --cluster-id"
        )
    return _sorted(_timeline(*key, backups) for key, backups in found.items())


def _sorted(found: Iterable[Timeline]) -> list[Timeline]:
    # Members that start at the same time each start a timeline. Only one of them is continued.
    return sorted((line for line in found if line.all), key=lambda one: (one.ended, one.name))


def present(found: Iterable[Timeline], now: float) -> list[Timeline]:
    """Leave out backups that are dated in the future.

    Either a clock was wrong, or someone wants them to be taken for the newest backups.
    """

    def written(backups: Sequence[Backup]) -> tuple[Backup, ...]:
        return tuple(one for one in backups if one.time <= now + AHEAD)

    return _sorted(
        line._replace(
            fulls=written(line.fulls), changes=written(line.changes), tests=written(line.tests)
        )
        for line in found
    )


def twins(found: Sequence[Timeline], since: float = 0.0) -> str:
    """Return a description of the problem if two clusters with the same id wrote to this archive
    after ``since``; otherwise, return an empty text. Clusters have the same id if their peer URLs
    and tokens are the same, for example in two separate networks."""
    longest: Timeline | None = None  # the longest of those that started earlier
    for line in sorted(found, key=lambda one: (one.begun, one.name)):
        if longest is None:
            longest = line
            continue
        begun, ended = line.begun, min(longest.ended, line.ended)
        if ended > max(begun + SIDE_BY_SIDE, since):
            return (
                f"two clusters with the id {line.cluster:x} wrote to this archive from"
                f" {shown(begun)} to {shown(ended)} UTC, in the timelines {longest.name} and"
                f" {line.name}"
            )
        longest = max(longest, line, key=lambda one: one.ended)
    return ""


def _timeline(cluster: int, name: str, backups: list[Backup]) -> Timeline:
    # Changes without a new revision follow those that end at the same revision.
    backups.sort(key=lambda one: (one.last, one.after, one.time))
    fulls, changes, tests, notes = (
        tuple(one for one in backups if one.kind is kind)
        for kind in (BackupKind.FULL, BackupKind.CHANGES, BackupKind.TEST, BackupKind.DAMAGE)
    )
    return Timeline(cluster, name, fulls, changes, tests, notes)


def chain_to(timeline: Timeline, wanted: int) -> Chain:
    """Return the objects that are needed for a revision.

    Newer full backups are tried first, because they need fewer changes.

    Raises NotCovered if no full backup is followed by all changes up to the revision.
    """
    reached = 0
    for full in reversed(timeline.fulls):
        if full.last <= wanted:
            chain = Chain(full, tuple(following(full, timeline.changes, wanted)))
            if chain.last >= wanted:
                return chain
            reached = max(reached, chain.last)
    if not timeline.fulls:
        raise NotCovered("there is no full backup yet")
    if not reached:
        first = timeline.fulls[0].last
        raise NotCovered(
            f"revision {wanted} is older than the first full backup, which has revision {first}"
        )
    later = [one.last for one in timeline.fulls if one.last > reached]
    then = f", and continue at {min(later)}" if later else ""
    raise NotCovered(
        f"revision {wanted} is not in the backups: they end at revision {reached}{then}. Try --at"
        f" {reached}"
    )


def following(full: Backup, changes: Sequence[Backup], wanted: int) -> Iterable[Backup]:
    """Yield the changes after a full backup, up to the first gap.

    Two members may have written the same revisions, divided differently. All of these changes are
    used, because leases and users can change without a new revision.
    """
    reached = full.last
    for one in changes:
        if one.last >= full.last and one.after <= wanted:
            if one.after > reached:
                return
            yield one
            reached = max(reached, one.last)


def having(found: Sequence[Timeline], revision: int) -> Timeline:
    """Return the newest timeline that contains a revision. After a restore, a cluster can write the
    same revision again.

    Raises NotCovered.
    """
    why = NotCovered("there are no backups here")
    for timeline in reversed(found):
        try:
            chain_to(timeline, revision)
        except NotCovered as error:
            why = error if timeline is found[-1] else why
        else:
            return timeline
    raise why


def at(found: Sequence[Timeline], time: float) -> Timeline:
    """Return the timeline that was current at a time. Raises NotCovered."""
    covering = [timeline for timeline in found if timeline.begun <= time <= timeline.ended]
    if covering:
        return covering[-1]
    later = min((timeline.begun for timeline in found if timeline.begun > time), default=0)
    before = [timeline for timeline in found if timeline.ended < time]
    if not before:
        raise NotCovered(
            f"{shown(time)} UTC is before the first backup, which is from {shown(later)}"
        )
    if later:
        raise NotCovered(
            f"the backups do not cover {shown(time)} UTC: there is a gap from"
            f" {shown(before[-1].ended)} to {shown(later)}"
        )
    return before[-1]
