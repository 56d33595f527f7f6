"""Computes when the entries of a schedule are due."""

from __future__ import annotations

import time
from datetime import UTC, datetime, timedelta
from typing import Any, Final
from zoneinfo import ZoneInfo

from celery import beat, schedules

DAY_SECONDS: Final = 86_400
NEVER: Final = 2**62
_CRON_FIELDS: Final = ("minute", "hour", "day_of_week", "day_of_month", "month_of_year")
MAX_POLL_MS: Final = 5000
"""The longest time between two calls of a custom schedule's ``is_due``."""


def now_ms() -> int:
    """Return the Unix time in milliseconds. Integers give the same results on every machine."""
    return time.time_ns() // 1_000_000


def _is_schedule_predictable(schedule: Any) -> bool:
    """Whether the due times can be computed in advance. Subclasses and other clocks can change them
    in any way, so those schedules must be polled, as Celery's own scheduler does."""
    is_builtin = type(schedule) in (schedules.schedule, schedules.crontab, schedules.solar)
    is_patched = not vars(schedule).keys().isdisjoint(("is_due", "now", "remaining_estimate"))
    return is_builtin and not is_patched and schedule.nowfun is None


def encode_schedule(schedule: Any) -> Any:
    if type(schedule) is schedules.crontab:
        return {field: sorted(getattr(schedule, field)) for field in _CRON_FIELDS}
    return schedule.seconds if type(schedule) is schedules.schedule else None


