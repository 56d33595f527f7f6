"""Moves the claims of dead consumers, and delayed messages that are due, back to their queues."""

from __future__ import annotations

import time
from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from math import inf
from typing import Final, NoReturn

from kvorum._common.clocks import boottime
from kvorum._toolkit.keys import Folder
from kvorum._toolkit.layouts.task_queues import (
    ALIVE,
    ASIDE,
    BODIES,
    CONSUMERS,
    DELAYED,
    REPORTS,
    STARTS,
    STATE,
    get_claims_prefix,
)
from kvorum._toolkit.lowlevel import Batches, IsEmpty
from kvorum._toolkit.task_queue.holdings import Holdings
from kvorum._toolkit.task_queue.session import Session
from kvorum._toolkit.task_queue.tickets import Ticket, get_due_time
from kvorum.client import CommitResult, Delete, Entry, Get, Key, TxnGuard
from kvorum.client.errors import Compacted
from kvorum.client.txn_ops import Scan

GRACE_SECONDS = 5.0
"""How long consumers have after an outage to reconnect, and take back their messages."""
_LOOKS_PER_TTL: Final = 4
_PAGE_KEYS: Final = 60
_OUTAGE_SHARE_OF_TTL: Final = 0.5
"""A gap between two looks that counts as an outage. One that ends leases lasts two thirds."""


class Sweeper:
    """A consumer without a lease is dead, unless the store was unreachable for everybody. So a
    sweeper that has only just reached the store leaves the others some time to do the same."""

    def __init__(self, session: Session, holdings: Holdings, dead_since: dict[str, float]) -> None:
        self._session, self._holdings = session, holdings
        self._dead_since = dead_since
        """When each consumer was first seen without a lease. It outlasts the session, so that a
        sweeper which is interrupted again and again does not wait forever."""
        self._looked_at = self._grace_ends_at = -inf
        self._has_offered = False
        self._next_keys = {STARTS: "", ASIDE: ""}
        """Where the search for leftovers continues. Each look reads one page."""

    async def run(self) -> NoReturn:
        while True:
            state = await self._look()
            pause = min(
                await self._return_dead_consumers(state),
                await self._return_due_messages(state),
                await self._offer_postponed_messages(),
                self._session.lease.ttl / _LOOKS_PER_TTL,
            )
            await self._notice_finished_messages()
            await self._delete_leftovers(state)
            if pause > 0:
                with suppress(Compacted):
                    wait = partial(self._wait_for_change, state.revision, pause)
                    await self._session.context.retry_while_unavailable(wait)

    async def _look(self) -> CommitResult:
        state = await self._session.commit_unless_later(
            Get(prefix=CONSUMERS.prefix),
            Scan(ALIVE.prefix),
            Scan(DELAYED, _PAGE_KEYS),
            Scan(REPORTS.prefix),
            *(Scan(prefix, _PAGE_KEYS, start=key) for prefix, key in self._next_keys.items()),
        )
        now = boottime()
        if now - self._looked_at > self._session.lease.ttl * _OUTAGE_SHARE_OF_TTL:
            self._grace_ends_at = now + GRACE_SECONDS
        self._looked_at = now
        return state

    async def _return_dead_consumers(self, state: CommitResult) -> float:
        """Return the seconds until there is more to do."""
        pause, dead = inf, _list_dead_consumers(state)
        for name in self._dead_since.keys() - dead.keys():
            del self._dead_since[name]
        for name, has_closed in dead.items():
            since = self._dead_since.setdefault(name, self._looked_at)
            grace = min(self._grace_ends_at, since + GRACE_SECONDS) - self._looked_at
            if has_closed or grace <= 0:
                is_dead = [Key(ALIVE.make_key(name)).missing]
                await return_claims(
                    self._session, name, is_interrupted=not has_closed, when=is_dead
                )
            else:
                pause = min(pause, grace)
        return pause

    async def _return_due_messages(self, state: CommitResult) -> float:
        """Return the seconds until there is more to do."""
        now = time.time()
        delayed = [entry for key, entry in state.found.items() if key.startswith(DELAYED)]
        if due := [entry for entry in delayed if get_due_time(entry.key) <= now]:
            await move_back(self._session, due, is_interrupted=False, when=[])
        return get_due_time(delayed[0].key) - now if delayed else inf

    async def _offer_postponed_messages(self) -> float:
        """A new consumer may be the one that they are waiting for. It has joined its lines by the
        end of the grace period. Return the seconds until there is more to do."""
        if self._has_offered:
            return inf
        if (grace := self._grace_ends_at - boottime()) > 0:
            return grace
        self._has_offered = True
        delayed = self._session.scan(DELAYED)
        postponed = [entry async for entry in delayed if Ticket.parse(entry.key).is_postponed]
        await move_back(self._session, postponed, is_interrupted=False, when=[])
        return inf

    async def _notice_finished_messages(self) -> None:
        """The consumer from which a message was taken over may still finish it. It then changes
        its key below ``state/``, which leads here."""
        taken_over = [one for one in self._holdings.unsettled.values() if one.ticket.interruptions]
        keys = [message.ticket.body_key for message in taken_over]
        bodies = await self._session.commit_each(
            Scan(BODIES, start=key, end=f"{key}\0") for key in keys
        )
        for message in taken_over:
            message.is_finished_elsewhere = message.ticket.body_key not in bodies

    async def _delete_leftovers(self, state: CommitResult) -> None:
        """Delete what belongs to a consumer or a message that is gone, and so never comes back. An
        earlier release does not know these keys, nor does a consumer that finishes a task late."""
        leftovers = [
            report.key
            for report in REPORTS.select(state.found.values())
            if CONSUMERS.make_key(REPORTS.get_leaf(report.key)) not in state.found
        ]
        for prefix in self._next_keys:
            keys = [key for key in state.found if key.startswith(prefix)]
            self._next_keys[prefix] = f"{max(keys)}\0" if len(keys) == _PAGE_KEYS else ""
            ids = {key: _get_id(key) for key in keys}
            bodies = await self._session.commit_each(
                Scan(BODIES, start=f"{BODIES}{id}.", end=f"{BODIES}{id}/") for id in ids.values()
            )
            unfinished = set(map(_get_id, bodies))
            leftovers += [key for key in keys if ids[key] not in unfinished]
        await self._session.commit_each(map(Delete, leftovers))

    async def _wait_for_change(self, revision: int, seconds: float) -> None:
        context = self._session.context
        async with context.db.watch(prefix=STATE, after=revision) as changes:
            await context.poll_event(changes, seconds)


