"""Lists the tasks of a Celery queue. Keys are relative to the application's prefix."""

from __future__ import annotations

import json
import re
import time
from collections.abc import Sequence
from itertools import accumulate
from typing import Any, Final, NamedTuple
from urllib.parse import quote

from kvorum._toolkit.keys import LEASE_ID, Folder
from kvorum._toolkit.large_values import get_parts_prefix
from kvorum._toolkit.layouts import task_queues as layout
from kvorum._toolkit.layouts.worker_report import WorkerReport
from kvorum._toolkit.listing.pages import (
    ASIDE,
    MAX_PAGE_BYTES,
    PAGE_ITEMS,
    WAITING,
    QueueItem,
    QueuePage,
    Row,
    Section,
    State,
    read_rows,
    shorten,
    to_text,
)
from kvorum._toolkit.listing.reads import Found, Read, Reading
from kvorum._toolkit.task_queue.tickets import STORED_TASKS, Ticket, get_due_time
from kvorum.client.format_marker import FORMAT_KEY, LaterFormat

_TICKET: Final = r"[0-9a-f]{28}\.[0-9]{1,12}\.-?[0-9]{1,15}\.[0-9]{1,12}"
_SAMPLE: Final = f"{0:028}.0.0.0"
_FIRST_PART_BYTES: Final = 1 << 20
_MAX_RETRIES: Final = 2**31


class _Summary(NamedTuple):
    id: str
    name: str
    retries: int
    arguments: str


def list_tasks(
    queue: str, *, start: str | None = None, limit: int = PAGE_ITEMS, arguments: bool = False
) -> Reading[QueuePage]:
    """List the tasks that were set aside, those that workers hold, those that wait for another
    attempt, and then the queue itself, in order. Raises ValueError and LaterFormat."""
    if (yield [Read.one(FORMAT_KEY)]):
        raise LaterFormat.of(STORED_TASKS)
    rows, following = yield from read_rows(_list_sections(queue), start, limit)
    tickets = [Ticket.parse(row.stored.key) for row in rows]
    sizes = (_FIRST_PART_BYTES if _is_split(one) else one.size for one in tickets)
    count = max(sum(total <= MAX_PAGE_BYTES for total in accumulate(sizes)), 1)
    if count < len(rows):
        rows, tickets, following = rows[:count], tickets[:count], rows[count].cursor
    running = yield from _read_running(rows)
    found = yield [*map(_read_message, tickets)]
    messages = {_get_body_key(key): stored.raw for key, stored in found.items()}
    # By ticket, because one that has moved between two reads was seen twice.
    items = {
        ticket.id: _describe(row, messages[ticket.body_key], running, arguments)
        for row, ticket in zip(rows, tickets, strict=True)
        if ticket.body_key in messages  # or else it is finished
    }
    return QueuePage(list(items.values()), following)


def _list_sections(queue: str) -> list[Section]:
    name = quote(queue, safe="", errors="surrogateescape")
    names = name, name + layout.SPLIT_SUFFIX
    ticket = f"(?:{'|'.join(map(re.escape, names))})/{_TICKET}"
    folders = {
        ASIDE: [Folder(f"{layout.ASIDE}{one}/", _TICKET) for one in names],
        "taken": [Folder(layout.CLAIMS, f"{LEASE_ID}/{ticket}")],
        "delayed": [Folder(layout.DELAYED, rf"[0-9]+\.[0-9]+/{ticket}")],
        WAITING: [Folder(one, _TICKET) for one in layout.list_waiting_prefixes(name)],
    }
    return [Section(*one, _SAMPLE) for one in folders.items()]


def _is_split(ticket: Ticket) -> bool:
    return ticket.queue.endswith(layout.SPLIT_SUFFIX)


def _read_message(ticket: Ticket) -> Read:
    """A split message has its headers in its first part."""
    if not _is_split(ticket):
        return Read.one(ticket.body_key, with_value=True)
    stem = get_parts_prefix(ticket.body_key)
    return Read(f"{stem}#", f"{stem}$", 1, with_values=True)


def _get_body_key(key: str) -> str:
    return key.removeprefix(get_parts_prefix("")).partition("#")[0]


def get_consumer(key: str) -> str | None:
    """Return the consumer that has claimed a ticket, if any."""
    return key.split("/")[1] if key.startswith(layout.CLAIMS) else None


def _read_running(rows: Sequence[Row]) -> Reading[dict[str, set[str] | None]]:
    """Return the IDs of the tickets that each live consumer runs, or None if it has no report."""
    consumers = sorted({name for row in rows if (name := get_consumer(row.stored.key))})
    folders = layout.ALIVE, layout.REPORTS
    found = yield [
        Read.one(folder.make_key(name), with_value=True) for name in consumers for folder in folders
    ]
    alive = (name for name in consumers if layout.ALIVE.make_key(name) in found)
    return {name: _list_running(found, name) for name in alive}


def _list_running(found: Found, consumer: str) -> set[str] | None:
    stored = found.get(layout.REPORTS.make_key(consumer))
    if stored is None or (report := WorkerReport.decode(stored.raw)) is None:
        return None
    return {id for ids in report.running.values() for id in ids}


def _get_state(key: str, ticket: Ticket, running: dict[str, set[str] | None]) -> State:
    """As in the survey, a task that only needs a worker is waiting, wherever its ticket is."""
    if key.startswith(layout.ASIDE):
        return "set aside"
    if max(ticket.eta, get_due_time(key) if key.startswith(layout.DELAYED) else 0) > time.time():
        return "delayed"
    if (consumer := get_consumer(key)) is None or consumer not in running:
        return "waiting"
    if (ids := running[consumer]) is None:
        return "taken"
    return "running" if ticket.id in ids else "prefetched"


def _describe(
    row: Row, message: bytes, running: dict[str, set[str] | None], with_arguments: bool
) -> QueueItem:
    key, ticket = row.stored.key, Ticket.parse(row.stored.key)
    summary, state = _summarize(message), _get_state(key, ticket, running)
    return QueueItem(
        id=summary.id or ticket.id,
        name=summary.name,
        state=state,
        age=round(max(time.time() - ticket.sent, 0), 3),
        attempts=summary.retries + ticket.interruptions + (state == "running"),
        arguments=summary.arguments if with_arguments else None,
        key=key,
        revision=row.stored.create_revision,
    )


def _summarize(message: bytes) -> _Summary:
    """Use the text that Celery's sender has made of the arguments, which leaves out what it was
    told to hide. A body is only ever parsed as JSON, so it is not unpickled or decompressed."""
    head, _, body = message.partition(b"\n")
    fields = _parse_object(head).get("headers")
    if isinstance(fields, dict) and "task" in fields:
        arguments = " ".join(_get_text(fields, name) for name in ("argsrepr", "kwargsrepr"))
    else:  # Celery's protocol 1, or a message that is not a task
        fields, arguments = _parse_object(body), to_text(body)
    retries = fields.get("retries")
    if type(retries) is not int or not 0 <= retries < _MAX_RETRIES:
        retries = 0
    name = _get_text(fields, "task")
    return _Summary(name and _get_text(fields, "id"), name, retries, shorten(arguments.strip()))


def _parse_object(raw: bytes) -> dict[str, Any]:
    try:
        value = json.loads(raw)
    except (ValueError, RecursionError):
        return {}
    return value if isinstance(value, dict) else {}


def _get_text(fields: dict[str, Any], name: str) -> str:
    value = fields.get(name)
    return shorten(str(value)) if isinstance(value, str | int) else ""
