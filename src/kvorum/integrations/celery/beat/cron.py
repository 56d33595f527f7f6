"""Finds the times that match a crontab, also on the days on which the clocks change."""

from __future__ import annotations

from collections.abc import Iterator
from datetime import datetime, timedelta, tzinfo
from typing import Any, Final

_HOUR_SECONDS: Final = 3600
_MAX_CLOCK_JUMP_SECONDS: Final = 2 * _HOUR_SECONDS
_MAX_SEARCH_STEPS: Final = 366 * 40
"""Within 40 years, every date falls on every weekday. A day that does not match takes one step."""


def find_next_cron_time(cron: Any, zone: tzinfo, after: float) -> int:
    """Return the first matching Unix time after `after`. Raises ValueError if there is none."""
    # Around a jump of the clocks, local times are not in order, so the search is wider at each end.
    start = datetime.fromtimestamp(after - _MAX_CLOCK_JUMP_SECONDS, zone)
    hour = start.replace(second=0, microsecond=0)
    matches: list[float] = []
    for _ in range(_MAX_SEARCH_STEPS):
        if matches and hour.timestamp() > min(matches) + _MAX_CLOCK_JUMP_SECONDS + _HOUR_SECONDS:
            return int(min(matches))
        if not _matches_day(cron, hour):
            hour = hour.replace(hour=23)
        elif hour.hour in cron.hour:
            matches.extend(_find_times_in_hour(cron, hour, after))
        hour += timedelta(hours=1)
    raise ValueError(f"{cron} is never due")


def _matches_day(cron: Any, day: datetime) -> bool:
    return (
        day.month in cron.month_of_year
        and day.day in cron.day_of_month
        and day.isoweekday() % 7 in cron.day_of_week
    )


def _find_times_in_hour(cron: Any, hour: datetime, after: float) -> Iterator[float]:
    """A local time that occurs twice counts once, unless the crontab matches every hour."""
    is_hourly = len(cron.hour) == 24
    for minute in cron.minute:
        first = hour.replace(minute=minute, fold=0).timestamp()
        repeated = hour.replace(minute=minute, fold=1).timestamp()
        if first > after:
            yield first
        elif is_hourly and repeated > after:
            yield repeated
