"""Turns the configured entries and the keys in the store into plans for the next runs."""

from __future__ import annotations

from itertools import count
from typing import Any, Final

from kvorum._common.stored_formats import describe_later
from kvorum.client import Delete, Mirror, Put
from kvorum.integrations.celery.beat.calendars import DAY_SECONDS, NEVER, Calendar, now_ms
from kvorum.integrations.celery.beat.entries import decode_entry
from kvorum.integrations.celery.beat.ownership import (
    Candidate,
    Peers,
    Records,
    choose_record,
    compute_fingerprint,
    get_previous_run,
    sends_stored_entry,
)
from kvorum.integrations.celery.beat.recorder import Plan, Recorder, Revisions
from kvorum.integrations.celery.beat.records import (
    DISABLED,
    VERSION,
    RunRecord,
    get_app_name,
    get_record_key,
)
from kvorum.integrations.celery.store import log

_KEEP_REMOVED_MS: Final = 30 * DAY_SECONDS * 1000
"""How long the record of a removed entry stays, so that its ``last_run_at`` cannot count again."""
_MAX_CLOCK_SKEW_MS: Final = 60_000


def choose_start(previous: RunRecord | None, since: int, now: int) -> int:
    """Return the time from which a new or changed schedule counts. `since` is the entry's own
    ``last_run_at``, or 0. Runs before a change were not missed."""
    last = previous.due if previous else 0
    has_paused = previous is not None and previous.rule in (None, DISABLED)
    return since if since > last and not has_paused else max(last, now)


class _View:
    """Reads the keys of one entry, and remembers them, so that a write can require them to be
    unchanged."""

    def __init__(self, mirror: Mirror[bytes]) -> None:
        self._mirror = mirror
        self._revisions: dict[str, int] = {}

    def read(self, key: str) -> bytes | None:
        entry = self._mirror.get(key)
        self._revisions[key] = entry.mod_revision if entry else 0
        return entry.raw if entry else None

    def read_records(self, name: str) -> Records:
        records: list[RunRecord | None] = []
        for number in count():
            raw = self.read(get_record_key(name, number))
            if raw is None and number:
                break
            records.append(None if raw is None else RunRecord.parse(raw))
        return records

    def get_revisions(self, name: str, number: int) -> Revisions:
        """The records of other applications change with each of their runs, and do not matter."""
        keys = {f"entries/{name}", f"disabled/{name}", get_record_key(name, number)}
        return {key: self._revisions[key] for key in keys}


class Planner:
    """Plans the entries of one leader."""

    def __init__(self, scheduler: Any, mirror: Mirror[bytes], recorder: Recorder) -> None:
        self._scheduler, self._mirror, self._recorder = scheduler, mirror, recorder
        self._app = scheduler.app
        self._app_name = get_app_name(self._app)

    def plan(self, name: str, peers: Peers) -> Plan | None:
        """Return None unless this leader sends the entry. Update its record, if necessary."""
        view = _View(self._mirror)
        stored = view.read(f"entries/{name}")
        is_disabled = view.read(f"disabled/{name}") is not None
        records = view.read_records(name)
        if stored is None and name not in self._scheduler.schedule:
            self._retire(name, view, records)
            return None
        if any(record and record.version > VERSION for record in records):
            log.error("beat: Not sending %r: %s", name, describe_later("the record of its runs"))
            return None
        try:
            calendar = Calendar(self._load_entry(name, stored))
            number = self._choose_record(calendar, stored is not None, records, peers)
            if number is None:
                log.debug("beat: Another leader sends the entry %r", name)
                return None
            previous = get_previous_run(records, number)
            _resume(calendar, previous or RunRecord(), is_disabled)
            record = self._describe_state(calendar, previous, stored is not None, is_disabled)
        except Exception as error:
            log.error("beat: Skipping the invalid entry %r: %r", name, error)
            return None
        plan = Plan(
            calendar, get_record_key(name, number), record, view.get_revisions(name, number)
        )
        if record != previous:
            self._recorder.record(plan, record.due, pending=record.pending)
        return plan

    def _load_entry(self, name: str, stored: bytes | None) -> Any:
        if stored is None:
            return self._scheduler.schedule[name]
        return self._scheduler.Entry(name, app=self._app, **decode_entry(stored))

    def _choose_record(
        self, calendar: Calendar, is_stored: bool, records: Records, peers: Peers
    ) -> int | None:
        entry = calendar.entry
        knows_task = entry.task in self._app.tasks
        candidate = Candidate(self._app_name, compute_fingerprint(calendar), knows_task)
        if not is_stored:
            return choose_record(candidate, records, peers)
        author = self._mirror.get(f"authors/{entry.name}")
        author_name = author.text if author else None
        return 0 if sends_stored_entry(candidate, author_name, records[0], peers) else None

    def _describe_state(
        self, calendar: Calendar, previous: RunRecord | None, is_stored: bool, is_disabled: bool
    ) -> RunRecord:
        """Return what the entry's record must say before its next run."""
        rule = DISABLED if is_disabled else calendar.rule
        if previous and previous.rule == rule:
            due, pending = previous.due, previous.pending
        else:
            due, pending = choose_start(previous, self._get_since(calendar, is_stored), now_ms()), 0
        return RunRecord(due, rule, pending, self._app_name, compute_fingerprint(calendar))

    def _get_since(self, calendar: Calendar, is_stored: bool) -> int:
        """Celery sets a missing ``last_run_at`` to the start of this process, which is no run."""
        entry = calendar.entry
        configured = dict(self._app.conf.beat_schedule.get(entry.name, ()))
        if not is_stored and "last_run_at" not in configured:
            return 0
        return int(entry.schedule.maybe_make_aware(entry.last_run_at).timestamp() * 1000)

    def _retire(self, name: str, view: _View, records: Records) -> None:
        """Mark this application's record of a removed entry. If the entry returns, the runs in
        between were not missed."""
        now = now_ms()
        for number, record in enumerate(records):
            if record is None or record.app != self._app_name:
                continue
            key, revisions = get_record_key(name, number), view.get_revisions(name, number)
            if record.fingerprint is not None:
                retired = RunRecord(max(record.due, now), DISABLED, app=self._app_name)
                self._recorder.retire(Put(key, retired.encode()), revisions)
            # Only the first, because a gap would hide the later ones.
            elif number == 0 and record.due < now - _KEEP_REMOVED_MS:
                self._recorder.retire(Delete(key), revisions)


def _resume(calendar: Calendar, previous: RunRecord, is_disabled: bool) -> None:
    """Continue a calendar after its last recorded run."""
    name, now = calendar.entry.name, now_ms()
    is_unchanged = previous.rule == calendar.rule
    calendar.last_run_at = previous.due
    calendar.wake_at = calendar.next_due_after(previous.due if is_unchanged else now)
    if calendar.is_polled and is_unchanged:
        calendar.pending = previous.pending
    if previous.due > now + _MAX_CLOCK_SKEW_MS:
        log.warning("beat: The last run of %r is in the future: check the clocks", name)
    if is_disabled:
        log.info("beat: The entry %r is disabled", name)
        calendar.wake_at = NEVER
