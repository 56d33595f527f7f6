"""Deletes the messages of a queue."""

from __future__ import annotations

from kvorum.client import (
    Client,
    Delete,
)
from kvorum.client.txn_ops import Scan
from kvorum.recipes.task_queue.tickets import MAX_MOVES, Ticket


def purge(db: Client, queue: str) -> int:
    """Delete the messages that wait in a queue, and return their number."""
    deleted = 0
    while found := db.commit(Scan(f"queues/{queue}/", MAX_MOVES), retry=True).found:
        keys = [*found, *(Ticket.parse(key).body_key for key in found)]
        if db.commit(*map(Delete, keys), when=list(found.values()), retry=True):
            deleted += len(found)
    return deleted
