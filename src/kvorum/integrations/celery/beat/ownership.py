"""Decides which application sends an entry, and in which record. Nothing here does I/O.

Each application has its own leader. Entries with the same name and fingerprint are one entry, as
when an application is renamed, so they share a record, and only one leader sends them.
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from hashlib import sha256
from typing import NamedTuple

from kvorum.integrations.celery.beat.calendars import Calendar
from kvorum.integrations.celery.beat.records import RunRecord

Records = Sequence[RunRecord | None]
"""All records with one name, by number. Only the first can be missing."""
Peers = set[str]
"""The applications whose beats are running."""


class Candidate(NamedTuple):
    """An application that could send an entry."""

    app: str
    fingerprint: str
    knows_task: bool


def compute_fingerprint(calendar: Calendar) -> str:
    """Return a digest of what an entry sends, when and where. Objects that are not JSON count by
    their type, because their text may differ between processes."""
    entry = calendar.entry
    queue = entry.options.get("queue") or entry.app.conf.task_default_queue
    fields = [entry.task, entry.args, entry.kwargs, calendar.rule, getattr(queue, "name", queue)]
    text = json.dumps(fields, default=lambda value: type(value).__name__, skipkeys=True)
    return sha256(text.encode()).hexdigest()[:16]


def choose_record(candidate: Candidate, records: Records, peers: Peers) -> int | None:
    """Return the number of the record for an entry of ``beat_schedule``, which may be a new one, or
    None if another leader sends the entry."""
    existing = {number: record for number, record in enumerate(records) if record}
    for number, record in existing.items():
        if record.app == candidate.app:
            return number
    for number, record in existing.items():
        if record.fingerprint == candidate.fingerprint:
            return None if record.app in peers else number
    for number, record in existing.items():
        if record.fingerprint is None:
            return number
    return len(records) if records[0] else 0


def sends_stored_entry(
    candidate: Candidate, author: str | None, record: RunRecord | None, peers: Peers
) -> bool:
    """Return whether the candidate sends a stored entry, which always has the first record.

    Its author is only a preference, because a web process may have a different name than beat.
    """
    if author in peers:
        return author == candidate.app
    if record is None or record.fingerprint is None or record.app == candidate.app:
        return True
    if record.app in peers:
        return False
    # The other application may only be restarting, and have its own queue or time zone.
    return record.fingerprint == candidate.fingerprint or candidate.knows_task


def get_previous_run(records: Records, number: int) -> RunRecord | None:
    """A new record continues the first one, because a rename may also have changed the entry."""
    if number < len(records):
        return records[number]
    first = records[0]
    return first and RunRecord(first.due, first.rule)
