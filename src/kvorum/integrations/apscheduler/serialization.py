"""Converts jobs and their triggers to JSON and back. No pickle is ever stored."""

import asyncio
import json
from collections.abc import Iterator, Sequence
from contextlib import suppress
from datetime import UTC, date, datetime, timedelta, timezone, tzinfo
from functools import wraps
from importlib import import_module
from inspect import isfunction
from logging import Logger
from typing import Any
from urllib.parse import unquote
from zoneinfo import ZoneInfo

from apscheduler.job import Job
from apscheduler.triggers import calendarinterval, combining, cron, interval
from apscheduler.triggers.date import DateTrigger
from apscheduler.util import ref_to_obj

from kvorum import Entry
from kvorum.integrations._scheduler_utils import check_json_round_trip

_TRIGGER_TYPES = {
    "date": DateTrigger,
    "interval": interval.IntervalTrigger,
    "cron": cron.CronTrigger,
    "calendarinterval": calendarinterval.CalendarIntervalTrigger,
    "and": combining.AndTrigger,
    "or": combining.OrTrigger,
}
MAX_RUNS_PER_CLAIM = 1000  # so that one job cannot stall the others
NEXT_RUN_TIME = "next_run_time"
STORED_JOBS = "the job store"  # how errors refer to all of its keys
_SIMPLE_FIELDS = (
    "args",
    "kwargs",
    "name",
    "executor",
    "misfire_grace_time",
    "coalesce",
    "max_instances",
)


class StoredJob(Job):  # type: ignore[misc]
    func: Any
    done = is_interrupted = False
    idle_since = 0.0

    def _get_run_times(self, now: datetime) -> Any:
        return self.times

    def track_cancellation(self) -> None:
        """Set `is_interrupted` if the task of a coroutine job is cancelled. APScheduler reports
        that like a CancelledError from one of the job's own tasks, which is just an error."""
        function = self.func

        @wraps(function)
        async def run(*args: Any, **kwargs: Any) -> Any:
            try:
                return await function(*args, **kwargs)
            except asyncio.CancelledError:
                task = asyncio.current_task()
                self.is_interrupted |= task is not None and task.cancelling() > 0
                raise

        self.func = run


class _IterationLimitedTriggerList(list[Any]):
    """The parts of a combined trigger. AndTrigger would loop forever if they do not agree."""

    iterations_left = 5 * MAX_RUNS_PER_CLAIM

    def __iter__(self) -> Iterator[Any]:
        self.iterations_left -= 1
        if self.iterations_left < 0:
            raise ValueError("the triggers do not agree on a time")
        return super().__iter__()


class JobSerializer:
    """Converts the jobs of one store, which may only call the functions in ``allow``."""

    def __init__(self, scheduler: Any, alias: str, allow: Sequence[str], logger: Logger) -> None:
        self._scheduler, self._alias, self._allow, self._logger = scheduler, alias, allow, logger

    def _resolve_allowed_function(self, ref: str) -> Any:
        module, _, name = ref.partition(":")
        if name and ref in self._allow:
            return ref_to_obj(ref)
        function = module in self._allow and vars(import_module(module)).get(name)
        if isfunction(function) and function.__module__ == module:
            return function
        raise ValueError(f"{ref} is not allowed: add it to the job store's allow list")

    def serialize(self, job: Any) -> dict[str, Any]:
        state = job.__getstate__()
        arguments = {"args": list(state["args"]), "kwargs": dict(job.kwargs)}
        try:
            check_json_round_trip(arguments)
        except TypeError as error:
            raise TypeError(f"the arguments of job {job.id!r} are not JSON: {error}") from None
        if self._resolve_allowed_function(job.func_ref) != job.func:
            raise ValueError(
                f"job {job.id!r} would call {job.func_ref}, which is not the function that was"
                " passed: define wrappers at the top level of a module, under their own name"
            )
        del state["id"], state["version"]
        state["sent_at"] = datetime.now(UTC)  # shows other schedulers how long the store took
        return dict(
            json.loads(to_json(state | arguments | {"trigger": _serialize_trigger(job.trigger)}))
        )

    def deserialize(self, entry: Entry) -> Any:
        try:
            state = entry.json()
            job = StoredJob(
                self._scheduler,
                id=unquote(entry.key.split("/")[1]),
                func=self._resolve_allowed_function(state["func"]),
                trigger=_deserialize_trigger(**state["trigger"]),
                **{name: state[name] for name in _SIMPLE_FIELDS},
            )
            job.func_ref, job._jobstore_alias, job.stored = state["func"], self._alias, entry.json()
            job.next_run_time, job.last = (
                parse_time(state[NEXT_RUN_TIME]),
                parse_time(state.get("last")),
            )
            job.sent_at = parse_time(state.get("sent_at"))
        except Exception as error:
            self._logger.error("skipping %s: %r", entry.key, error)
            return None
        return job


