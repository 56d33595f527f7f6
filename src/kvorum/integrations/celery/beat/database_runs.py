"""Keeps the rows of django-celery-beat in step with the runs that the store has recorded.

A run is recorded first, and then saved to its row. A leader can fail in between, so each row is
compared with its record before the scheduler sees it.

The row of a one-off task looks the same before its run as after somebody has enabled it again.
So its record is deleted once the row has the run, and before the scheduler disables the row.
"""

from __future__ import annotations

import json
from contextlib import suppress
from datetime import datetime
from typing import Any, Final, NamedTuple

from celery.utils.time import maybe_make_aware
from django.core.exceptions import ObjectDoesNotExist

from kvorum._toolkit.lowlevel import parse_json
from kvorum.client import Client, Delete, LeaseLost, Put
from kvorum.integrations.celery.beat.calendars import DAY_SECONDS
from kvorum.integrations.celery.beat.recorder import Recorder
from kvorum.integrations.celery.beat.records import get_database_prefix
from kvorum.integrations.celery.broker.publishing import Outbox, PublishingChannel
from kvorum.integrations.celery.store import log

_RECORD_TTL: Final = 30 * DAY_SECONDS
"""How long the next leader may take to start, or a stale copy of a row to be saved over it."""


class Run(NamedTuple):
    """What a row says after a run."""

    last_run_at: datetime
    total_run_count: int
    one_off: bool

    @classmethod
    def parse(cls, raw: bytes) -> Run:
        fields = parse_json(raw)
        last_run_at = datetime.fromisoformat(fields["last_run_at"])
        return cls(last_run_at, int(fields["total_run_count"]), bool(fields["one_off"]))

    def encode(self) -> str:
        return json.dumps(self._asdict() | {"last_run_at": self.last_run_at.isoformat()})

    def is_after(self, moment: datetime) -> bool:
        """Django's times are naive in some projects."""
        return bool(maybe_make_aware(self.last_run_at) > maybe_make_aware(moment))


class DatabaseRuns:
    """The records of one application, during one term. Nobody else writes them meanwhile."""

    def __init__(self, db: Client, recorder: Recorder, app_name: str) -> None:
        self._recorder, self._prefix = recorder, get_database_prefix(app_name)
        self._runs: dict[str, Run] = {}
        for stored in db.range(prefix=self._prefix):
            try:
                self._runs[stored.key] = Run.parse(stored.raw)
            except (KeyError, TypeError, ValueError) as error:
                log.warning("beat: Ignoring the invalid record %r: %r", stored.key, error)

    def _get_key(self, entry: Any) -> str:
        """A name can be used again by another row, and an ID by a row in another schema."""
        return f"{self._prefix}{entry.name}/{entry.model.pk}"

    def record(self, entry: Any, outbox: tuple[PublishingChannel, Outbox] | None = None) -> None:
        """Record the run that the scheduler has reserved, together with any messages. Raises
        QuotaExceeded, and LeaseLost if only a new term can tell what the store has."""
        key, model = self._get_key(entry), entry.model
        run = Run(model.last_run_at, model.total_run_count, model.one_off)
        put, revisions = Put(key, run.encode(), ttl=_RECORD_TTL), self._recorder.read_revisions(key)
        if outbox:
            is_written = self._recorder.write_with_messages(put, revisions, *outbox)
        else:
            is_written = self._recorder.write(put, revisions)
        if not is_written:
            raise LeaseLost(f"the store has not confirmed the run of {entry.name!r}")
        self._runs[key] = run

    def catch_up(self, entry: Any) -> bool:
        """Add a recorded run to an entry that lacks it. Return whether the scheduler may see it."""
        run, model = self._runs.get(self._get_key(entry)), entry.model
        if run is None or not model.enabled:
            return True
        if run.one_off or run.is_after(model.last_run_at):
            model.last_run_at = run.last_run_at
            # A count would disable a task that has only become one-off since the run.
            if run.one_off or not model.one_off:
                model.total_run_count = max(model.total_run_count, run.total_run_count)
            if not self.save(entry) and run.one_off:
                return False
        if run.is_after(entry.last_run_at):
            entry.last_run_at, entry.total_run_count = model.last_run_at, model.total_run_count
        return True

    def save(self, entry: Any) -> bool:
        """Save a recorded run to its row, and return whether that has worked."""
        try:
            _update_row(entry)
        except Exception as error:
            log.error("beat: Cannot save the last run of %r: %r", entry.name, error)
            return False
        key = self._get_key(entry)
        if self._runs[key].one_off:
            self._recorder.retire(Delete(key), self._recorder.read_revisions(key))
            del self._runs[key]
        return True


def _update_row(entry: Any) -> None:
    """The entry's own ``save`` writes all columns, which can undo a change in the admin. So it is
    only called if a subclass has replaced it."""
    from django_celery_beat.schedulers import ModelEntry  # only possible once Django is set up

    model = entry.model
    model.no_changes = True  # or the scheduler would read all rows again
    if type(entry).save is ModelEntry.save:
        fields = {name: getattr(model, name) for name in entry.save_fields if name != "no_changes"}
        type(model)._default_manager.filter(pk=model.pk, enabled=True).update(**fields)
    else:
        with suppress(ObjectDoesNotExist):
            entry.save()
