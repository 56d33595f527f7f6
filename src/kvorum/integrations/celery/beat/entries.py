"""The entries of a schedule that are kept in the store."""

from __future__ import annotations

import json
import time
from collections.abc import Iterator, MutableMapping
from datetime import UTC, datetime
from typing import Any, Final

from celery import beat, schedules

from kvorum._toolkit.blocking.call_context import RecipeCallContext
from kvorum._toolkit.lowlevel import FORMAT_KEY, LaterFormat, Scan, parse_json, refuse_if_later, run
from kvorum._toolkit.once import Once
from kvorum.client import CommitResult, Delete, Entry, Get, Key, Put
from kvorum.integrations._scheduler_utils import check_json_round_trip
from kvorum.integrations.celery.beat.calendars import Calendar, encode_schedule
from kvorum.integrations.celery.beat.records import FENCE, PREFIX, STORED_SCHEDULE, get_app_name
from kvorum.integrations.celery.store import create_client

_IGNORED_OPTIONS: Final = ("task_id", "retry", "retry_policy")


def decode_entry(raw: bytes) -> dict[str, Any]:
    """Return the arguments for Celery's ``ScheduleEntry``."""
    entry = dict(parse_json(raw))
    if isinstance(entry["schedule"], dict):
        entry["schedule"] = schedules.crontab(**entry["schedule"])
    if options := entry.get("options"):
        _drop_ignored_options(options, is_interval=isinstance(entry["schedule"], int | float))
    entry["last_run_at"] = datetime.fromtimestamp(entry.pop("since", time.time()), UTC)
    return entry


def _drop_ignored_options(options: dict[str, Any], *, is_interval: bool) -> None:
    """Early releases stored these, and sent the entry without them. A `Calendar` refuses them."""
    for name in (*_IGNORED_OPTIONS, "timezone") if is_interval else _IGNORED_OPTIONS:
        options.pop(name, None)
    (options.get("headers") or {}).pop("due", None)


def _encode_entry(entry: Any) -> str:
    """Raises TypeError or ValueError unless the entry works, and is the same when it is read."""
    _check_schedule(entry)
    _check_arguments(entry)
    fields = {name: getattr(entry, name) for name in ("task", "args", "kwargs", "options")}
    fields["schedule"] = encode_schedule(entry.schedule)
    fields["since"] = entry.last_run_at.timestamp()
    return json.dumps(fields)


def _check_schedule(entry: Any) -> None:
    calendar, schedule = Calendar(entry), entry.schedule
    is_relative = getattr(schedule, "relative", False)
    if not encode_schedule(schedule) or calendar.is_polled or is_relative:
        raise ValueError(
            f"only plain intervals and crontabs can be stored, not {schedule} of the"
            f" class {type(schedule).__name__}: put this entry into beat_schedule"
        )
    calendar.validate_schedule()


def _check_arguments(entry: Any) -> None:
    if not isinstance(entry.args, list | tuple):
        raise TypeError(f"the args of {entry.name!r} must be a list or a tuple")
    task = entry.app.tasks.get(entry.task)
    default = task.serializer if task else entry.app.conf.task_serializer
    is_sent_as_json = entry.options.get("serializer", default) == "json"
    try:
        check_json_round_trip([*entry.args, dict(entry.kwargs)], allow_tuples=is_sent_as_json)
    except TypeError as error:
        raise TypeError(f"the arguments of {entry.name!r} cannot be stored: {error}") from None


class Entries(MutableMapping[str, dict[str, Any]]):
    """The entries in the store, in the format of ``beat_schedule``. Changes apply immediately."""

    def __init__(self, app: Any) -> None:
        self._app, self._db = app, create_client(app).namespace(PREFIX)

    # These raise InvalidRequest if a later release has taken over the schedule.

    def _read(self, op: Get) -> CommitResult:
        return refuse_if_later(self._db.commit(op, when=FORMAT_KEY.missing), STORED_SCHEDULE)

    def _write(self, *puts: Put) -> None:
        once = Once(FENCE, *puts, when=[FORMAT_KEY.missing])
        refuse_if_later(run(self._db, once.commit), STORED_SCHEDULE)

    def _delete(self, stored: Entry, *other_keys: str) -> None:
        """Do nothing if ``stored`` has been deleted since it was read. So a late request cannot
        delete its successor."""
        deletes = map(Delete, (stored.key, *other_keys))
        when = [FORMAT_KEY.missing, Key(stored.key).create_revision == stored.create_revision]
        context = RecipeCallContext.without_waiting(self._db, STORED_SCHEDULE, None)
        if context.commit(*deletes, when=when, otherwise=Get(FORMAT_KEY)).found:
            raise LaterFormat.of(STORED_SCHEDULE)

    def _delete_entry(self, stored: Entry) -> None:
        name = stored.key.removeprefix("entries/")
        self._delete(stored, f"authors/{name}", f"disabled/{name}", f"runs/{name}")

    def _get(self, key: str) -> Entry | None:
        return next(iter(self._read(Get(key)).found.values()), None)

    def _list_names(self, prefix: str) -> list[str]:
        return [key.removeprefix(prefix) for key in self._read(Scan(prefix)).found]

    def __setitem__(self, name: str, value: dict[str, Any]) -> None:
        entry = beat.ScheduleEntry(name, app=self._app, **value)
        self._write(
            Put(f"entries/{name}", _encode_entry(entry)),
            Put(f"authors/{name}", get_app_name(self._app)),
        )

    def __getitem__(self, name: str) -> dict[str, Any]:
        if (stored := self._get(f"entries/{name}")) is None:
            raise KeyError(name)
        try:
            entry = decode_entry(stored.value)
        except Exception as error:
            raise ValueError(f"the stored entry {name!r} is invalid: {error!r}") from None
        del entry["last_run_at"]
        return entry

    def __contains__(self, name: object) -> bool:
        return self._get(f"entries/{name}") is not None

    def clear(self) -> None:
        for stored in self._read(Scan("entries/")).found.values():  # their values may be invalid
            self._delete_entry(stored)

    def __delitem__(self, name: str) -> None:
        if (stored := self._get(f"entries/{name}")) is None:
            raise KeyError(name)
        self._delete_entry(stored)

    def __iter__(self) -> Iterator[str]:
        return iter(self._list_names("entries/"))

    def __len__(self) -> int:
        return self._read(Scan("entries/", 1)).counts[0]

    def disable(self, name: str) -> None:
        """Stop sending an entry, which may also be one from ``beat_schedule``."""
        self._write(Put(f"disabled/{name}", ""))

    def enable(self, name: str) -> None:
        """Send an entry again, from now on."""
        if marker := self._get(f"disabled/{name}"):
            self._delete(marker)

    def disabled(self) -> list[str]:
        """Return the names of all disabled entries."""
        return self._list_names("disabled/")

    def close(self) -> None:
        self._db.close()