def parse_time(text: str | None) -> Any:
    """Parse a time, and keep its offset, because calendar intervals continue from its date."""
    parsed = None if text is None else datetime.fromisoformat(text)
    if parsed is not None and parsed.tzinfo is None:
        raise ValueError(f"{text} has no time zone")
    return parsed


def get_due_timestamp(job: Any) -> float:
    return float(job.next_run_time.timestamp() if job.next_run_time else "inf")


def to_json(state: object) -> str:
    return json.dumps(state, default=_serialize_date_or_zone)


def _serialize_date_or_zone(value: Any) -> Any:
    if isinstance(value, date):
        return value.isoformat()
    if not isinstance(value, tzinfo):
        raise TypeError(f"cannot store {value!r}")
    if name := _get_zone_name(value):
        return name
    if (offset := value.utcoffset(None)) is None:
        raise TypeError(
            f"cannot store the time zone {value}, because other machines need its name: pass a name"
            ' such as timezone="Europe/Berlin" to the scheduler or the trigger, or set TZ'
        )
    return offset.total_seconds()


def _get_zone_name(zone: tzinfo) -> str | None:
    """Return the name of a zone in the IANA database. A copy in /etc/localtime has none."""
    with suppress(AttributeError, KeyError, TypeError, ValueError):
        return ZoneInfo(zone.key).key  # type: ignore[attr-defined]
    return None


def _serialize_trigger(trigger: Any) -> dict[str, Any]:
    """Return the trigger's type and the arguments that create it."""
    kind = next((name for name in _TRIGGER_TYPES if _TRIGGER_TYPES[name] is type(trigger)), None)
    if not kind:
        raise TypeError(f"cannot store {trigger!r}: use one of APScheduler's own triggers")
    state: dict[str, Any] = trigger.__getstate__() | {"type": kind}
    del state["version"]
    if kind == "interval":
        state["seconds"] = state.pop("interval").total_seconds()
        if not _get_zone_name(state["timezone"]):  # the zone only affects how times are shown
            state["timezone"] = timezone(trigger.start_date.utcoffset())
    elif kind == "cron":
        state |= {field.name: str(field) for field in state.pop("fields") if not field.is_default}
    elif kind == "calendarinterval":
        names = "years", "months", "weeks", "days", "hour", "minute", "second"
        state |= zip(names, state.pop("interval") + state.pop("time"), strict=True)
    elif kind != "date":
        state["triggers"] = list(map(_serialize_trigger, trigger.triggers))
    return state


def _deserialize_trigger(type: str, **state: Any) -> Any:
    if isinstance(state.get("timezone"), int | float):
        state["timezone"] = timezone(timedelta(seconds=state["timezone"]))
    if "triggers" in state:
        state["triggers"] = _IterationLimitedTriggerList(
            _deserialize_trigger(**child) for child in state["triggers"]
        )
    return _TRIGGER_TYPES[type](**state)


def is_same_trigger(new: dict[str, Any], old: dict[str, Any]) -> bool:
    """Compare two stored triggers. A start date does not count if it comes from the clock, as the
    defaults do, because it is then different each time the application starts."""
    parts, old_parts = new.get("triggers", ()), old.get("triggers", ())
    if len(parts) != len(old_parts) or not all(map(is_same_trigger, parts, old_parts)):
        return False
    ignored: dict[str, Any] = {"triggers": None}
    if start := new.get("start_date"):
        parsed = datetime.fromisoformat(start)
        is_today = parsed.tzinfo is None and abs(parsed.date() - datetime.now(UTC).date()).days <= 1
        if parsed.microsecond or is_today:
            ignored["start_date"] = None
    if new["type"] == "interval":
        ignored["timezone"] = None
    return new | ignored == old | ignored
