"""How the broker for Celery stores messages. This module does not depend on Celery.

- ``bodies/ID.SIZE``: a message. It is written once, and only its small *ticket* moves.
- ``queues/QUEUE/TICKET``: the messages that wait, in order.
- ``waiting/QUEUE/``: the consumers that have room for one (`WaitingLine`).
- ``claims/LEASE/QUEUE/TICKET``: the messages that a consumer has not acknowledged yet.
- ``state/alive/LEASE`` is on a consumer's lease, and ``state/consumers/LEASE`` outlasts it. When
  only the latter is left, any consumer moves the claims back.
- ``state/delayed/TIME/QUEUE/TICKET``: a message that has been interrupted more than once.
"""

from __future__ import annotations

import asyncio
import random
import time
from collections import deque
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from itertools import accumulate
from math import inf
from secrets import token_hex
from statistics import fmean
from typing import Final, NamedTuple, NoReturn

from kvorum.client import (
    AsyncClient,
    Client,
    CommitResult,
    Delete,
    Entry,
    Get,
    Key,
    Lease,
    Put,
    TxnGuard,
)
from kvorum.client.backoff import get_retry_delay
from kvorum.client.errors import Compacted, LeaseLost, QuotaExceeded, Unavailable
from kvorum.client.internal import send
from kvorum.client.rpc_methods import STATUS
from kvorum.client.txn_ops import Scan, TxnOp
from kvorum.integrations._celery_client import log
from kvorum.pb import etcdserverpb as pb
from kvorum.recipes.aio.call_context import RecipeCallContext
from kvorum.recipes.aio.waiting_line import Place, WaitingLine
from kvorum.recipes.blocking.call_context import RecipeCallContext as BlockingCallContext

MAX_PRIORITY: Final = 255
_MAX_MOVES: Final = 60
"""Messages per transaction. Each takes two of the 128 operations that etcd allows by default."""
_MAX_CLAIMS: Final = 16
_MAX_CLAIM_BYTES: Final = 1 << 20
_MAX_SCAN: Final = 8 * _MAX_CLAIMS
_MAX_USED_SHARE: Final = 0.8
"""Of the quota. The autopilot frees space from 70% on."""
_MAX_BACKLOG_SHARE: Final = 0.35
"""Of the quota. Claims, results and their history need about as much again."""
_RESERVED_SHARE: Final = 0.1
"""How far running tasks may exceed both limits."""
_OVERHEAD_BYTES: Final = 400
"""What a message needs in the store, besides its body."""
_ETCD_QUOTA_BYTES: Final = 2 << 30
"""The default of etcd 3.5, which does not report its quota."""
_FENCE: Final = "queues/fence"


class Ticket(NamedTuple):
    """Stands for a message in keys, which sort by priority and age."""

    queue: str
    """It contains no slash."""
    id: str
    size: int
    eta: int
    """When a consumer is going to start it, in seconds since 1970; 0 if at once."""
    interruptions: int = 0

    @classmethod
    def parse(cls, key: str) -> Ticket:
        queue, name = key.split("/")[-2:]
        id, *numbers = name.split(".")
        return cls(queue, id, *map(int, numbers))

    def __str__(self) -> str:
        return f"{self.queue}/{self.id}.{self.size}.{self.eta}.{self.interruptions}"

    @property
    def body_key(self) -> str:
        return f"bodies/{self.id}.{self.size}"

    def put_back(self, *, is_interrupted: bool) -> Put:
        """Only the first interruption is retried at once. The delays are random, so a message that
        kills its workers soon loses the company of those that were prefetched with it."""
        if not is_interrupted or self.eta > time.time():
            return Put(f"queues/{self}", "")
        ticket = self._replace(interruptions=self.interruptions + 1)
        if not self.interruptions:
            return Put(f"queues/{ticket}", "")
        due = time.time() + get_retry_delay(1, self.interruptions) * random.uniform(0.5, 1.5)
        return Put(f"state/delayed/{due:016.3f}/{ticket}", "")


