"""Deletes the messages of a queue."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from kvorum._toolkit.layouts.task_queues import ASIDE, DELAYED, list_waiting_prefixes
from kvorum._toolkit.lowlevel import Batches, Scan, convert_error, run
from kvorum._toolkit.removal import plan_removal
from kvorum._toolkit.task_queue.tickets import Ticket
from kvorum.client import Client, Error, OutcomeUnknown

_PAGE_KEYS: Final = 120


def purge(db: Client, queue: str) -> int:
    """Delete the messages of a queue that no consumer holds, also those that were set aside, and
    return their number. Any error except OutcomeUnknown means that none was deleted."""
    deleted = 0
    try:
        # In the order in which tickets move, so that none slips through.
        for prefix in (ASIDE, DELAYED, *list_waiting_prefixes(queue)):
            for count in _purge_below(db, prefix, queue):
                deleted += count
    except Error as error:
        raise convert_error(error, OutcomeUnknown) if deleted else error from None
    return deleted


def _purge_below(db: Client, prefix: str, queue: str) -> Iterator[int]:
    start = ""
    while (page := db.commit(Scan(prefix, _PAGE_KEYS, start=start))).found:
        entries = [one for key, one in page.found.items() if Ticket.parse(key).base_queue == queue]
        if not entries:
            start = f"{max(page.found)}\0"
        for batch in (batches := Batches(entries, ops_per_item=4)):
            with batches.shrink_if_refused(batch):
                bodies = [op for one in batch for op in Ticket.parse(one.key).delete_body()]
                yield len(batch) if run(db, plan_removal, batch, page.revision, bodies) else 0
