"""Claims messages, and moves those of dead consumers back."""

from __future__ import annotations

import asyncio
import logging
import time
from collections import deque
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from itertools import accumulate
from math import inf
from typing import Final, NamedTuple, NoReturn

from kvorum.client import (
    AsyncClient,
    CommitResult,
    Delete,
    Entry,
    Get,
    Key,
    Lease,
    Put,
    TxnGuard,
)
from kvorum.client.errors import Compacted, LeaseLost, QuotaExceeded, Unavailable
from kvorum.client.txn_ops import Scan, TxnOp
from kvorum.recipes.aio.call_context import RecipeCallContext
from kvorum.recipes.aio.waiting_line import Place, WaitingLine
from kvorum.recipes.task_queue.tickets import MAX_MOVES, Claim, Ticket

log: Final = logging.getLogger(__name__)

_MAX_CLAIMS: Final = 16
_MAX_CLAIM_BYTES: Final = 1 << 20
_MAX_SCAN: Final = 8 * _MAX_CLAIMS


class _View(NamedTuple):
    """A consumer's key and place in a queue's line, and the first messages."""

    own: str
    place: Place
    tickets: list[Ticket]

    def list_own_tickets(self, is_overdue: bool) -> list[Ticket]:
        """Each consumer that is ahead may be about to claim a batch."""
        start = 0 if is_overdue else self.place.position * _MAX_CLAIMS
        return self.tickets[start : start + _MAX_CLAIMS]


