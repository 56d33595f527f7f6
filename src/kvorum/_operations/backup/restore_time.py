"""Parse the time to restore, and find the revision that was current then."""

from __future__ import annotations

import re
from collections.abc import Awaitable, Callable
from datetime import UTC, datetime, timedelta
from datetime import time as time_of_day
from typing import Final

from kvorum._operations.backup.errors import BackupError, NoMatchingBackupError
from kvorum._operations.backup.increment_codec import find_revision_at_time
from kvorum._operations.backup.object_names import BackupObject, format_time
from kvorum._operations.backup.timelines import (
    Timeline,
)
from kvorum._wire.pb import backuppb as pb

IDLE_BACKUP_INTERVAL_SECONDS: Final = 3600
"""Seconds after which changes are written even if there are none. This shows that the cluster is
idle, and that backups have not stopped."""
_MAX_CLOCK_SKEW_SECONDS: Final = 10
"""Maximum difference between the members' clocks, in seconds."""

IncrementLoader = Callable[[BackupObject], Awaitable[pb.Increment]]


def parse_revision_or_time(text: str, now: datetime) -> int | datetime:
    """Parse a revision, or a time, which is in UTC unless it has an offset. Raises BackupError for
    anything else, and for a time in the future, which is probably a local time."""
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
    iso = re.sub(r"(^| )(\d:)", r"\g<1>0\2", text.removesuffix(" UTC"))  # 9:30 is 09:30
    try:
        if re.match(r"\d\d:", iso):
            clock = time_of_day.fromisoformat(iso)
            time = datetime.combine(now.astimezone(clock.tzinfo or UTC), clock)
        else:
            time = datetime.fromisoformat(iso)
    except ValueError:
        raise BackupError(
            f'"{text}" is neither a revision nor a time such as "2026-12-20 10:41:05" (in UTC) or'
            ' "2026-12-20T11:41:05+01:00"'
        ) from None
    return time.replace(tzinfo=time.tzinfo or UTC)


async def find_revision_at(timeline: Timeline, time: float, load: IncrementLoader) -> int:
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
        f" {last_missing} are missing",
        alternative=revision,
    )
