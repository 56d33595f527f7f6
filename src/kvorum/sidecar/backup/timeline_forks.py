"""Decide between the timelines of one cluster that was rolled back or copied. This module does no
I/O.

Most timelines of a cluster are parts of the same history. Object names cannot tell the exceptions,
because the late upload of a lagging member looks like a rollback. So members compare the archive
with their own data, and record each `lineage.Divergence`.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence

from kvorum.sidecar.backup.lineage import (
    Divergence,
    Lineage,
    TimelineChoice,
    find_abandoned_timelines,
)
from kvorum.sidecar.backup.timelines import Timeline


def find_timeline_lines(timelines: Iterable[Timeline], lineage: Lineage) -> list[Timeline]:
    """Return the timeline to restore or, after a fork, those to choose from. The list is empty if
    there is no full backup."""
    abandoned = find_abandoned_timelines(lineage)
    # The first changes of a timeline are stored a few seconds before its full backup.
    ranked = sorted(
        (one for one in timelines if one.fulls and one.name not in abandoned), key=_rank
    )
    names = {one.name for one in ranked}
    divergences = [pair for pair in lineage.divergences if names.issuperset(pair)]
    if not divergences:
        return ranked[-1:]
    # Timelines that conflict with the same others are one line, which ends in the highest of them.
    ends = {_find_conflicting(one.name, divergences): one for one in ranked}
    # A timeline without any record may still continue one of the lines.
    latest = ranked[-1], max(ranked, key=lambda one: one.end_time)
    return [one for conflicting, one in ends.items() if conflicting or one in latest]


def record_timeline_choice(
    timelines: Sequence[Timeline], lineage: Lineage, chosen: Timeline
) -> TimelineChoice:
    """Return the record that makes restores use ``chosen``. It names only the timelines that are in
    the way, so the cluster is free to start others."""
    abandoned = {one.name for one in timelines if one.fulls and _rank(one) > _rank(chosen)}
    abandoned |= _find_conflicting(chosen.name, lineage.divergences)
    abandoned.update(*find_unresolved(lineage.divergences, abandoned))
    numbers = [one.number for one in lineage.timeline_choices if one.cluster == chosen.cluster]
    return TimelineChoice(chosen.cluster, max(numbers, default=0) + 1, tuple(sorted(abandoned)))


def find_unresolved(
    divergences: Iterable[Divergence], abandoned: Collection[str]
) -> list[Divergence]:
    """Return the divergences of which neither side is abandoned."""
    return [pair for pair in divergences if not any(name in abandoned for name in pair)]


def _find_conflicting(name: str, divergences: Iterable[Divergence]) -> frozenset[str]:
    return frozenset(other for pair in divergences if name in pair for other in pair) - {name}


def _rank(timeline: Timeline) -> tuple[int, int, str]:
    return timeline.last_revision, timeline.end_time, timeline.name