class Calendar:
    """When an entry is due. This depends only on the entry and on its last recorded run, unless
    the schedule `is_polled`."""

    last_run_at = wake_at = 0
    pending = 0
    """When a polled at-least-once schedule reported that it was due, until that run is sent."""
    guards: list[Any]

    def __init__(self, entry: Any) -> None:
        self.entry, self.options = entry, dict(entry.options)
        self.at_least_once = self.options.pop("at_least_once", False)
        catch_up = self.options.pop("catch_up", DAY_SECONDS if self.at_least_once else 0)
        if not isinstance(catch_up, int | float) or catch_up < 0:
            raise ValueError(f"catch_up of {entry.name!r} must be seconds, not {catch_up!r}")
        if self.at_least_once not in (True, False):
            raise ValueError(f"at_least_once of {entry.name!r} must be True or False")
        self.catch_up = int(1000 * catch_up)
        if not entry.task or not isinstance(entry.schedule, schedules.BaseSchedule):
            raise ValueError(f"entry {entry.name!r} needs a task and a schedule")
        self.is_polled = not _is_schedule_predictable(entry.schedule)
        self._reject_unusable_options()
        zone = entry.schedule.now().tzinfo
        name = self.options.pop("timezone", getattr(zone, "zone", None))  # pytz has a `zone`
        self.zone = ZoneInfo(name) if name else zone
        self.rule, self.deadline = encode_schedule(entry.schedule), NEVER
        if self.is_polled:
            self.rule = f"is_due of {type(entry.schedule).__name__}"
        elif isinstance(self.rule, dict):
            self.rule["timezone"] = str(self.zone)
            self.deadline = 1000 * (entry.app.conf.beat_cron_starting_deadline or NEVER)
        elif self.rule is None:
            self.rule = type(entry.schedule).__name__
        elif not self.rule >= 0.001:
            raise ValueError(f"the interval of {entry.name!r} must be at least 0.001 seconds")

    def _reject_unusable_options(self) -> None:
        entry, reasons = self.entry, {"task_id": "each run has its own ID"}
        if entry.options.get("retry") or "retry_policy" in entry.options:
            reasons |= dict.fromkeys(("retry", "retry_policy"), "use at_least_once instead")
        if self.is_polled:
            reasons |= dict.fromkeys(("catch_up", "timezone"), "its schedule decides when it runs")
        elif type(entry.schedule) is schedules.schedule and not entry.schedule.relative:
            reasons["timezone"] = "an interval has no time zone"
        for option in sorted(reasons.keys() & entry.options):
            raise ValueError(f"{entry.name!r} cannot have the option {option}: {reasons[option]}")
        if "due" in (entry.options.get("headers") or {}):
            raise ValueError(f"{entry.name!r} cannot have the header due: the scheduler sets it")
        if type(entry).is_due is not beat.ScheduleEntry.is_due:
            raise ValueError(f"override is_due in the schedule of {entry.name!r}, not in its entry")

    def validate_schedule(self) -> None:
        """Raise an exception if the schedule does not work."""
        if self.is_polled:
            self.entry.is_due()
        else:
            self.next_due_after(now_ms())

    def poll_schedule(self) -> bool:
        """Return whether the schedule is due, and set `wake_at` to the time of the next poll."""
        schedule, elapsed = (
            self.entry.schedule,
            timedelta(seconds=time.time() - self.last_run_at / 1000),
        )
        now = schedule.now()  # its clock may differ from the system's
        last = (
            (now.astimezone(UTC) - elapsed).astimezone(now.tzinfo) if now.tzinfo else now - elapsed
        )
        is_due, seconds = schedule.is_due(last)
        wait = round(1000 * seconds) if isinstance(seconds, int | float) else MAX_POLL_MS
        self.wake_at = now_ms() + max(min(wait, MAX_POLL_MS), 1)
        return bool(is_due)

    def next_due_after(self, time_ms: int) -> int:
        """Return the first due time after `time_ms`, or for a polled schedule, when to poll it."""
        schedule = self.entry.schedule
        if self.is_polled:
            return 0
        if isinstance(self.rule, dict):
            return self._find_next_cron_time(time_ms / 1000)
        if isinstance(self.rule, float) and not (schedule.relative and self.rule >= 60):
            interval: int = round(self.rule * 1000)
            return time_ms + interval - (time_ms - self.last_run_at) % interval
        # Query other schedules with a frozen clock, set late enough not to get the same event.
        frozen_time = datetime.fromtimestamp(time_ms // 1000 + 1, self.zone)
        frozen = object.__new__(type(schedule))
        vars(frozen).update(vars(schedule), nowfun=lambda: frozen_time)
        remaining = frozen.remaining_estimate(frozen_time)
        return (
            NEVER
            if remaining is None
            else 1000 * round(frozen_time.timestamp() + remaining.total_seconds())
        )

    def _find_next_cron_time(self, timestamp: float) -> int:
        cron, earliest = self.entry.schedule, NEVER
        # Clocks jump by up to 2 hours. Within 40 years, every date falls on every weekday.
        local_time = datetime.fromtimestamp(timestamp - 7200, self.zone).replace(
            second=0, microsecond=0
        )
        for _ in range(366 * 40):
            if local_time.timestamp() > earliest + 10_800:
                return 1000 * earliest
            if not (
                local_time.month in cron.month_of_year
                and local_time.day in cron.day_of_month
                and local_time.isoweekday() % 7 in cron.day_of_week
            ):
                local_time = local_time.replace(hour=23)
            elif local_time.hour in cron.hour:
                for minute in cron.minute:
                    first, repeated = (
                        local_time.replace(minute=minute, fold=f).timestamp() for f in (0, 1)
                    )
                    if first <= timestamp < repeated and len(cron.hour) == 24:
                        first = repeated
                    earliest = min(earliest, int(first)) if first > timestamp else earliest
            local_time += timedelta(hours=1)
        raise ValueError(f"{cron} is never due")

    def select_due_time(self, now: int) -> int:
        """Return the oldest due time within `catch_up`, or else the latest one."""
        if self.is_polled:
            return self.pending or now_ms() + 1  # not before the moment at which it was due
        span = max(self.catch_up, 1)
        while (
            due := self.next_due_after(max(self.last_run_at, now - span))
        ) > now and now - span > self.last_run_at:
            span *= 2
        while due < now - self.catch_up and due < (next_due := self.next_due_after(due)) <= now:
            due = next_due
        return due
