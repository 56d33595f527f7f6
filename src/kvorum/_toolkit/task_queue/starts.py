"""Counts the deaths that a message may have caused.

A dead consumer writes nothing. So it adds one before it starts a suspect message, and subtracts it
again if it lives to see the message go to somebody else. When in doubt, the count is too low.
"""

from __future__ import annotations

from kvorum._toolkit.task_queue.holdings import HeldMessage, Outcome
from kvorum._toolkit.task_queue.session import Session
from kvorum._toolkit.task_queue.tickets import Ticket
from kvorum.client import Delete, Entry, Get, Key, Put, TxnGuard


async def read_deaths(session: Session, ticket: Ticket) -> int:
    return _parse(await _read(session, ticket)) if ticket.is_suspect else 0


async def record_start(session: Session, message: HeldMessage) -> None:
    claim = message.claim
    if message.outcome is None and claim.lease is session.lease and not message.has_recorded_start:
        message.has_recorded_start = True
        await _add(session, message.ticket, 1, claim.key.mod_revision == claim.revision)


async def withdraw_start(session: Session, message: HeldMessage) -> None:
    if message.has_recorded_start and message.outcome is not Outcome.DIED:
        await _add(session, message.ticket, -1)
        message.has_recorded_start = False


async def _add(session: Session, ticket: Ticket, change: int, *when: TxnGuard) -> None:
    """Try once, because a failed condition may mean that only the response was lost."""
    key, entry = Key(ticket.starts_key), await _read(session, ticket)
    if (count := _parse(entry) + change) >= 0:
        write = Put(key, str(count)) if count else Delete(key)
        guards = [session.is_alive, entry or key.missing, *when]
        if not (
            result := await session.commit(write, when=guards, otherwise=[Get(session.alive_key)])
        ):
            session.check_alive(result)  # the next session then tries again


async def _read(session: Session, ticket: Ticket) -> Entry | None:
    return (await session.commit(Get(ticket.starts_key))).found.get(ticket.starts_key)


def _parse(entry: Entry | None) -> int:
    return int(entry.raw[:9]) if entry is not None and entry.raw.isdigit() else 0
