"""After a lost lease, takes back the messages that no other consumer has claimed."""

from __future__ import annotations

from collections.abc import Sequence

from kvorum._toolkit.task_queue.holdings import Claim, HeldMessage, Holdings
from kvorum._toolkit.task_queue.session import Session, get_claims_prefix
from kvorum._toolkit.task_queue.sweeper import return_claims
from kvorum._toolkit.task_queue.tickets import DELAYED_PREFIX, MAX_MOVES, Ticket, make_batches
from kvorum.client import Delete, Entry, Get, Put


async def recover(session: Session, holdings: Holdings, former_names: Sequence[str]) -> None:
    """Move the claims of a consumer's former sessions to this one, and end those sessions."""
    # Also those that it is about to put back, or a sweeper would count an interruption.
    messages = {one.ticket.id: one for one in holdings.to_put_back} | holdings.unsettled
    while located := await _locate(session, messages, former_names):
        for batch in make_batches(located, MAX_MOVES):
            for message, claim in await _take_back(session, batch):
                holdings.renew(message, claim)
                del messages[message.ticket.id]
    # What is left was never delivered, because the response to its claim was lost.
    for name in former_names:
        await return_claims(session, name, is_interrupted=False, when=[])


async def _locate(
    session: Session, messages: dict[str, HeldMessage], former_names: Sequence[str]
) -> list[tuple[HeldMessage, Entry]]:
    """Return the tickets that no other consumer has claimed. This looks in the order in which
    tickets move, so that it misses none."""
    if not messages:
        return []
    found: dict[str, Entry] = {}
    for prefix in (*map(get_claims_prefix, (session.name, *former_names)), DELAYED_PREFIX):
        found |= {Ticket.parse(one.key).id: one async for one in session.scan(prefix)}
    missing = [message.ticket for id, message in messages.items() if id not in found]
    for tickets in make_batches(missing, MAX_MOVES):
        waiting = await session.commit(*(Get(prefix=one.waiting_prefix) for one in tickets))
        found |= {Ticket.parse(key).id: entry for key, entry in waiting.found.items()}
    return [(message, found[id]) for id, message in messages.items() if id in found]


async def _take_back(
    session: Session, located: Sequence[tuple[HeldMessage, Entry]]
) -> list[tuple[HeldMessage, Claim]]:
    """Return the new claims, or none if a ticket has moved in the meantime."""
    keys = {message: session.get_claim_key(message.ticket) for message, _ in located}
    result = await session.commit(
        # If a response was lost, the ticket is already where it belongs.
        *(Delete(entry.key) for message, entry in located if entry.key != keys[message]),
        *(Put(key, "") for key in keys.values()),
        when=[session.is_alive, *(entry for _, entry in located)],
        otherwise=[Get(session.alive_key)],
    )
    if not result:
        session.check_alive(result)
        return []
    return [(message, Claim(key, result.revision, session.lease)) for message, key in keys.items()]
