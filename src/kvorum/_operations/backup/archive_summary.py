"""Describe the contents of an archive, for the dashboard and the tools."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Callable
from contextlib import suppress
from itertools import accumulate
from pathlib import Path
from typing import Final

from kvorum._operations.backup.advice import Advice, Caller
from kvorum._operations.backup.archive import Archive
from kvorum._operations.backup.catalog import list_public_keys, read_catalog
from kvorum._operations.backup.errors import BackupError
from kvorum._operations.backup.forks import is_abandoned
from kvorum._operations.backup.history import History
from kvorum._operations.backup.lineage import find_lines
from kvorum._operations.backup.listing import BackupListing
from kvorum._operations.backup.signing import NO_KEY
from kvorum._operations.backup.timelines import (
    Timeline,
    exclude_future_backups,
    follow_changes,
    group_into_timelines,
    is_complete,
)
from kvorum._wire.pb import insightpb as pb

_MAX_UNTRUSTED_SHOWN: Final = 100
"""Anyone with write access can add more timelines."""


def summarize_timelines(listing: BackupListing, now: float) -> list[pb.BackupTimeline]:
    """Return the timelines of a cluster, newest first, followed by the ends of untrusted ones.
    Backups dated in the future are left out."""
    trusted, untrusted = (
        sorted(
            exclude_future_backups(group_into_timelines(backups), now),
            key=lambda timeline: (timeline.last_sequence, timeline.end_time),
            reverse=True,
        )
        for backups in (listing.trusted + listing.untrusted_markers, listing.untrusted)
    )
    return [
        *map(_summarize_timeline, trusted),
        *map(_summarize_end, untrusted[:_MAX_UNTRUSTED_SHOWN]),
    ]


async def summarize_archive(
    archive: Archive, directory: Path, now: float, warn: Callable[[str], object] = lambda _: None
) -> list[pb.BackupTimeline]:
    """Return the timelines of all clusters, line by line, with any key that the archive has.
    ``directory`` is for downloads. Raises BackupError."""
    catalog = await read_catalog([archive], {NO_KEY, *await list_public_keys([archive])})
    if foreign := catalog.describe_foreign():
        warn(f"the list is incomplete, because {foreign}")
    lines = find_lines(catalog.clusters, catalog.choice, has_key=False)
    advice, summaries = Advice([archive], catalog, Caller.TOOL), list[pb.BackupTimeline]()
    ends = {id: line.id for line in lines for id in line.family} | {one.id: one.id for one in lines}
    clusters = sorted(catalog.clusters, key=lambda one: ends.get(one.id, 0))
    for cluster in reversed(clusters):
        history = History(advice, cluster.id, directory)
        with suppress(BackupError):  # encrypted backups cannot be compared
            await history.compare(with_abandoned=True)
        candidates = {one.name for one in history.find_candidates()}
        trusted = history.list_branches()
        for timeline in reversed(history.list_branches(with_untrusted=True)):
            if cluster.id not in ends or is_abandoned(timeline.name, catalog.choice.timelines):
                status = "abandoned"
            elif ends[cluster.id] != cluster.id:
                status = f"an ancestor of cluster {ends[cluster.id]:x}"
            elif len(lines) > 1 or timeline.name in candidates:
                status = "one of several lines of history"
            elif "." in timeline.name and (candidates or timeline != trusted[-1]):
                continue
            else:
                status = "part of the current line of history"
            is_trusted = timeline in trusted
            for shown in exclude_future_backups([timeline], now):
                summary = _summarize_timeline(shown) if is_trusted else _summarize_end(shown)
                summary.cluster, summary.status = f"{cluster.id:x}", status
                summaries.append(summary)
    return summaries


def _summarize_end(timeline: Timeline) -> pb.BackupTimeline:
    ended, last = timeline.end_time * 1000, timeline.last_revision
    return pb.BackupTimeline(name=timeline.name, ended=ended, last=last, unsigned=True)


def _summarize_timeline(timeline: Timeline) -> pb.BackupTimeline:
    last_revisions = [backup.last for backup in timeline.changes]
    sizes = [0, *accumulate(backup.size for backup in timeline.changes)]
    corrupt = timeline.corrupt_backups
    summary = pb.BackupTimeline(
        name=timeline.name,
        ended=timeline.end_time * 1000,
        last=timeline.last_revision,
        changes=len(timeline.changes),
        changes_size=sizes[-1],
        keys=sorted({backup.signer for backup in timeline.data_backups} - {NO_KEY}),
    )
    usable = timeline.with_damaged(corrupt)
    if usable.intact_fulls:
        start_time, end_time, summary.last = _find_restorable_window(usable)
        summary.begun, summary.ended = start_time * 1000, end_time * 1000
        summary.broken = not is_complete(usable)
    tests, end = list(timeline.tests), len(last_revisions)
    for full in reversed(timeline.fulls):
        full_summary = summary.fulls.add(
            name=full.name,
            time=full.time * 1000,
            revision=full.last,
            size=full.size,
            damaged=full in corrupt,
        )
        start = bisect_left(last_revisions, full.last)
        full_summary.changes_size = sizes[end] - sizes[start]
        # A test covers the newest full backup before it, and the changes after that backup. A full
        # backup may be dated a second after it started.
        covering = {test for test in tests if test.last >= full.last and test.time + 1 >= full.time}
        if covering and not full_summary.damaged:
            full_summary.tested = max(test.time for test in covering) * 1000
        tests, end = [test for test in tests if test not in covering], start
    return summary


def _find_restorable_window(timeline: Timeline) -> tuple[int, int, int]:
    """Return the start, the end and the last revision of the newest period in which any point in
    time can be restored. It starts with a full backup, and no changes are missing from it. Of older
    periods, only full backups may have been kept."""
    fulls = timeline.intact_fulls
    chain = follow_changes(timeline, fulls[-1], timeline.last_revision)
    earliest = last = chain.last_revision
    for backup in reversed(timeline.changes):
        if backup.last > last:
            continue
        is_damaged = backup in timeline.damaged
        if backup.last < earliest:
            break
        if is_damaged and backup.after == backup.last < last:
            fulls = [full for full in fulls[:-1] if full.last > backup.last] + fulls[-1:]
            break
        if not is_damaged:
            earliest = min(earliest, backup.after)
    start_time = min(full.time for full in fulls if full.last >= earliest or full is chain.full)
    return start_time, chain.end_time, last
