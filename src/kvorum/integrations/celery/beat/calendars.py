"""Computes when the entries of a schedule are due. Times are Unix times in milliseconds."""

from __future__ import annotations

import time
from datetime import UTC, datetime, timedelta, tzinfo
from typing import Any, Final
from zoneinfo import ZoneInfo

from celery import beat, schedules

from kvorum.integrations.celery.beat.cron import find_next_cron_time

DAY_SECONDS: Final = 86_400
NEVER: Final = 2**62
MAX_POLL_MS: Final = 5000
"""The longest time between two calls of a custom schedule's ``is_due``."""

_CRON_FIELDS: Final = ("minute", "hour", "day_of_week", "day_of_month", "month_of_year")
_OWN_OPTIONS: Final = ("at_least_once", "catch_up", "timezone")
_MIN_INTERVAL_SECONDS: Final = 0.001
_MIN_ROUNDED_INTERVAL_SECONDS: Final = 60
"""Celery rounds a relative interval to whole minutes or more only if it is at least this long."""


def now_ms() -> int:
    """Return the Unix time in milliseconds. Integers give the same results on every machine."""
    return time.time_ns() // 1_000_000


def encode_schedule(schedule: Any) -> Any:
    """Return the fields of a crontab, the seconds of an interval, or None for anything else."""
    if type(schedule) is schedules.crontab:
        return {field: sorted(getattr(schedule, field)) for field in _CRON_FIELDS}
    if type(schedule) is schedules.schedule:
        return schedule.seconds
    return None


class Calendar:
    """When an entry is due. This depends only on the entry and on its last recorded run, unless
    the schedule `is_polled`. Raises ValueError for an entry that cannot work."""

    def __init__(self, entry: Any) -> None:
        if not entry.task or not isinstance(entry.schedule, schedules.BaseSchedule):
            raise ValueError(f"entry {entry.name!r} needs a task and a schedule")
        self.entry = entry
        self.at_least_once = _read_at_least_once(entry)
        self.catch_up_ms = _read_catch_up_ms(entry, self.at_least_once)
        self.is_polled = not _is_predictable(entry.schedule)
        _check_entry(entry, self.is_polled)
        self.zone = _find_zone(entry)
        self.rule = self._describe_rule()
        """Stored with each run, to notice a change of the schedule."""
        self.last_run_at = 0
        self.wake_at = 0
        """When the entry is next due, or must be polled."""
        self.pending = 0
        """When a polled schedule reported that it was due, until that run is sent."""

    @property
    def celery_options(self) -> dict[str, Any]:
        """The entry's options, without those that only this scheduler knows."""
        options = self.entry.options
        return {name: value for name, value in options.items() if name not in _OWN_OPTIONS}

    @property
    def _is_cron(self) -> bool:
        return not self.is_polled and type(self.entry.schedule) is schedules.crontab

    def _describe_rule(self) -> Any:
        schedule = self.entry.schedule
        if self.is_polled:
            return f"is_due of {type(schedule).__name__}"
        if self._is_cron:
            return encode_schedule(schedule) | {"timezone": str(self.zone)}
        return encode_schedule(schedule) or type(schedule).__name__

    def validate_schedule(self) -> None:
        """Raise an exception if the schedule does not work."""
        if self.is_polled:
            self.entry.is_due()
        else:
            self.next_due_after(now_ms())

    def poll_schedule(self) -> bool:
        """Return whether the schedule is due, and set `wake_at` to the time of the next poll."""
        schedule = self.entry.schedule
        elapsed = timedelta(seconds=time.time() - self.last_run_at / 1000)
        # The schedule's clock may differ from the system's.
        is_due, seconds = schedule.is_due(_subtract(schedule.now(), elapsed))
        wait_ms = round(1000 * seconds) if isinstance(seconds, int | float) else MAX_POLL_MS
        self.wake_at = now_ms() + max(min(wait_ms, MAX_POLL_MS), 1)
        return bool(is_due)

    def next_due_after(self, time_ms: int) -> int:
        """Return the first due time after `time_ms`, or 0 for a polled schedule."""
        schedule = self.entry.schedule
        if self.is_polled:
            return 0
        if self._is_cron:
            return 1000 * find_next_cron_time(schedule, self.zone, time_ms / 1000)
        if _is_fixed_interval(schedule):
            interval: int = round(schedule.seconds * 1000)
            return time_ms + interval - (time_ms - self.last_run_at) % interval
        return _ask_with_frozen_clock(schedule, self.zone, time_ms)

    def select_due_time(self, now: int) -> int:
        """Return the oldest due time within ``catch_up``, or else the latest one."""
        if self.is_polled:
            return self.pending or now_ms() + 1  # not before the moment at which it was due
        due = self._find_recent_due_time(now)
        while due < now - self.catch_up_ms:
            next_due = self.next_due_after(due)
            if not due < next_due <= now:
                break
            due = next_due
        return due

    def _find_recent_due_time(self, now: int) -> int:
        """Look back twice as far each time, because years of missed runs are too many to list."""
        span = max(self.catch_up_ms, 1)
        while True:
            start = max(self.last_run_at, now - span)
            due = self.next_due_after(start)
            if due <= now or start == self.last_run_at:
                return due
            span *= 2

    def is_too_late(self, due: int, now: int) -> bool:
        """Return whether a run has missed Celery's ``beat_cron_starting_deadline``."""
        seconds = self.entry.app.conf.beat_cron_starting_deadline
        return bool(self._is_cron and seconds and now - due > 1000 * seconds)