def _get_id(key: str) -> str:
    """Return the ticket's ID in any key that belongs to a message."""
    return key.rpartition("/")[2].partition(".")[0]


def _list_dead_consumers(state: CommitResult) -> dict[str, bool]:
    """Return their names, and whether they have closed in an orderly way."""
    entries = CONSUMERS.select(state.found.values())
    consumers = {CONSUMERS.get_leaf(entry.key): bool(entry.raw) for entry in entries}
    return {name: one for name, one in consumers.items() if ALIVE.make_key(name) not in state.found}


async def return_claims(
    session: Session, consumer: str, *, is_interrupted: bool, when: Sequence[TxnGuard]
) -> None:
    """Move all of a consumer's claims back and forget it, but only while ``when`` is true."""
    scan = Scan(get_claims_prefix(consumer), _PAGE_KEYS)
    while (claims := await session.commit(scan, when=when)).found:
        await move_back(session, [*claims.found.values()], is_interrupted=is_interrupted, when=when)
    await forget(session, consumer, when=when)


async def forget(session: Session, consumer: str, *, when: Sequence[TxnGuard]) -> bool:
    """Delete a consumer's keys, unless it has claims. One that is on its way then has no effect."""
    claims = Folder(get_claims_prefix(consumer), ".+")
    deletes = (Delete(folder.make_key(consumer)) for folder in (ALIVE, CONSUMERS, REPORTS))
    return bool(await session.commit(*deletes, when=[*when, IsEmpty(claims.prefix, claims.end)]))


async def move_back(
    session: Session, entries: Sequence[Entry], *, is_interrupted: bool, when: Sequence[TxnGuard]
) -> None:
    for batch in (batches := Batches(entries, ops_per_item=2)):
        with batches.shrink_if_refused(batch):
            await session.commit(
                *(Delete(one.key) for one in batch),
                *(Ticket.parse(one.key).put_back(is_interrupted=is_interrupted) for one in batch),
                when=[*when, *batch],
            )
