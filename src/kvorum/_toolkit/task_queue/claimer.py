"""Claims messages from a consumer's queues, during one session."""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Callable, Sequence
from functools import partial
from typing import Final

from kvorum._toolkit.large_values import read_async
from kvorum._toolkit.layouts.task_queues import LINE_FENCE, WAITING
from kvorum._toolkit.lowlevel import Batches, get_view
from kvorum._toolkit.once import Fence, Once
from kvorum._toolkit.task_queue.claim_gate import ClaimGate
from kvorum._toolkit.task_queue.holdings import Claim, HeldMessage, Holdings, Outcome
from kvorum._toolkit.task_queue.lookout import Lookout
from kvorum._toolkit.task_queue.preview import PREVIEW_SIZE, Preview
from kvorum._toolkit.task_queue.session import Session
from kvorum._toolkit.task_queue.starts import read_deaths
from kvorum._toolkit.task_queue.tickets import Ticket
from kvorum._toolkit.task_queue.waiting import MAX_CLAIMS, View, Waiter, list_tickets, scan_queue
from kvorum._toolkit.waiting_line import WaitingLine
from kvorum.client import CommitResult, Delete, Entry, Get, LeaseLost, Put, TxnOp
from kvorum.client.txn_ops import Scan

Deliver = Callable[[HeldMessage, bytes], None]

_LINE_FENCE: Final = Fence(LINE_FENCE)
_MAX_SCAN: Final = 8 * MAX_CLAIMS
_MAX_QUEUES_WITHOUT_LOOKOUT: Final = 4
"""The lookout receives the changes of all queues, so it must replace many watches to pay off."""


def choose_batch(entries: Sequence[Entry], room: float) -> dict[Ticket, Entry]:
    """Return the first tickets whose messages fit into the room, and into one response."""
    tickets = (Ticket.parse(entry.key) for entry in entries[: int(min(len(entries), room))])
    return dict(zip(Batches(tickets, size_of=lambda one: one.size).take(), entries, strict=False))