def _is_predictable(schedule: Any) -> bool:
    """Whether the due times can be computed in advance. Subclasses and other clocks can change them
    in any way, so those schedules must be polled, as Celery's own scheduler does."""
    is_builtin = type(schedule) in (schedules.schedule, schedules.crontab, schedules.solar)
    is_patched = not vars(schedule).keys().isdisjoint(("is_due", "now", "remaining_estimate"))
    return is_builtin and not is_patched and schedule.nowfun is None


def _is_fixed_interval(schedule: Any) -> bool:
    if type(schedule) is not schedules.schedule:
        return False
    return not schedule.relative or bool(schedule.seconds < _MIN_ROUNDED_INTERVAL_SECONDS)


def _ask_with_frozen_clock(schedule: Any, zone: tzinfo, time_ms: int) -> int:
    frozen_time = datetime.fromtimestamp(time_ms // 1000 + 1, zone)  # or it finds the same event
    frozen = object.__new__(type(schedule))
    vars(frozen).update(vars(schedule), nowfun=lambda: frozen_time)
    remaining: timedelta | None = frozen.remaining_estimate(frozen_time)
    if remaining is None:
        return NEVER
    return 1000 * round(frozen_time.timestamp() + remaining.total_seconds())


def _subtract(moment: datetime, elapsed: timedelta) -> datetime:
    """Python's own subtraction ignores that the clocks may have changed in between."""
    if moment.tzinfo is None:
        return moment - elapsed
    return (moment.astimezone(UTC) - elapsed).astimezone(moment.tzinfo)


def _find_zone(entry: Any) -> tzinfo:
    zone: tzinfo = entry.schedule.now().tzinfo
    name = entry.options.get("timezone", getattr(zone, "zone", None))  # pytz has a `zone`
    return ZoneInfo(name) if name else zone


def _read_at_least_once(entry: Any) -> bool:
    value = entry.options.get("at_least_once", False)
    if value not in (True, False):
        raise ValueError(f"at_least_once of {entry.name!r} must be True or False")
    return bool(value)


def _read_catch_up_ms(entry: Any, at_least_once: bool) -> int:
    seconds = entry.options.get("catch_up", DAY_SECONDS if at_least_once else 0)
    if not isinstance(seconds, int | float) or seconds < 0:
        raise ValueError(f"catch_up of {entry.name!r} must be seconds, not {seconds!r}")
    return int(1000 * seconds)


def _check_entry(entry: Any, is_polled: bool) -> None:
    for option, reason in sorted(_explain_unusable_options(entry, is_polled).items()):
        if option in entry.options:
            raise ValueError(f"{entry.name!r} cannot have the option {option}: {reason}")
    if "due" in (entry.options.get("headers") or {}):
        raise ValueError(f"{entry.name!r} cannot have the header due: the scheduler sets it")
    if type(entry).is_due is not beat.ScheduleEntry.is_due:
        raise ValueError(f"override is_due in the schedule of {entry.name!r}, not in its entry")
    is_interval = not is_polled and type(entry.schedule) is schedules.schedule
    if is_interval and entry.schedule.seconds < _MIN_INTERVAL_SECONDS:
        raise ValueError(
            f"the interval of {entry.name!r} must be at least {_MIN_INTERVAL_SECONDS} seconds"
        )


def _explain_unusable_options(entry: Any, is_polled: bool) -> dict[str, str]:
    reasons = {"task_id": "each run has its own ID"}
    if entry.options.get("retry") or "retry_policy" in entry.options:
        reasons["retry"] = reasons["retry_policy"] = "use at_least_once instead"
    if is_polled:
        reasons["catch_up"] = reasons["timezone"] = "its schedule decides when it runs"
    elif type(entry.schedule) is schedules.schedule and not entry.schedule.relative:
        reasons["timezone"] = "an interval has no time zone"
    return reasons
