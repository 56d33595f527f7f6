"""Deletes the messages of a queue."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Final

from kvorum._toolkit.blocking.call_context import RecipeCallContext
from kvorum._toolkit.layouts.task_queues import ASIDE, DELAYED, list_waiting_prefixes
from kvorum._toolkit.lowlevel import Batches, Scan, convert_error, get_view
from kvorum._toolkit.task_queue.tickets import Ticket
from kvorum.client import Client, Delete, Entry, Error, OutcomeUnknown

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
                yield len(batch) if _delete(db, batch, page.revision) else 0


def _delete(db: Client, entries: Sequence[Entry], read_at: int) -> bool:
    """Return False if a consumer has moved one of the tickets in the meantime."""
    ops = [op for one in entries for op in (Delete(one.key), *Ticket.parse(one.key).delete_body())]
    try:
        return bool(db.commit(*ops, when=entries))
    except OutcomeUnknown as error:
        unknown = error
    try:
        context = RecipeCallContext.without_waiting(db, "the purge of a queue", None)
        return bool(context.commit(*ops, when=entries)) or _was_purged(db, entries[0], read_at)
    except (Error, TimeoutError):
        raise unknown from None


def _was_purged(db: Client, entry: Entry, read_at: int) -> bool:
    """Return whether a ticket was deleted together with its body, which a claim leaves."""
    if db.get(entry.key):
        return False
    with db.watch(entry.key, after=read_at) as changes:
        deleted_at = changes.wait(get_view(db).timeout).revision
    return db.get(Ticket.parse(entry.key).body_key, revision=deleted_at) is None
