"""The entries of a schedule that are kept in the store."""

from __future__ import annotations

import json
import time
from collections.abc import Iterator, MutableMapping
from datetime import UTC, datetime
from typing import Any, Final

from celery import beat, schedules

from kvorum.client import Delete, Put
from kvorum.client.stored_json import parse_json
from kvorum.integrations._scheduler_utils import check_json_round_trip
from kvorum.integrations.celery.beat.calendars import Calendar, encode_schedule
from kvorum.integrations.celery.beat.records import get_app_name
from kvorum.integrations.celery.store import create_client

_KEY_KINDS: Final = ("entries", "authors", "disabled", "runs")


def decode_entry(raw: bytes) -> dict[str, Any]:
    """Return the arguments for Celery's ``ScheduleEntry``."""
    entry = dict(parse_json(raw))
    if isinstance(entry["schedule"], dict):
        entry["schedule"] = schedules.crontab(**entry["schedule"])
    entry["last_run_at"] = datetime.fromtimestamp(entry.pop("since", time.time()), UTC)
    return entry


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
        self._app, self._db = app, create_client(app)

    def __setitem__(self, name: str, value: dict[str, Any]) -> None:
        entry = beat.ScheduleEntry(name, app=self._app, **value)
        self._db.commit(
            Put(f"beat/entries/{name}", _encode_entry(entry)),
            Put(f"beat/authors/{name}", get_app_name(self._app)),
            retry=True,
        )

    def __getitem__(self, name: str) -> dict[str, Any]:
        if (stored := self._db.get(f"beat/entries/{name}")) is None:
            raise KeyError(name)
        try:
            entry = decode_entry(stored.value)
        except Exception as error:
            raise ValueError(f"the stored entry {name!r} is invalid: {error!r}") from None
        del entry["last_run_at"]
        return entry

    def __contains__(self, name: object) -> bool:
        return self._db.get(f"beat/entries/{name}") is not None

    def clear(self) -> None:
        for name in list(self):  # without reading them, because they may be invalid
            del self[name]

    def __delitem__(self, name: str) -> None:
        if not self._db.get(f"beat/entries/{name}"):
            raise KeyError(name)
        self._db.commit(*(Delete(f"beat/{kind}/{name}") for kind in _KEY_KINDS), retry=True)

    def __iter__(self) -> Iterator[str]:
        return (entry.key for entry in self._db.namespace("beat/entries/").range())

    def __len__(self) -> int:
        return self._db.count(prefix="beat/entries/")

    def disable(self, name: str) -> None:
        """Stop sending an entry, which may also be one from ``beat_schedule``."""
        self._db.put(f"beat/disabled/{name}", "", retry=True)

    def enable(self, name: str) -> None:
        """Send an entry again, from now on."""
        self._db.delete(f"beat/disabled/{name}", retry=True)

    def disabled(self) -> list[str]:
        """Return the names of all disabled entries."""
        return [entry.key for entry in self._db.namespace("beat/disabled/").range()]

    def close(self) -> None:
        self._db.close()
