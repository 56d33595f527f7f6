"""Receives messages from queues, and keeps them through the loss of its lease."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable
from math import inf
from typing import Final

from kvorum._toolkit.aio.call_context import RecipeCallContext
from kvorum._toolkit.aio.outages import keep_trying
from kvorum._toolkit.descriptions import Description, Kind
from kvorum._toolkit.lowlevel import Batches
from kvorum._toolkit.task_queue.claimer import Claimer, Deliver
from kvorum._toolkit.task_queue.failures import FailureCounter
from kvorum._toolkit.task_queue.holdings import HeldMessage, Holdings, Outcome
from kvorum._toolkit.task_queue.recovery import keep_comparing, recover
from kvorum._toolkit.task_queue.reporter import Reporter
from kvorum._toolkit.task_queue.session import Session, log
from kvorum._toolkit.task_queue.starts import record_start, withdraw_start
from kvorum._toolkit.task_queue.sweeper import Sweeper, forget, return_claims
from kvorum.client import AsyncClient, Delete, Get, Lease, Put
from kvorum.client.errors import LeaseLost, OutcomeUnknown, QuotaExceeded, Unavailable
from kvorum.client.lock_keys import get_host_and_pid

_Count = Callable[[Session, HeldMessage], Awaitable[None]]

_DESCRIPTION: Final = "the consumer of tasks"
_MAX_FORMER_SESSIONS: Final = 16
"""If more end in a row before they have recovered, the oldest is left to the sweepers."""
_DELETION_PAUSE_SECONDS: Final = 0.01
"""After each transaction that deletes messages, so that very short tasks share the next one."""


class Consumer:
    """Claims messages while it has room for them, and passes them to ``deliver``. Its methods must
    be called in the event loop of its client.

    If its lease is lost, it calls ``on_lost``, continues with a new one, and takes back what nobody
    else has claimed. Check `HeldMessage.may_start` before you start one, and always settle it.
    """

    def __init__(
        self, db: AsyncClient, ttl: int, deliver: Deliver, on_lost: Callable[[], None]
    ) -> None:
        self._db, self._ttl, self._deliver, self._on_lost = db, ttl, deliver, on_lost
        self.description = Description(Kind.TASK_QUEUES, get_host_and_pid())
        """Can be replaced before `run`."""
        self.failures = FailureCounter(db)
        self.reporter = Reporter()
        self._holdings = Holdings()
        self._queues: set[str] = set()
        self._former_names: deque[str] = deque(maxlen=_MAX_FORMER_SESSIONS)
        self._to_count: deque[tuple[_Count, HeldMessage, Callable[[], None]]] = deque()
        self._dead_since: dict[str, float] = {}
        self._has_finished_late = False
        """Whether it has finished a message that another consumer may be about to start."""
        self._is_closing = False

    def set_limit(self, limit: int) -> None:
        """Have at most this many messages; 0 for any number."""
        self._holdings.set_limit(limit or inf)

    def set_queues(self, queues: set[str]) -> None:
        self._queues = queues
        self.reporter.set_queues(queues)
        self._holdings.has_changed.set()

    def record_start(self, message: HeldMessage, then: Callable[[], None]) -> None:
        """Do this before you start a suspect message. Check `may_start` again in ``then``."""
        self._to_count.append((record_start, message, then))
        self._holdings.has_changed.set()

    def withdraw_start(self, message: HeldMessage, then: Callable[[], None]) -> None:
        """Call ``then`` once this consumer's death would no longer count for a settled message."""
        self._to_count.append((withdraw_start, message, then))
        self._holdings.has_changed.set()

    def settle(self, message: HeldMessage, outcome: Outcome) -> None:
        """A message that is done is deleted, even if another consumer has claimed it by now."""
        self._holdings.settle(message, outcome)

    def close(self) -> None:
        """Let `run` put back all messages, and return."""
        self._is_closing = True
        self._holdings.has_changed.set()

    async def run(self) -> None:
        """Wait through outages. Raises the client's other errors."""
        async with asyncio.TaskGroup() as group:
            deleter = group.create_task(self._keep_deleting())
            counter = group.create_task(self.failures.run())
            while not await keep_trying(self._try_session, _DESCRIPTION, also=(QuotaExceeded,)):
                pass
            deleter.cancel()
            counter.cancel()
        await self.failures.close()

    # Deleting needs neither a lease nor space

    async def _keep_deleting(self) -> None:
        context = RecipeCallContext(self._db, _DESCRIPTION, None)
        while True:
            await self._holdings.has_deletions.wait()
            self._holdings.has_deletions.clear()
            try:
                await self._delete_finished(context)
            except OutcomeUnknown:  # it hides a refusal, and a worker would take it for an outage
                self._holdings.has_deletions.set()
            await asyncio.sleep(_DELETION_PAUSE_SECONDS)

    async def _delete_finished(self, context: RecipeCallContext) -> None:
        """A late request does no harm, because no other message has these keys."""
        holdings = self._holdings
        for messages in (batches := Batches(list(holdings.to_delete.values()), ops_per_item=5)):
            claims = [message.claim for message in messages]
            with batches.shrink_if_refused(messages):
                await context.commit(*(op for message in messages for op in _delete(message)))
                for message, claim in zip(messages, claims, strict=True):
                    holdings.confirm_deletion(message, claim)
            if not all(claim.lease.held for claim in claims):
                self._has_finished_late = True
                holdings.has_changed.set()

    # Sessions

    async def _try_session(self) -> bool:
        """Return whether the consumer has closed."""
        context = RecipeCallContext(self._db, _DESCRIPTION, None)
        has_closed = False

        async def register(lease: Lease) -> Session:
            session, former_names = Session(context, lease), list(self._former_names)
            self._former_names.append(session.name)
            await session.register(former_names, self.description.encode())
            return session

        try:
            async with context.hold_lease(register, self._ttl, self._notice_loss) as session:
                await self._recover(session)
                await self._consume(session)
                await self._put_back_all(session)
                has_closed = True
        except* (LeaseLost, Unavailable):
            log.warning("This worker has lost its lease, so others may take over its tasks")
        return has_closed

    def _notice_loss(self) -> None:
        self._holdings.has_changed.set()
        self._on_lost()

    async def _recover(self, session: Session) -> None:
        former_names = [name for name in self._former_names if name != session.name]
        if former_names:
            await recover(session, self._holdings, former_names)
        self._former_names.clear()
        self._former_names.append(session.name)

    async def _consume(self, session: Session) -> None:
        """Return when the consumer is closing."""
        has_changed = self._holdings.has_changed
        async with asyncio.TaskGroup() as group:
            sweeper = group.create_task(Sweeper(session, self._holdings, self._dead_since).run())
            comparer = group.create_task(keep_comparing(session, self._holdings))
            reporter = group.create_task(self.reporter.run(session, self.description.by))
            claimer = Claimer(session, self._holdings, self._deliver, group)
            while not self._is_closing:
                has_changed.clear()
                if not session.lease.held:
                    raise LeaseLost("the consumer's lease has ended")
                claimer.set_queues(self._queues)
                await claimer.leave_lines()
                await self._put_back_settled(session)
                await self._count_starts(session)
                await self._announce_late_finish(session)
                await has_changed.wait()
            sweeper.cancel()
            comparer.cancel()
            reporter.cancel()
            claimer.cancel()

    async def _count_starts(self, session: Session) -> None:
        while self._to_count:
            count, message, then = self._to_count[0]
            await count(session, message)
            self._to_count.popleft()
            then()

    async def _put_back_settled(self, session: Session) -> None:
        while settled := self._holdings.to_put_back.copy():
            for message in settled:
                await withdraw_start(session, message)
            # The others have been taken over.
            own = [message for message in settled if message.claim.lease is session.lease]
            for batch in (batches := Batches(own, ops_per_item=2)):
                with batches.shrink_if_refused(batch):
                    await _put_back(session, batch)
            del self._holdings.to_put_back[: len(settled)]

    async def _announce_late_finish(self, session: Session) -> None:
        """Any change below ``state/`` makes the other consumers check what they have taken over."""
        if self._has_finished_late:
            self._has_finished_late = False
            await session.commit(Put(session.consumer_key, ""), when=[session.is_alive])

    async def _put_back_all(self, session: Session) -> None:
        while self._holdings.to_delete:
            await self._delete_finished(session.context)
        await self._announce_late_finish(session)
        await self._put_back_settled(session)
        for message in list(self._holdings.unsettled.values()):
            await withdraw_start(session, message)
        if not await forget(session, session.name, when=[]):
            # Without the first key, a claim that is still on its way has no effect.
            ops = Delete(session.alive_key), Put(session.consumer_key, "closed")
            await session.commit(*ops, when=[session.is_alive])
            await return_claims(session, session.name, is_interrupted=False, when=[])


async def _put_back(session: Session, messages: list[HeldMessage]) -> None:
    first = messages[0].claim
    result = await session.commit(
        *(Delete(message.claim.key) for message in messages),
        *(message.put_back() for message in messages),
        # The second condition keeps a repeated request from putting them back twice.
        when=[session.is_alive, first.key.mod_revision == first.revision],
        otherwise=[Get(session.alive_key)],
    )
    if not result:
        session.check_alive(result)


def _delete(message: HeldMessage) -> list[Delete]:
    ops = [Delete(message.claim.key), *message.ticket.delete_body()]
    if not message.claim.lease.held:
        ops.append(Delete(prefix=message.ticket.waiting_prefix))
    return ops
