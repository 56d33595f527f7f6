"""Find the objects that are needed for a revision: a full backup, and the changes after it without
gaps."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Sequence
from contextlib import suppress
from math import inf
from typing import Final, NamedTuple

from kvorum._operations.backup.errors import NoMatchingBackupError
from kvorum._operations.backup.object_names import BackupObject, BackupObjectKind, format_time

MAX_FUTURE_SKEW_SECONDS: Final = 3600
"""Maximum seconds that a backup may be dated ahead of this machine's clock, because clocks
differ."""


class RestoreChain(NamedTuple):
    """A full backup, and the changes after it in order."""

    full: BackupObject
    changes: tuple[BackupObject, ...]

    @property
    def last_revision(self) -> int:
        """The newest revision in the chain."""
        return max(backup.last for backup in (self.full, *self.changes))

    @property
    def end_time(self) -> int:
        return max(backup.time for backup in (self.full, *self.changes))


class Timeline(NamedTuple):
    """The backups of one history without gaps. Each kind is in the order of revisions."""

    cluster: int
    name: str
    fulls: tuple[BackupObject, ...]
    changes: tuple[BackupObject, ...]
    tests: tuple[BackupObject, ...]
    corruption_markers: tuple[BackupObject, ...] = ()
    """Markers for the objects that have failed a test."""
    damaged: frozenset[BackupObject] = frozenset()
    """The objects that are known to be unreadable. No restore uses them."""

    @property
    def corrupt_backups(self) -> frozenset[BackupObject]:
        """The objects that are damaged, or have failed a test."""
        marked = {
            (marker.last, marker.time, marker.sequence, marker.writer)
            for marker in self.corruption_markers
        }
        return self.damaged.union(
            backup
            for backup in self.data_backups
            if (backup.last, backup.time, backup.sequence, backup.writer) in marked
        )

    @property
    def data_backups(self) -> tuple[BackupObject, ...]:
        """All objects with data."""
        return (*self.fulls, *self.changes)

    @property
    def start_time(self) -> int:
        return min(backup.time for backup in self.data_backups)

    @property
    def end_time(self) -> int:
        """The time up to which the timeline is complete."""
        return max(backup.time for backup in self.data_backups)

    @property
    def last_sequence(self) -> int:
        return max(backup.sequence for backup in self.data_backups)

    @property
    def first_revision(self) -> int:
        return min(backup.last for backup in self.data_backups)

    @property
    def last_revision(self) -> int:
        """The newest revision in the timeline."""
        return max(backup.last for backup in self.data_backups)

    @property
    def intact_fulls(self) -> list[BackupObject]:
        return [full for full in self.fulls if full not in self.damaged]

    def cut(self, revision: float = inf, sequence: float = inf) -> Timeline:
        """Return the timeline without the data that goes beyond these numbers."""
        fulls, changes = (
            tuple(one for one in backups if one.last <= revision and one.sequence <= sequence)
            for backups in (self.fulls, self.changes)
        )
        damaged = self.damaged.intersection((*fulls, *changes))
        return self._replace(fulls=fulls, changes=changes, damaged=damaged)

    def with_damaged(self, backups: Iterable[BackupObject]) -> Timeline:
        return self._replace(damaged=self.damaged.union(backups))


def _get_extent(timeline: Timeline) -> tuple[int, bool, int, int, str]:
    """How far a timeline goes. This orders the parts of one history, and says nothing about two."""
    return (
        timeline.last_revision,
        is_complete(timeline),
        timeline.last_sequence,
        timeline.end_time,
        timeline.name,
    )


def group_into_timelines(backups: Iterable[BackupObject]) -> list[Timeline]:
    """Return the timelines that have data, in the order of `_get_extent`."""
    groups: defaultdict[tuple[int, str], list[BackupObject]] = defaultdict(list)
    for backup in backups:
        groups[backup.cluster, backup.timeline].append(backup)
    return sort_timelines(build_timeline(*key, backups) for key, backups in groups.items())


def sort_timelines(timelines: Iterable[Timeline]) -> list[Timeline]:
    return sorted((timeline for timeline in timelines if timeline.data_backups), key=_get_extent)


def exclude_future_backups(timelines: Iterable[Timeline], now: float) -> list[Timeline]:
    """Leave out backups that are dated in the future.

    Either a clock was wrong, or someone wants them to be mistaken for the newest backups.
    """

    def drop_future(backups: Sequence[BackupObject]) -> tuple[BackupObject, ...]:
        return tuple(backup for backup in backups if backup.time <= now + MAX_FUTURE_SKEW_SECONDS)

    return sort_timelines(
        timeline._replace(
            fulls=drop_future(timeline.fulls),
            changes=drop_future(timeline.changes),
            tests=drop_future(timeline.tests),
        )
        for timeline in timelines
    )


def build_timeline(cluster: int, name: str, backups: list[BackupObject]) -> Timeline:
    # Changes without a new revision follow those that end at the same revision.
    backups.sort(key=lambda backup: (backup.last, backup.after, backup.sequence, backup.time))
    fulls, changes, tests, markers = (
        tuple(backup for backup in backups if backup.kind is kind)
        for kind in (
            BackupObjectKind.FULL,
            BackupObjectKind.CHANGES,
            BackupObjectKind.TEST,
            BackupObjectKind.CORRUPTION_MARKER,
        )
    )
    damaged = frozenset(backup for backup in (*fulls, *changes) if backup.has_wrong_size)
    return Timeline(cluster, name, fulls, changes, tests, markers, damaged)


def find_restore_chain(timeline: Timeline, revision: int | None = None) -> RestoreChain:
    """Return the objects that are needed for a revision. Without one, they must cover the whole
    timeline, including any changes of leases and users after its last revision.

    Newer full backups are tried first, because they need fewer changes.

    Raises NoMatchingBackupError if no full backup is followed by all changes up to the revision.
    """
    target, fulls, last_covered = revision or timeline.last_revision, timeline.intact_fulls, 0
    lost = [one for one in timeline.damaged if one.after == one.last and not revision]
    for full in reversed(fulls):
        if full.last <= target:
            chain = follow_changes(timeline, full, target)
            if chain.last_revision >= target and not any(is_after(one, full) for one in lost):
                return chain
            last_covered = max(last_covered, chain.last_revision)
    if not fulls:
        reason = "no full backup is intact" if timeline.fulls else "the full backup is missing"
    elif not last_covered:
        reason = (
            f"revision {target} is older than the first full backup, which has revision"
            f" {fulls[0].last}"
        )
    elif last_covered >= target:
        reason = f"changes of leases or users after revision {target} cannot be read"
    else:
        later = [full.last for full in fulls if full.last > last_covered]
        suffix = f", and continue at {min(later)}" if later else ""
        reason = (
            f"revision {target} is not in the backups: they end at revision {last_covered}{suffix}"
        )
    error = NoMatchingBackupError(reason, alternative=last_covered if revision else 0)
    # The objects that come next are the ones that are in the way.
    damaged = sorted(
        timeline.damaged, key=lambda one: (one.last < last_covered, one.last, one.name)
    )
    if damaged:
        more = f" and {len(damaged) - 1} more" if len(damaged) > 1 else ""
        raise error.with_advice(f"Damaged or missing: {damaged[0].display_name}{more}")
    raise error


def is_complete(timeline: Timeline) -> bool:
    """Whether a full backup is followed by all changes up to the end of the timeline."""
    try:
        find_restore_chain(timeline)
    except NoMatchingBackupError:
        return False
    return True


def is_after(changes: BackupObject, full: BackupObject) -> bool:
    """Whether changes may have anything that a full backup lacks."""
    return (changes.last, changes.sequence) >= (full.last, full.sequence)


def follow_changes(timeline: Timeline, full: BackupObject, revision: int) -> RestoreChain:
    """Return a full backup with the changes after it, up to a revision or the first gap.

    Two members may have written the same revisions, divided differently. All of these changes are
    used, because leases and users can change without a new revision. For the same reason, damaged
    changes without revisions are a gap.
    """
    changes, last_covered = [], full.last
    for backup in timeline.changes:
        if is_after(backup, full) and backup.after <= revision:
            is_damaged = bool(timeline.damaged) and backup in timeline.damaged
            if is_damaged and backup.after == backup.last:
                break
            # Longer changes of another member may still follow, and close a gap.
            if not is_damaged and backup.after <= last_covered:
                changes.append(backup)
                last_covered = max(last_covered, backup.last)
    return RestoreChain(full, tuple(changes))


def find_last_restorable(timeline: Timeline) -> int:
    """Return the highest revision that can be restored, or 0."""
    # An older full backup needs the same changes as the newest one, and more.
    chains = (
        follow_changes(timeline, full, timeline.last_revision)
        for full in timeline.intact_fulls[-1:]
    )
    return max((chain.last_revision for chain in chains), default=0)


def find_timeline_by_revision(timelines: Sequence[Timeline], revision: int) -> Timeline:
    """Return the last timeline from which a revision can be restored. Raises
    NoMatchingBackupError."""
    for timeline in reversed(timelines):
        with suppress(NoMatchingBackupError):
            find_restore_chain(timeline, revision)
            return timeline
    nearest = next((one for one in timelines if one.last_revision >= revision), timelines[-1])
    find_restore_chain(nearest, revision)
    raise AssertionError("this has failed before")


def find_timeline_by_time(timelines: Sequence[Timeline], time: float) -> Timeline:
    """Return the timeline that was current at a time. Raises NoMatchingBackupError."""
    covering = [
        timeline for timeline in timelines if timeline.start_time <= time <= timeline.end_time
    ]
    if covering:
        return covering[-1]
    next_start = min(
        (timeline.start_time for timeline in timelines if timeline.start_time > time), default=0
    )
    before = [timeline for timeline in timelines if timeline.end_time < time]
    before.sort(key=lambda timeline: timeline.end_time)
    if not before:
        raise NoMatchingBackupError(
            f"{format_time(time)} UTC is before the first backup, which is from"
            f" {format_time(next_start)}"
        )
    if next_start:
        raise NoMatchingBackupError(
            f"the backups do not cover {format_time(time)} UTC: there is a gap from"
            f" {format_time(before[-1].end_time)} to {format_time(next_start)}",
            alternative=before[-1].last_revision,
        )
    return before[-1]
