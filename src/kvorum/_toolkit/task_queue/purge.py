"""Deletes the messages of a queue."""

from __future__ import annotations

from collections.abc import Sequence

from kvorum._toolkit.task_queue.tickets import (
    DELAYED_PREFIX,
    MAX_DELETIONS,
    Ticket,
    list_waiting_prefixes,
)
from kvorum.client import Client, Delete, Entry
from kvorum.client.txn_ops import Scan


def purge(db: Client, queue: str) -> int:
    """Delete the messages of a queue that no consumer holds, and return their number."""
    # In the order in which tickets move, so that none slips through.
    prefixes = DELAYED_PREFIX, *list_waiting_prefixes(queue)
    return sum(_purge_below(db, prefix, queue) for prefix in prefixes)


def _purge_below(db: Client, prefix: str, queue: str) -> int:
    deleted, start = 0, ""
    while page := db.commit(Scan(prefix, MAX_DELETIONS, start=start), retry=True).found:
        entries = [one for key, one in page.items() if Ticket.parse(key).base_queue == queue]
        if not entries or _delete(db, entries):
            deleted += len(entries)
            start = f"{max(page)}\0"
    return deleted


def _delete(db: Client, entries: Sequence[Entry]) -> bool:
    """Return False if a consumer has moved one of the tickets in the meantime."""
    tickets = [Delete(entry.key) for entry in entries]
    bodies = [op for entry in entries for op in Ticket.parse(entry.key).delete_body()]
    return bool(db.commit(*tickets, *bodies, when=entries, retry=True))
