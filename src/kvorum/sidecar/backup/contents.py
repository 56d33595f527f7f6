"""Describe the contents of an archive, for the dashboard and the tools."""

from __future__ import annotations

from bisect import bisect_left
from itertools import accumulate
from typing import Final

from kvorum.common.pb import insightpb as pb
from kvorum.sidecar.backup.listing import Listing
from kvorum.sidecar.backup.timelines import Timeline, following, present, timelines

MAX_UNSIGNED: Final = 1000
"""Maximum number of unsigned timelines and full backups to show. Anyone with write access can add
more."""


def contents_of(listing: Listing, now: float) -> list[pb.BackupTimeline]:
    """Return the timelines of a cluster, newest first, followed by unsigned ones. Backups dated in
    the future are left out."""
    signed, unsigned = (
        reversed(present(timelines(backups), now))
        for backups in (listing.trusted, listing.unsigned)
    )
    found, left = [_described(line) for line in signed], MAX_UNSIGNED
    for line in unsigned:
        left -= 1 + len(line.fulls)
        if left < 0:
            break
        described = _described(line)
        described.unsigned = True
        found.append(described)
    return found


def _described(timeline: Timeline) -> pb.BackupTimeline:
    lasts = [one.last for one in timeline.changes]
    sizes = [0, *accumulate(one.size for one in timeline.changes)]
    damaged = timeline.damaged
    found = pb.BackupTimeline(
        name=timeline.name,
        ended=timeline.ended * 1000,
        last=timeline.last,
        changes=len(timeline.changes),
        changes_size=sizes[-1],
    )
    usable = timeline.without(damaged)
    if usable.fulls:
        begun, ended, found.last = _restorable(usable)
        found.begun, found.ended = begun * 1000, ended * 1000
        found.broken = found.last < timeline.last
    tests, end = list(timeline.tests), len(lasts)
    for full in reversed(timeline.fulls):
        described = found.fulls.add(
            name=full.name,
            time=full.time * 1000,
            revision=full.last,
            size=full.size,
            damaged=full in damaged,
        )
        begin = bisect_left(lasts, full.last)
        described.changes_size = sizes[end] - sizes[begin]
        # A test covers the newest full backup before it, and the changes after that backup. Full
        # backups are dated one second ahead.
        own = {one for one in tests if one.last >= full.last and one.time + 1 >= full.time}
        if own and not described.damaged:
            described.tested = max(one.time for one in own) * 1000
        tests, end = [one for one in tests if one not in own], begin
    return found


def _restorable(timeline: Timeline) -> tuple[int, int, int]:
    """Return the start, the end and the last revision of the newest period in which any moment can
    be restored. It starts with a full backup, and no changes are missing from it. Of older periods,
    only full backups may have been kept."""
    newest = timeline.fulls[-1]
    later = list(following(newest, timeline.changes, timeline.last))
    last = max(one.last for one in (newest, *later))
    reached = last
    for one in reversed(timeline.changes):
        if one.last < reached:
            break
        if one.last <= last:
            reached = min(reached, one.after)
    begun = min((one.time for one in timeline.fulls if one.last >= reached), default=newest.time)
    return begun, max(one.time for one in (newest, *later)), last
