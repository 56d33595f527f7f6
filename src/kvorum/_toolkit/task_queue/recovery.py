"""Notices a restore, and after that or a lost lease, takes back what no other consumer has."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from typing import Final, NoReturn

from kvorum._toolkit.layouts.task_queues import DELAYED, get_claims_prefix
from kvorum._toolkit.lowlevel import Batches
from kvorum._toolkit.task_queue.holdings import Claim, HeldMessage, Holdings
from kvorum._toolkit.task_queue.session import Session, log
from kvorum._toolkit.task_queue.starts import withdraw_start
from kvorum._toolkit.task_queue.sweeper import return_claims
from kvorum._toolkit.task_queue.tickets import Ticket
from kvorum._wire.pb import etcdserverpb as pb
from kvorum.client import Delete, Entry, Get, LeaseLost, Put
from kvorum.client.operations.kv import SessionWithOptions
from kvorum.client.plan import Plan
from kvorum.client.rpc_methods import TIME_TO_LIVE

_COMPARISONS_PER_TTL: Final = 4
_PAUSE_PER_CLAIM_SECONDS: Final = 0.001
"""Keeps a consumer with very many messages from spending its time on comparisons."""


async def keep_comparing(session: Session, holdings: Holdings) -> NoReturn:
    """Raise LeaseLost if the store does not have what the consumer holds, or has more.

    A restore can bring back claims that it has finished, on a lease that it still renews. No error
    or revision shows that reliably: a restore that bumps the revision looks like a compaction.
    """
    while True:
        pause = len(holdings.unsettled) * _PAUSE_PER_CLAIM_SECONDS
        await asyncio.sleep(max(session.lease.ttl / _COMPARISONS_PER_TTL, pause))
        async with session.claim_lock:
            is_same = await _has_same_claims(session, holdings) and await _has_places(session)
            # If the lease has ended instead, its renewal reports that.
            if not is_same and await session.commit(when=[session.is_alive]):
                log.warning("The store was restored, so this worker starts over with a new lease")
                raise LeaseLost("the store was restored")
            await _delete_stray_keys(session, session.lease.id)


async def _has_same_claims(session: Session, holdings: Holdings) -> bool:
    """Messages can be settled during the scan, so the store may or may not have those."""
    messages = *holdings.unsettled.values(), *holdings.to_delete.values(), *holdings.to_put_back
    known = {(one.claim.key, one.claim.revision) for one in messages}
    prefix = get_claims_prefix(session.name)
    stored = {(one.key, one.mod_revision) async for one in session.scan(prefix)}
    held = (one.claim for one in holdings.unsettled.values() if one.claim.lease is session.lease)
    return {(claim.key, claim.revision) for claim in held} <= stored <= known


async def _has_places(session: Session) -> bool:
    found = await session.commit_each(map(Get, list(session.places.values())))
    return all(key in found for key in session.places.values())


async def _delete_stray_keys(session: Session, lease: int) -> None:
    """Delete the keys on a lease that the session does not use, such as places that it has left."""
    leased = await session.context.run(_plan_leased_keys, lease)
    await session.commit_each(map(Delete, leased - {session.alive_key, *session.places.values()}))


def _plan_leased_keys(view: SessionWithOptions, lease: int) -> Plan[set[str]]:
    response = yield from view.call(TIME_TO_LIVE, pb.LeaseTimeToLiveRequest(ID=lease, keys=True))
    return set(map(view.namespace.to_client_key, response.keys))


async def recover(session: Session, holdings: Holdings, former_names: Sequence[str]) -> None:
    """Move the claims of a consumer's former sessions to this one, and end those sessions."""
    # Also those that it is about to put back, or a sweeper would count an interruption.
    messages = {one.ticket.id: one for one in holdings.to_put_back} | holdings.unsettled
    while located := await _locate(session, messages, former_names):
        for batch in (batches := Batches(located, ops_per_item=2)):
            with batches.shrink_if_refused(batch):
                for message, claim in await _take_back(session, batch):
                    holdings.renew(message, claim)
                    del messages[message.ticket.id]
    for message in messages.values():  # these were taken over, and this consumer is not dead
        await withdraw_start(session, message)
    # What is left was never delivered, because the response to its claim was lost, or is back
    # after a restore.
    for name in former_names:
        await return_claims(session, name, is_interrupted=False, when=[])
        # The store may keep the old lease for much longer than the client has.
        await _delete_stray_keys(session, int(name, 16))


async def _locate(
    session: Session, messages: dict[str, HeldMessage], former_names: Sequence[str]
) -> list[tuple[HeldMessage, Entry]]:
    """Return the tickets that no other consumer has claimed. This looks in the order in which
    tickets move, so that it misses none."""
    if not messages:
        return []
    found: dict[str, Entry] = {}
    for prefix in (*map(get_claims_prefix, (session.name, *former_names)), DELAYED):
        found |= {Ticket.parse(one.key).id: one async for one in session.scan(prefix)}
    missing = [message.ticket for id, message in messages.items() if id not in found]
    waiting = await session.commit_each(Get(prefix=one.waiting_prefix) for one in missing)
    found |= {Ticket.parse(key).id: entry for key, entry in waiting.items()}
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
