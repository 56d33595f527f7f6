"""Lists the jobs of a `Queue`."""

from __future__ import annotations

from dataclasses import replace
from typing import Final

from kvorum._toolkit.layouts.job_queue import Position, QueueKeys
from kvorum._toolkit.listing.pages import (
    ASIDE,
    MAX_PAGE_BYTES,
    PAGE_ITEMS,
    WAITING,
    QueueItem,
    QueuePage,
    Section,
    State,
    read_rows,
    to_text,
)
from kvorum._toolkit.listing.reads import Found, Read, Reading
from kvorum.client import Entry
from kvorum.client.format_marker import LaterFormat

_SAMPLE: Final = f"{0:016}-{0:016}-{0:08}"
_JOBS_PER_READ: Final = 5
"""Their keys do not have their sizes."""


def list_jobs(
    name: str, *, start: str | None = None, limit: int = PAGE_ITEMS, arguments: bool = False
) -> Reading[QueuePage]:
    """List the jobs that were set aside, those that wait for another attempt, and then the queue
    itself, in order. Their ages are None, because only the members know when a revision was
    written. Raises ValueError and LaterFormat."""
    keys = QueueKeys(name)
    if (yield [Read.one(keys.format)]):
        raise LaterFormat.of(f"the key {keys.format!r} of the queue {name!r}")
    folders = {ASIDE: keys.failed, "delayed": keys.delayed, WAITING: keys.jobs}
    sections = [Section(title, [folder], _SAMPLE) for title, folder in folders.items()]
    rows, following = yield from read_rows(sections, start, limit)
    found = yield [Read.one(key) for row in rows if (key := _get_sign(keys, row.stored.key))]
    items = [_describe(keys, row.stored, found) for row in rows]
    if arguments:
        items, count = yield from _add_arguments(items)
        following = rows[count].cursor if count < len(rows) else following
    # By ID, because a job that has moved between two reads was seen twice.
    return QueuePage(list({item.id: item for item in items}.values()), following)


def _get_sign(keys: QueueKeys, job: str) -> str | None:
    """Return the key that exists while the job is running or delayed."""
    if keys.jobs.owns(job):
        return keys.get_marker(job)
    return keys.get_timer(job) if keys.delayed.owns(job) else None


def _describe(keys: QueueKeys, job: Entry, signs: Found) -> QueueItem:
    position, sign = Position.parse(job), _get_sign(keys, job.key)
    state: State = "waiting" if sign else "set aside"
    if sign in signs:
        state = "running" if keys.jobs.owns(job.key) else "delayed"
    return QueueItem(
        id=position.id,
        name="",
        state=state,
        age=None,
        attempts=position.attempts if sign else None,
        arguments=None,
        key=job.key,
        revision=job.create_revision,
    )


def _add_arguments(items: list[QueueItem]) -> Reading[tuple[list[QueueItem], int]]:
    """Return the first items that still exist, and how many were read before the page was full."""
    complete: list[QueueItem] = []
    count = size = 0
    while count < len(items) and size < MAX_PAGE_BYTES:
        batch = items[count : count + _JOBS_PER_READ]
        found = yield [Read.one(item.key, with_value=True) for item in batch]
        for item in batch:
            if job := found.get(item.key):
                complete.append(replace(item, arguments=to_text(job.raw)))
                size += len(job.raw)
        count += len(batch)
    return complete, count
