"""Measures how much space the unfinished messages take."""

from __future__ import annotations

from collections.abc import Iterable
from statistics import median_low
from typing import Final

from kvorum._toolkit.layouts.task_queues import BODIES
from kvorum._toolkit.space import OVERHEAD_BYTES
from kvorum._toolkit.task_queue.tickets import STORED_TASKS
from kvorum.client.format_marker import FORMAT_KEY, refuse_if_later
from kvorum.client.operations import transactions
from kvorum.client.operations.kv import SessionWithOptions
from kvorum.client.plan import Plan
from kvorum.client.txn_ops import Scan

_PAGE_KEYS: Final = 5000
"""How many keys are read from each end of the backlog, so that a sender is not delayed for long."""


def get_stored_size(body_key: str) -> int:
    """Return how much space a message takes."""
    return int(body_key.rpartition(".")[2]) + OVERHEAD_BYTES


def _list_sizes(keys: Iterable[str]) -> list[int]:
    return [get_stored_size(key) for key in keys]


def add_up(first: list[str], last: list[str], count: int) -> int:
    """Return the bytes of ``count`` messages, from the keys of the first and the last of them.

    Those in between count as typical of the smaller end, so that a few large messages cannot make
    senders refuse work too early. If that is too little, the limit on the store's size still holds.
    """
    sizes = _list_sizes({*first, *last})
    if len(sizes) >= count:
        return sum(sizes)
    typical = min(median_low(_list_sizes(first)), median_low(_list_sizes(last)))
    return sum(sizes) + (count - len(sizes)) * typical


def plan_measurement(view: SessionWithOptions) -> Plan[int]:
    """Return the bytes of all unfinished messages. Their keys contain their sizes."""
    pages = []
    for reverse in (False, True):
        scan = Scan(BODIES, _PAGE_KEYS, reverse=reverse)
        page = yield from transactions.commit(view, (scan,), FORMAT_KEY.missing, ())
        refuse_if_later(page, STORED_TASKS)
        if page.counts[0] <= _PAGE_KEYS:
            return sum(_list_sizes(page.found))
        pages.append(list(page.found))
    return add_up(pages[0], pages[1], page.counts[0])