class Publisher:
    """Adds messages to queues. Only one thread may use it."""

    def __init__(self, db: Client) -> None:
        self._db = db
        self._state: CommitResult | None = None
        self._stale_at = self._last_time = 0.0
        self._spare_bytes = inf
        """How much more this may publish before it checks the space again."""
        self._excess = 0.0
        """The share of the quota by which the store is over a limit."""

    def publish(self, queue: str, body: bytes, priority: int, eta: int, *, is_work: bool) -> None:
        """Add a message once, even if a response is lost. Raises the client's errors.

        If it ``is_work`` of a task that was accepted, such as the next one of a chain, this uses
        the reserve of space, and waits through outages.
        """
        start = partial(BlockingCallContext, self._db, f"the queue {queue!r}", None)
        context = start() if is_work else BlockingCallContext.without_waiting(*start.args)
        self._last_time = now = max(time.time(), self._last_time + 1e-6)
        id = f"{MAX_PRIORITY - priority:02x}{round(now * 1e6):014x}{token_hex(6)}"
        ticket = Ticket(queue, id, len(body), eta)
        puts = [Put(f"queues/{ticket}", ""), Put(ticket.body_key, body)]
        self._spare_bytes -= len(body) + _OVERHEAD_BYTES
        while True:
            if self._state is None or self._spare_bytes < 0 or time.monotonic() > self._stale_at:
                context.retry_while_unavailable(partial(self._refresh, context.db))
            if self._excess > (_RESERVED_SHARE if is_work else 0):
                raise QuotaExceeded(
                    "the store accepts no more tasks, because the rest of its quota is for workers"
                    " and locks. Let the workers catch up, lower result_expires, or run"
                    " `kvorumctl config set quota-backend-bytes`"
                )
            state, self._state = self._state, None
            assert state is not None
            if context.write_at_most_once(
                puts, state=state, fence=_FENCE, prefix="queues/", when=[]
            ):
                self._state = state
                return

    def _refresh(self, db: Client) -> None:
        started_at, status = time.monotonic(), send(db, STATUS, pb.StatusRequest())
        quota, used = status.dbSizeQuota or _ETCD_QUOTA_BYTES, status.dbSizeInUse
        self._state, backlog = db.commit(Get(_FENCE), retry=True), 0.0
        # Counting is slow, so it needs a reason. In a burst, the reported size lags behind.
        if used > _MAX_BACKLOG_SHARE * quota or self._spare_bytes < 0:
            sample = db.commit(Scan("bodies/", _MAX_SCAN), retry=True)
            size = fmean([int(key.rpartition(".")[2]) for key in sample.found] or [0])
            backlog = sample.counts[0] * (size + _OVERHEAD_BYTES)
        self._excess = max(used / quota - _MAX_USED_SHARE, backlog / quota - _MAX_BACKLOG_SHARE)
        self._spare_bytes, now = quota / 100, time.monotonic()
        self._stale_at = now + max(1, 20 * (now - started_at) * bool(backlog))


def purge(db: Client, queue: str) -> int:
    """Delete the messages that wait in a queue, and return their number."""
    deleted = 0
    while found := db.commit(Scan(f"queues/{queue}/", _MAX_MOVES), retry=True).found:
        keys = [*found, *(Ticket.parse(key).body_key for key in found)]
        if db.commit(*map(Delete, keys), when=list(found.values()), retry=True):
            deleted += len(found)
    return deleted


class Claim(NamedTuple):
    lease: int
    ticket: Ticket

    @property
    def key(self) -> str:
        return f"claims/{self.lease:x}/{self.ticket}"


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
            batch = [self._settled.popleft() for _ in range(min(len(self._settled), _MAX_MOVES))]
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
                Scan("state/delayed/", _MAX_MOVES),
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
        while found := (await self._commit(Scan(f"claims/{lease}/", _MAX_MOVES))).found:
            await self._move_back(list(found.values()), is_interrupted=is_interrupted)
        await self._commit(Delete(f"state/consumers/{lease}"))

    async def _move_back(self, entries: list[Entry], *, is_interrupted: bool) -> None:
        puts = (Ticket.parse(one.key).put_back(is_interrupted=is_interrupted) for one in entries)
        await self._commit(*(Delete(one.key) for one in entries), *puts, when=entries)
