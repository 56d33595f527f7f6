"""Decide which backups to keep, by rules such as ``2d,30daily,12monthly``."""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable, Iterator, Sequence
from datetime import UTC, datetime
from math import inf
from typing import Final, NamedTuple

from kvorum._operations.backup.listing import BackupListing
from kvorum._operations.backup.object_names import BackupObject, BackupObjectKind
from kvorum._operations.backup.signing import NO_KEY
from kvorum._operations.backup.timelines import (
    Timeline,
    exclude_future_backups,
    group_into_timelines,
    is_after,
)

DAY_SECONDS: Final = 86400
_DURATION_RULE: Final = re.compile(r"(\d{1,6})([hdw])", re.ASCII)
_PERIODIC_RULE: Final = re.compile(r"(\d{1,6})(daily|weekly|monthly)", re.ASCII)
_SECONDS_PER_UNIT: Final = {"h": 3600, "d": DAY_SECONDS, "w": 7 * DAY_SECONDS}
# Weeks use %G, the ISO year. With %Y, the week around New Year would count twice.
_PERIOD_FORMATS: Final = {"daily": "%Y%m%d", "weekly": "%G%V", "monthly": "%Y%m"}


class RetentionPolicy(NamedTuple):
    """Which backups to keep.

    Everything from the last ``keep_all_seconds`` is kept. Beyond that, ``periodic`` specifies for
    how many days, weeks or months the first full backup of each is kept.
    """

    keep_all_seconds: int
    periodic: tuple[tuple[int, str], ...]


def parse_retention_policy(text: str) -> RetentionPolicy | None:
    """Parse ``--backup-keep``. Return None for an empty string, which means that nothing is ever
    deleted. Raises ValueError with a user-facing message."""
    if not text:
        return None
    keep_all_seconds, periodic = 0, list[tuple[int, str]]()
    for part in text.replace(" ", "").split(","):
        if match := _DURATION_RULE.fullmatch(part):
            keep_all_seconds = max(keep_all_seconds, int(match[1]) * _SECONDS_PER_UNIT[match[2]])
        elif match := _PERIODIC_RULE.fullmatch(part):
            periodic.append((int(match[1]), _PERIOD_FORMATS[match[2]]))
        else:
            raise ValueError(
                f'invalid rule "{part}": expected something like 12h, 2d, 30daily, 8weekly or'
                " 12monthly"
            )
    if not keep_all_seconds:
        raise ValueError("specify how long to keep everything, such as 2d")
    return RetentionPolicy(keep_all_seconds, tuple(periodic))


def find_expired_backups(
    timelines: Sequence[Timeline], policy: RetentionPolicy, now: float, key: str = NO_KEY
) -> list[BackupObject]:
    """Return the data backups that the rules do not keep, oldest first.

    ``timelines`` are those of one line of history, the current one last, and ``key`` is the
    current key. Backups dated in the future are ignored: they are not deleted, and do not count.
    """
    current, timelines = timelines[-1].name, exclude_future_backups(timelines, now)
    cutoff, retained = now - policy.keep_all_seconds, set[BackupObject]()
    # A corrupt backup must not displace an intact one, nor one with an earlier key, which somebody
    # else may have, one with the current key. So the rules also apply to the others alone.
    corrupt = {backup for timeline in timelines for backup in timeline.corrupt_backups}
    backups = [backup for timeline in timelines for backup in timeline.data_backups]
    intact = [backup for backup in backups if backup not in corrupt]
    for subset in (backups, intact, [backup for backup in intact if backup.signer == key]):
        retained.update(_select_first_full_per_period(subset, policy))
        for timeline in group_into_timelines(subset):
            # If backups stopped long ago, the last ones are more valuable than ever.
            if timeline.end_time > cutoff or timeline.name == current:
                retained.update(_select_needed_since_cutoff(timeline, cutoff))
    return sorted((one for one in backups if one not in retained), key=lambda one: one.time)


def _select_needed_since_cutoff(timeline: Timeline, cutoff: float) -> Iterator[BackupObject]:
    """Return what is needed to restore any time after ``cutoff``: the last full backup before it,
    and everything since."""
    before = [backup for backup in timeline.fulls if backup.time <= cutoff]
    return (one for one in timeline.data_backups if not before or is_after(one, before[-1]))


def _select_first_full_per_period(
    backups: Iterable[BackupObject], policy: RetentionPolicy
) -> Iterator[BackupObject]:
    """Return the first full backup of each of the last days, weeks or months that have one."""
    fulls = [backup for backup in backups if backup.kind is BackupObjectKind.FULL]
    fulls.sort(key=lambda backup: (backup.time, backup.name))
    for count, period in policy.periodic:
        first_by_period: dict[str, BackupObject] = {}
        for full in fulls:
            first_by_period.setdefault(f"{datetime.fromtimestamp(full.time, UTC):{period}}", full)
        # With a count of 0, the slice would return all of them.
        yield from list(first_by_period.values())[-count:] if count else ()


def find_expired_markers(
    listing: BackupListing, expired: Collection[BackupObject]
) -> list[BackupObject]:
    """Return the markers that say nothing about the remaining backups of their timeline."""
    kept = [backup for backup in listing.trusted if backup.has_data and backup not in expired]
    times = {(backup.timeline, backup.time) for backup in kept}
    starts = dict(sorted(times, reverse=True))
    others = {backup.timeline for backup in listing.untrusted}
    return [
        marker
        for marker in (*listing.trusted, *listing.untrusted_markers)
        if not marker.has_data and marker.timeline not in others
        # A full backup may be dated a second after its test has started.
        if marker.time + 1 < starts.get(marker.timeline, inf)
    ]
