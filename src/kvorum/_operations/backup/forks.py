"""Tell the histories of a cluster apart after it was rolled back or copied. This module does no
I/O.

Most timelines of a cluster are parts of the same history. Object names cannot tell the exceptions,
because the late upload of a lagging member looks like a rollback. So members compare the archive
with their own data, and a restore compares the revisions that two writers have both backed up.
Either finds a `Divergence`.

A copy can continue its original's timeline until one of them notices. Such a timeline is read as
*branches*, one for each writer. They are named ``TIMELINE.WRITER``.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Awaitable, Callable, Collection, Iterable, Iterator, Sequence
from math import inf

from kvorum._operations.backup.errors import CorruptBackupError
from kvorum._operations.backup.lineage import Choice, Cutoff, Divergence, Lineage
from kvorum._operations.backup.object_names import BackupObject
from kvorum._operations.backup.timelines import (
    Timeline,
    build_timeline,
    find_restore_chain,
    sort_timelines,
)

Conflict = tuple[BackupObject, BackupObject]
"""Two objects that have different writes at the same revision."""
ChecksumLoader = Callable[[BackupObject], Awaitable[dict[int, int]]]


def get_directory(name: str) -> str:
    """Return the timeline that a branch is in. A timeline's own name stays as it is."""
    return name.partition(".")[0]


def is_abandoned(name: str, abandoned: Collection[str]) -> bool:
    return name in abandoned or get_directory(name) in abandoned


async def find_conflicts(timelines: Iterable[Timeline], load: ChecksumLoader) -> list[Conflict]:
    """Compare the changes that overlap. Raises BackupError."""
    checksums: dict[BackupObject, dict[int, int]] = {}

    async def differ(first: BackupObject, second: BackupObject) -> bool:
        if first.last == second.last and first.revision_crc != second.revision_crc:
            return True
        for backup in {first, second} - checksums.keys():
            try:
                checksums[backup] = await load(backup)
            except CorruptBackupError:  # then no restore can use it
                checksums[backup] = {}
        return any(checksums[second].get(rev, crc) != crc for rev, crc in checksums[first].items())

    changes = [one for timeline in timelines for one in timeline.changes if one.after < one.last]
    conflicts, overlapping = list[Conflict](), list[BackupObject]()
    for backup in sorted(changes, key=lambda one: one.after):
        overlapping = [one for one in overlapping if one.last > backup.after]
        checksums = {one: checksums[one] for one in overlapping if one in checksums}
        others = [one for one in overlapping if one.writer != backup.writer]
        conflicts += [(one, backup) for one in others if await differ(one, backup)]
        overlapping.append(backup)
    return conflicts


def to_divergences(conflicts: Iterable[Conflict]) -> Iterator[Divergence]:
    for first, second in conflicts:
        if first.timeline == second.timeline:
            yield Divergence(*(f"{one.timeline}.{one.writer}" for one in (first, second)))
        else:
            yield Divergence(first.timeline, second.timeline)


def split_into_branches(
    timelines: Iterable[Timeline], names: Iterable[str], conflicts: Sequence[Conflict] = ()
) -> list[Timeline]:
    """Replace the timelines of the branches in ``names`` by all their branches."""
    mixed, result = {get_directory(name) for name in names if "." in name}, list[Timeline]()
    for timeline in timelines:
        if timeline.name not in mixed:
            result.append(timeline)
            continue
        for branch in _iter_branches(timeline):
            # It is not always clear which writer another one has continued.
            own = set(branch.changes)
            result.append(branch.with_damaged(b for c in conflicts if own >= {*c} for b in c))
    return sort_timelines(result)


def _iter_branches(timeline: Timeline) -> Iterator[Timeline]:
    """Yield each writer's backups, with those of the writers that it has continued."""
    starts, writers_by_end = dict[str, int](), defaultdict[int, set[str]](set)
    for backup in timeline.data_backups:
        start = backup.after or backup.last
        starts[backup.writer] = min(start, starts.get(backup.writer, start))
        writers_by_end[backup.last].add(backup.writer)
    for writer in starts:
        limits, pending = {writer: inf}, [writer]
        for current in pending:
            earlier = sorted(writers_by_end[starts[current]] - limits.keys())
            limits |= dict.fromkeys(earlier, starts[current])
            pending += earlier
        backups = [one for one in timeline.data_backups if one.last <= limits.get(one.writer, 0)]
        yield build_timeline(timeline.cluster, f"{timeline.name}.{writer}", backups)


def find_unresolved(lineage: Lineage, directories: Collection[str]) -> set[str]:
    """Return both sides of the divergences from these timelines, unless one is abandoned."""
    abandoned = lineage.choice.timelines
    return {
        name
        for pair in lineage.divergences
        if get_directory(pair.other) in directories
        if not any(is_abandoned(one, abandoned) for one in pair)
        for name in pair
    }


def find_candidates(timelines: Sequence[Timeline], unresolved: Collection[str]) -> list[Timeline]:
    """Return the timelines to choose from. One without a record may continue either history."""
    latest = timelines[-1], max(timelines, key=lambda one: one.end_time)
    return [one for one in timelines if one.name in unresolved or one in latest]


def choose_timeline(
    timelines: Sequence[Timeline], lineage: Lineage, chosen: Timeline, revision: int = 0
) -> Choice:
    """Change the lineage's choice so that restores use ``chosen``, up to ``revision`` if that is
    set. It names only the timelines that may be in the way, so the cluster can start others.

    Raises NoMatchingBackupError if that revision cannot be restored.
    """
    cutoff = Cutoff()
    if revision:
        find_restore_chain(chosen, revision)
        cutoff = Cutoff(chosen.name, revision, chosen.last_sequence)
    abandoned = {
        one.name
        for one in timelines
        if one.last_revision > chosen.first_revision or one.end_time >= chosen.start_time
    }
    directories = {get_directory(one.name) for one in timelines}
    abandoned |= find_unresolved(lineage._replace(choice=Choice()), directories)
    abandoned = abandoned.union(lineage.choice.timelines) - {
        chosen.name,
        get_directory(chosen.name),
    }
    return lineage.choice._replace(timelines=tuple(sorted(abandoned)), cutoff=cutoff)