class Consumer:
    """Claims messages while it has room for them, and passes them to ``deliver``. Its methods must
    be called in the event loop of its client.

    If its lease is lost, it continues with a new one. Others then get the messages that it has.
    """

    def __init__(self, db: AsyncClient, ttl: int, deliver: Callable[[Claim, bytes], None]) -> None:
        self._db, self._ttl, self._deliver = db, ttl, deliver
        self._limit, self._unsettled = inf, 0
        self._queues: set[str] = set()
        self._settled: deque[tuple[Claim, TxnOp]] = deque()
        """The claims to end, and what else to do for each."""
        self._own_places: dict[str, str] = {}
        """This consumer's key in the line of each queue."""
        self._is_closing = False
        self._has_changed, self._has_room = asyncio.Event(), asyncio.Event()
        self._turn = asyncio.Lock()
        """The queues share the room, and take it in turns."""

    def set_limit(self, limit: int) -> None:
        """Have at most this many messages; 0 for any number."""
        self._limit = limit or inf
        self._has_room.set()

    def set_queues(self, queues: set[str]) -> None:
        self._queues = queues
        self._has_changed.set()

    def settle(self, claim: Claim, is_done: bool, is_interrupted: bool) -> None:
        """Delete a message if it ``is_done``, and otherwise put it back."""
        ticket = claim.ticket
        op = Delete(ticket.body_key) if is_done else ticket.put_back(is_interrupted=is_interrupted)
        self._settled.append((claim, op))
        self._unsettled -= 1
        self._has_changed.set()
        self._has_room.set()

    def close(self) -> None:
        """Let `run` put back all messages, and return."""
        self._is_closing = True
        self._has_changed.set()

    async def run(self) -> None:
        """Wait through outages. Raises the client's other errors."""
        while not self._is_closing:
            self._context = RecipeCallContext(self._db, "the consumer of tasks", None)
            try:
                async with self._context.hold_lease(self._register, self._ttl):
                    await self._run_with_lease()
            except* (LeaseLost, Unavailable):
                log.warning("This worker has lost its lease, so its tasks may run again elsewhere")
            except* QuotaExceeded as errors:
                log.error("This worker is waiting for space: %s", errors.exceptions[0])
                await asyncio.sleep(1)

    async def _register(self, lease: Lease) -> None:
        self._lease, self._alive = lease, Key(f"state/alive/{lease.id:x}")
        self._own_places.clear()
        self._revision = (
            await self._commit(
                Put(self._alive, "", lease=lease), Put(f"state/consumers/{lease.id:x}", "")
            )
        ).revision

    async def _commit(
        self, *ops: TxnOp, when: Sequence[TxnGuard] = (), otherwise: tuple[TxnOp, ...] = ()
    ) -> CommitResult:
        while True:
            try:
                result = await self._context.commit(*ops, when=tuple(when), otherwise=otherwise)
            except QuotaExceeded as error:  # giving up the lease would not help
                log.error("This worker is waiting for space: %s", error)
                await asyncio.sleep(1)
            else:
                self._revision = result.revision
                return result

    async def _run_with_lease(self) -> None:
        async with asyncio.TaskGroup() as group:
            sweeper, tasks = group.create_task(self._sweep()), dict[str, asyncio.Task[None]]()
            self._claiming = ""
            while not self._is_closing:
                self._has_changed.clear()
                for queue, task in list(tasks.items()):
                    if task.done() or (queue not in self._queues and queue != self._claiming):
                        tasks.pop(queue).cancel()
                for queue in self._queues - tasks.keys():
                    tasks[queue] = group.create_task(self._consume(queue))
                await self._write_changes()
                await self._has_changed.wait()
            for task in (sweeper, *tasks.values()):
                task.cancel()
        await self._write_changes()
        # Without the first key, a claim that is still on its way has no effect.
        await self._commit(
            Delete(self._alive), Put(f"state/consumers/{self._lease.id:x}", "closed")
        )
        await self._return_claims(f"{self._lease.id:x}", is_interrupted=False)

    async def _write_changes(self) -> None:
        """Leave the lines in which this consumer only delays others, and end settled claims."""
        for queue in list(self._own_places):
            is_idle = queue not in self._queues or self._unsettled >= self._limit
            if is_idle and (key := self._own_places.pop(queue, "")):
                await self._commit(Delete(key))
        while self._settled:
            batch = [self._settled.popleft() for _ in range(min(len(self._settled), MAX_MOVES))]
            # The claims of an earlier lease have been moved back.
            if batch := [(claim, op) for claim, op in batch if claim.lease == self._lease.id]:
                ops = [one for claim, op in batch for one in (Delete(claim.key), op)]
                # The second condition keeps a repeated request from putting a message back twice.
                await self._commit(*ops, when=[self._alive.exists, Key(batch[0][0].key).exists])

    # Claiming

    async def _consume(self, queue: str) -> None:
        line, is_overdue = WaitingLine(f"waiting/{queue}/", watched=1), False
        view: _View | None = None
        while queue in self._queues:
            if view is None or view.list_own_tickets(is_overdue):
                async with self._turn:
                    while self._unsettled >= self._limit:
                        self._has_room.clear()
                        await self._has_room.wait()
                        view = None
                    self._claiming = queue
                    tickets = view.list_own_tickets(is_overdue) if view else []
                    view = await self._claim_and_look(queue, line, tickets)
                    is_overdue &= not tickets
                    self._claiming = ""
            else:
                waits = partial(self._watch, queue, view), partial(self._poll, queue)
                is_overdue = bool(await line.wait(self._context, view.own, view.place, *waits))
                view = view if view.list_own_tickets(False) else None
        self._has_changed.set()

    async def _watch(self, queue: str, view: _View) -> None:
        """Add the next message to the view, which saves a request before the claim."""
        async with self._db.watch(prefix=f"queues/{queue}/", after=view.place.revision) as changes:
            while (change := await self._context.wait_for_event(changes)).entry is None:
                pass
            view.tickets.append(Ticket.parse(change.key))

    async def _poll(self, queue: str) -> bool:
        """Return True if a message has waited for long, so those ahead may be frozen."""
        first = await self._commit(Scan(f"queues/{queue}/", 1))
        await asyncio.sleep(0.05 * bool(first.found))
        return any([await self._commit(when=[entry]) for entry in first.found.values()])

    async def _claim_and_look(
        self, queue: str, line: WaitingLine, tickets: list[Ticket]
    ) -> _View | None:
        """Claim some of these messages, and then go to the end of the line, if there is room for
        more. Return None if there is not, or if another consumer was faster."""
        sizes = accumulate(ticket.size for ticket in tickets)
        fitting = max(1, sum(size <= _MAX_CLAIM_BYTES for size in sizes))
        room = self._limit - self._unsettled
        claims = [Claim(self._lease.id, one) for one in tickets[: int(min(fitting, room))]]
        keys = [Key(f"queues/{claim.ticket}") for claim in claims]
        bodies = [Get(claim.ticket.body_key) for claim in claims]
        old = self._own_places.pop(queue, "")
        own = "" if len(claims) >= room else line.make_key(self._revision, self._lease)
        own = own if claims else old or own
        moves: list[TxnOp] = [] if own == old else [Delete(old)] * bool(old)
        moves += [Put(own, "", lease=self._lease)] * (own not in ("", old))
        scans = [Scan(f"queues/{queue}/", _MAX_SCAN), *line.scan(own)] if own else []
        result = await self._commit(
            *map(Delete, keys),
            *(Put(claim.key, "") for claim in claims),
            *bodies,
            *moves,
            *scans,
            when=[self._alive.exists, *(key.exists for key in keys)],
            otherwise=(*moves, Get(self._alive), *(Get(claim.key) for claim in claims[:1])),
        )
        if own:
            self._own_places[queue] = own
        if not result and self._alive not in result.found:
            raise LeaseLost("the consumer's key is gone")
        if result:
            self._pass_on(claims, result)
        elif claims[0].key in result.found:  # the first response was lost
            self._pass_on(claims, await self._commit(*bodies))
        if not (result and own):
            return None
        waiting = [Ticket.parse(key) for key in result.found if key.startswith("queues/")]
        return _View(own, line.locate(result, own), waiting)

    def _pass_on(self, claims: list[Claim], bodies: CommitResult) -> None:
        for claim in claims:
            self._unsettled += 1
            if (body := bodies.found.get(claim.ticket.body_key)) is None:  # deleted by hand
                self.settle(claim, is_done=True, is_interrupted=False)
            else:
                self._deliver(claim, body.raw)
        if self._own_places and self._unsettled >= self._limit:
            self._has_changed.set()

    # Moving messages back

    async def _sweep(self) -> NoReturn:
        """Return the claims of consumers that are gone, and the delayed messages that are due."""
        while True:
            state = await self._commit(
                Get(prefix="state/consumers/"),
                Scan("state/alive/"),
                Scan("state/delayed/", MAX_MOVES),
            )
            due, pause = list[Entry](), inf
            for key, entry in state.found.items():
                kind, name = key.split("/")[1:3]
                if kind == "consumers" and f"state/alive/{name}" not in state.found:
                    await self._return_claims(name, is_interrupted=not entry.raw)
                elif kind == "delayed" and float(name) <= time.time():
                    due.append(entry)
                elif kind == "delayed":
                    pause = min(pause, float(name) - time.time())
            if due:
                await self._move_back(due, is_interrupted=False)
                continue
            with suppress(Compacted):
                wait = partial(self._wait_for_change, state.revision, pause)
                await self._context.retry_while_unavailable(wait)

    async def _wait_for_change(self, revision: int, seconds: float) -> None:
        async with self._db.watch(prefix="state/", after=revision) as changes:
            await self._context.poll_event(changes, seconds)

    async def _return_claims(self, lease: str, *, is_interrupted: bool) -> None:
        while found := (await self._commit(Scan(f"claims/{lease}/", MAX_MOVES))).found:
            await self._move_back(list(found.values()), is_interrupted=is_interrupted)
        await self._commit(Delete(f"state/consumers/{lease}"))

    async def _move_back(self, entries: list[Entry], *, is_interrupted: bool) -> None:
        puts = (Ticket.parse(one.key).put_back(is_interrupted=is_interrupted) for one in entries)
        await self._commit(*(Delete(one.key) for one in entries), *puts, when=entries)
