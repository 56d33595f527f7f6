"""Stores the names of what must not start, for as long as a message can have such a name.

``revoked/NAME`` has the end of its *window*, in seconds since 1970. It is deleted once that time
has passed, and all messages that were sent before it have ended, however long they wait.
"""

from __future__ import annotations

import time
from collections.abc import Iterable, Sequence
from math import inf
from typing import Final

from kvorum._toolkit.last_reserve import choose_urgent_level
from kvorum._toolkit.layouts.task_queues import ASIDE, BODIES, REVOKED, ROUTING_FENCE
from kvorum._toolkit.lowlevel import Batches, Scan, run
from kvorum._toolkit.once import Fence, Once
from kvorum._toolkit.space import OVERHEAD_BYTES, has_room, make_full_error
from kvorum._toolkit.task_queue.tickets import SENT_DIGITS, Ticket
from kvorum.client import AsyncClient, Client, Delete, Entry, Put

WINDOW_SECONDS: Final = 3 * 3600
"""As long as Celery's workers remember a revocation by default."""
_MAX_EXEMPT_NAMES: Final = 16
"""So few ignore the limits on space, like a small command."""


def store_revocations(db: Client, names: Sequence[str]) -> None:
    """Raises the client's errors. Some of the names may be stored by then."""
    if len(names) > _MAX_EXEMPT_NAMES:
        size = sum(len(name) + OVERHEAD_BYTES for name in names)
        if (level := choose_urgent_level(db, size)) and not has_room(db, level, size):
            raise make_full_error(level, size)
    window_end = str(int(time.time()) + WINDOW_SECONDS)
    for batch in (batches := Batches(dict.fromkeys(names), other_ops=1, size_of=len)):
        with batches.shrink_if_refused(batch):
            puts = (Put(REVOKED + name, window_end) for name in batch)
            run(db, Once(Fence(ROUTING_FENCE), *puts).commit)


def get_window_end(entry: Entry) -> int:
    """One that was written by hand may have no window."""
    return int(entry.raw) if entry.raw.isdigit() else 0


async def delete_ended(db: AsyncClient, revocations: Iterable[Entry]) -> None:
    """Delete those that no message needs any more. Raises the client's errors."""
    now = time.time()
    if not (past := [entry for entry in revocations if get_window_end(entry) < now]):
        return
    oldest = await _find_oldest_message(db)
    for batch in (batches := Batches(one for one in past if get_window_end(one) < oldest)):
        with batches.shrink_if_refused(batch):
            await db.commit(*(Delete(entry.key) for entry in batch), when=batch)


async def _find_oldest_message(db: AsyncClient) -> float:
    """Return when it was sent. Those that were set aside do not count, because they have no end."""
    aside = {Ticket.parse(entry.key).body_key async for entry in db.range(prefix=ASIDE)}
    oldest, start = inf, ""
    while found := (await db.commit(Scan(BODIES, 1, start=start))).found:
        (key,) = found
        if key in aside:
            start = f"{key}\0"
        else:  # bodies are sorted by priority and age, so go on to the next priority
            id = key.removeprefix(BODIES)
            oldest = min(oldest, int(id[SENT_DIGITS], 16) / 1e6)
            start = f"{BODIES}{id[: SENT_DIGITS.start]}~"
    return oldest