class Claimer:
    """Runs one task for each queue. The queues share the consumer's room, and take it in turns."""

    def __init__(
        self, session: Session, holdings: Holdings, deliver: Deliver, group: asyncio.TaskGroup
    ) -> None:
        self._session, self._holdings, self._deliver = session, holdings, deliver
        self._group, self._places = group, session.places
        self._gate, self._lookout = ClaimGate(session), Lookout(session)
        self._lookout_task: asyncio.Task[None] | None = None
        self._queues: set[str] = set()
        self._tasks: dict[str, asyncio.Task[None]] = {}
        self._turn = asyncio.Lock()
        self._wanting_turn: set[str] = set()
        self._claiming: str | None = None
        """The queue whose task must not be canceled, because a claim would be left behind."""
        self._line_lengths: dict[str, int] = {}
        self._previews = defaultdict[str, Preview](Preview)

    def set_queues(self, queues: set[str]) -> None:
        self._queues = queues
        for queue, task in list(self._tasks.items()):
            if task.done() or (queue not in queues and queue != self._claiming):
                self._tasks.pop(queue).cancel()
        for queue in queues - self._tasks.keys():
            self._tasks[queue] = self._group.create_task(self._consume(queue))
        if len(queues) > _MAX_QUEUES_WITHOUT_LOOKOUT and self._lookout_task is None:
            self._lookout_task = self._group.create_task(self._lookout.run())

    def cancel(self) -> None:
        for task in (*self._tasks.values(), self._lookout_task):
            if task is not None:
                task.cancel()

    async def leave_lines(self) -> None:
        """Leave the lines in which this consumer delays others. If it is full, it still stays in
        those of empty queues, or each message would cost two requests for each of them."""
        queues = self._places.keys() - self._queues
        if self._holdings.room <= 0:
            queues |= self._places.keys() & self._wanting_turn
        await self._session.commit_each([Delete(self._places.pop(queue)) for queue in queues])

    async def _consume(self, queue: str) -> None:
        waiter = Waiter(self._session, self._lookout, queue)
        view: View | None = None
        while queue in self._queues:
            if view is None or view.list_own_tickets():
                view = await self._take_turn(queue, view)
            else:
                view = await waiter.wait(view)
        self._holdings.has_changed.set()

    async def _take_turn(self, queue: str, view: View | None) -> View | None:
        self._wanting_turn.add(queue)
        self._leave_lines_if_full()
        try:
            async with self._turn:
                await self._holdings.wait_for_room()
                self._wanting_turn.discard(queue)
                if not (tickets := self._previews[queue].take()):
                    if view is None or queue not in self._places:
                        view = await self._claim_and_look(queue, [])
                    tickets = view.list_own_tickets() if view else []
                if tickets:
                    await self._gate.wait_for_space()
                    view = await self._claim_and_look(queue, tickets)
                self._leave_lines_if_full()
                return view
        finally:
            self._wanting_turn.discard(queue)

    def _leave_lines_if_full(self) -> None:
        if self._holdings.room <= 0 and not self._wanting_turn.isdisjoint(self._places):
            self._holdings.has_changed.set()

    async def _claim_and_look(self, queue: str, entries: Sequence[Entry]) -> View | None:
        """Claim some of these tickets, and then go to the end of the line, if there is room for
        more. Return None if there is not, or if another consumer was faster."""
        session, line = self._session, WaitingLine(f"{WAITING}{queue}/", watched=1)
        room = max(self._holdings.room, 0)
        batch = choose_batch(entries, room)
        preview, self._claiming = self._previews[queue], queue
        async with session.claim_lock:
            old = self._places.pop(queue, None)  # with the lock, or it would look like a stray key
            if len(batch) >= room:
                own = None
            elif batch or old is None:
                revision = get_view(session.context.db).session.timeline.revision
                own = line.make_key(revision, session.lease)
            else:
                own = old
            looks = self._choose_looks(queue, line, own)
            if batch or old is not None or own is None:
                result = await self._claim(batch, self._change_place(old, own), looks)
            else:
                result = await self._join(own, looks)
            if key := (old if result is None else own):
                self._places[queue] = key
        self._claiming = None
        if not (result and result.counts):  # the looks are lost together with a response
            preview.pause()
            return None
        if own is None:
            preview.keep(list_tickets(result))
            return None
        place = line.locate(result, own)
        self._line_lengths[queue] = place.workers
        if place.workers > 1:
            preview.pause()
        return View(own, place, list_tickets(result))

    def _choose_looks(self, queue: str, line: WaitingLine, own: str | None) -> list[Scan]:
        if own is None:
            return scan_queue(queue, PREVIEW_SIZE) if self._previews[queue].is_wanted else []
        # Each consumer that is ahead in the line may take one batch.
        limit = min(max(self._line_lengths.get(queue, 0), 1) * MAX_CLAIMS, _MAX_SCAN)
        return [*scan_queue(queue, limit), *line.scan(own)]

    def _change_place(self, old: str | None, new: str | None) -> list[TxnOp]:
        ops: list[TxnOp] = []
        if old is not None and old != new:
            ops.append(Delete(old))
        if new is not None and old != new:
            ops.append(Put(new, "", lease=self._session.lease))
        return ops

    async def _join(self, own: str, looks: Sequence[TxnOp]) -> CommitResult:
        """If this arrived late, the line would have a place in which nobody waits."""
        put = Put(own, "", lease=self._session.lease)
        once = Once(_LINE_FENCE, put, *looks, when=[self._session.is_alive], witness=put)
        if not (result := await self._session.commit_once(once)):
            raise LeaseLost("the consumer's key is gone")
        return result

    async def _claim(
        self, batch: dict[Ticket, Entry], moves: Sequence[TxnOp], looks: Sequence[TxnOp]
    ) -> CommitResult | None:
        """Claim and deliver all of these messages, and move in the line. Return None if another
        consumer was faster, and a false result if the response was lost."""
        session = self._session
        earlier = {ticket: self._holdings.find(ticket) for ticket in batch}
        keys = [session.get_claim_key(ticket) for ticket in batch]
        read_bodies = [Get(ticket.body_key) for ticket in batch]
        result = await session.commit(
            *(Delete(entry.key) for entry in batch.values()),
            *(Put(key, "") for key in keys),
            *read_bodies,
            *moves,
            *looks,
            when=[session.is_alive, *batch.values()],
            otherwise=[Get(session.alive_key), *map(Get, keys[:1])],
        )
        if result:
            await self._pass_on(earlier, result.revision, result)
            return result
        session.check_alive(result)
        if not (keys and (claimed := result.found.get(keys[0]))):
            return None
        await self._pass_on(earlier, claimed.mod_revision, await session.commit(*read_bodies))
        return result

    async def _pass_on(
        self, earlier: dict[Ticket, HeldMessage | None], revision: int, bodies: CommitResult
    ) -> None:
        for ticket in earlier:
            body = await self._read_body(bodies.found.get(ticket.body_key))
            deaths = await read_deaths(self._session, ticket)
            claim = Claim(self._session.get_claim_key(ticket), revision, self._session.lease)
            if (message := self._holdings.add(ticket, claim, earlier[ticket])) is None:
                continue
            if body is None:  # it was finished by a consumer that had lost its claim
                self._holdings.settle(message, Outcome.DONE)
            else:
                message.deaths = deaths
                self._deliver(message, body)

    async def _read_body(self, entry: Entry | None) -> bytes | None:
        if entry is None:
            return None
        context = self._session.context
        return await context.retry_while_unavailable(partial(read_async, context.db, entry))
