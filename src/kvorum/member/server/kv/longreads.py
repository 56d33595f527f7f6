"""Builds large responses in small steps, while other requests are served.

A response shows the store as it was at one moment. Writes in the meantime do not affect it, because
they add new revisions and never change old ones. Only compactions delete revisions, and they wait
for reads that started before them.

gRPC needs the size of a response before its content. Records for which the memory budget has no
spare room are therefore read twice: once for their size, and again when the client is ready for
them. So a response can be much larger than the budget.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Generator
from functools import partial
from io import BytesIO
from math import inf
from time import perf_counter
from typing import Any, Final, Protocol

from kvorum.common import errors
from kvorum.common.errors import Code, EtcdError, status_for_exception
from kvorum.common.failures import brief
from kvorum.common.h2.server import Call
from kvorum.common.h2.server.budget import SMALL
from kvorum.common.log import get_logger
from kvorum.common.rounds import client_of
from kvorum.member.backend import CorruptRecord
from kvorum.member.mvcc.reading import Moment
from kvorum.member.mvcc.store import Store
from kvorum.member.server.kv.header import HeaderWriter
from kvorum.member.server.kv.ranges import Parts, Records, Walk, retrying
from kvorum.member.server.kv.times import Ended
from kvorum.member.server.kv.txn import Unfinished

SLICE_SECONDS: Final = 0.0005
"""Seconds that all large responses together may take in one turn of the event loop. A single step
may take longer."""
AT_A_TIME: Final = 8
"""Number of large responses that are built at the same time. Each keeps in memory what it has read
so far, so a client may have only one in progress, while its others wait."""
JOIN_HERE: Final = 1024 * 1024
"""Responses up to this size, in bytes, are joined in one step."""
_PART_COST: Final = 4096
"""Handling a part takes as long as copying this many bytes."""
MAX_SIZE: Final = (1 << 31) - 1
"""Maximum size of a response in bytes, as in etcd."""
COMPACTION_WAIT_SECONDS: Final = 30.0
"""How long a compaction waits for a client to read its response. Then the call fails."""

Begin = Callable[[Moment], Walk]

lg = get_logger(__name__)


class Waiter(Protocol):
    """The receiver of the response. It may have the attributes ``conn``, the client's connection,
    and ``done``, which is true once the client has given up. Only a `Call` has a memory budget."""

    def reply(self, message: bytes, /) -> None: ...
    def fail(self, code: int, message: str, /) -> None: ...


def _ignore(answer: object) -> None:
    pass


class _Answer:
    """One response in progress. The object itself serves as its mark in `Store.reads`."""

    def __init__(self, caller: Waiter, begin: Begin, moment: Moment | None, ended: Ended) -> None:
        self.caller = caller
        self.call = caller if isinstance(caller, Call) else None
        self.begin: Begin | None = begin
        self.ended = ended
        self.fixed = moment is not None
        """Whether the response must show the given moment. This is true for the results of a write,
        and once a part was sent. A plain read may start again at a later moment."""
        self.moment = moment
        self.reads: set[object] | None = None
        """The set `Store.reads` that contains the mark of this response. When the store's content
        is replaced, it gets a new set, which is how the response detects this."""
        self.compact_rev = 0
        """The store's compaction revision when the mark was set."""
        self.deadline = inf
        """When a compaction stops waiting for the client."""
        self.steps: Walk | None = None
        """The steps that read the response."""
        self.sending: Generator[bool | CorruptRecord, None, None] | None = None
        """The steps that send it afterwards. They yield True to wait for ``Call.on_writable``."""
        self.size = 0
        self.memory = 0
        self.was_applied = False
        """Whether it responds to a write, whose errors must say that it has taken effect."""

    def use(self, size: int) -> None:
        """Like `count`, but `refuse` the response if it gets too large."""
        call = self.call
        if call is not None and size > 0 and self.memory + size > call.account.budget.limit // 2:
            self.refuse(call)
        self.count(size)

    def refuse(self, call: Call) -> None:
        """Raise the error for a response that does not fit into the memory budget."""
        call.account.budget.refused += 1
        raise errors.ResponseDropped if self.was_applied else errors.ResponseExceedsBudget

    def count(self, size: int) -> None:
        """Add bytes to those in the memory budget, or with a negative size, remove them."""
        if self.call is not None and size:
            self.memory += size
            self.call.account.buffer(size)

    def add(self, records: Records) -> None:
        """Keep the data of records if there is spare room, or if dropping it saves nothing."""
        size, call = len(records), self.call
        self.size += size
        if call is not None and size > records.memory and not call.account.has_spare_room(size):
            records.drop()
            size = records.memory
        self.use(size)

    def fail(self, code: int, message: str) -> None:
        self.caller.fail(code, message)
        self.ended(b"")

    def close(self) -> None:
        """Free the memory, and let compactions continue."""
        if self.reads is not None:
            self.reads.discard(self)
        self.steps = self.sending = self.begin = None
        self.count(-self.memory)


WhenRepaired = Callable[[CorruptRecord, Callable[[bool], None]], None]


class LongReads:
    """Builds large responses, at most `AT_A_TIME` at once. Clients take turns, no matter how many
    responses each of them is waiting for."""

    def __init__(self, store: Store, header: HeaderWriter, loop: asyncio.AbstractEventLoop) -> None:
        self._store = store
        self._header = header
        self._loop = loop
        self.when_repaired: WhenRepaired = lambda error, done: done(False)
        """See `kvorum.member.server.repair.records.RecordRepairer.when_repaired`."""
        self._repairing: set[_Answer] = set()
        self._waiting: dict[object, deque[_Answer]] = {}
        """Responses that have not been started, by client. Clients take turns in this order."""
        self._active: deque[tuple[object, _Answer]] = deque()
        self._paused: dict[_Answer, None] = {}
        """Responses that wait for their client, or for memory."""
        self._timer: asyncio.TimerHandle | None = None

    def answer(self, caller: Waiter, begin: Begin, *, ended: Ended = _ignore) -> None:
        """Reply to a caller with what ``begin`` reads at the moment when the response's turn comes.
        If ``begin`` or a step raises an `EtcdError`, the caller receives it. ``ended`` is called
        when the response was read, or has failed."""
        self._enqueue(_Answer(caller, begin, None, ended))

    def _enqueue(self, answer: _Answer) -> None:
        client = client_of(answer.caller)
        if answer.call is not None:
            answer.call.retain_request(may_refuse=False)
        # If a turn is already scheduled, it will include the new response.
        idle = not self._active
        self._waiting.setdefault(client, deque()).append(answer)
        self._fill()
        if idle:
            self._loop.call_soon(self._turn)

    def finish(
        self, caller: Waiter, reply: Unfinished, *, was_applied: bool = True, ended: Ended = _ignore
    ) -> None:
        """Reply to a transaction or a write whose response has parts that must still be read."""
        answer = _Answer(caller, lambda moment: reply.steps, reply.moment, ended)
        answer.was_applied = was_applied
        # The moment belongs to the current turn. If the mark were set later, a compaction could
        # delete revisions that the response has yet to read.
        self._mark(answer)
        answer.steps = reply.steps
        answer.count(reply.memory)
        self._enqueue(answer)

    def stop(self) -> None:
        """Abandon all responses, because the store is about to be closed."""
        self._active.clear()
        self._waiting.clear()
        self._repairing.clear()
        self._paused.clear()
        if self._timer is not None:
            self._timer.cancel()

    def _pause(self, answer: _Answer) -> None:
        """Continue a response when its call is writable or canceled. Others go on meanwhile."""
        assert answer.call is not None
        self._paused[answer] = None
        answer.call.settle(may_refuse=False)
        answer.call.on_writable = answer.call.on_cancel = partial(self._resume, answer)
        if self._timer is None:
            self._timer = self._loop.call_later(COMPACTION_WAIT_SECONDS / 2, self._check_paused)

    def _resume(self, answer: _Answer) -> None:
        assert answer.call is not None
        answer.call.on_writable = answer.call.on_cancel = None
        if answer in self._paused:
            del self._paused[answer]
            self._enqueue(answer)

    def _check_paused(self) -> None:
        """End the responses that have kept a compaction waiting for too long."""
        self._timer = None
        now = self._loop.time()
        for answer in list(self._paused):
            if answer.compact_rev == self._store.compact_rev:
                continue
            answer.deadline = min(answer.deadline, now + COMPACTION_WAIT_SECONDS)
            if now >= answer.deadline:
                error = errors.ResponseDropped if answer.was_applied else errors.SlowReader
                answer.caller.fail(error.code, error.message)
                self._resume(answer)
        if self._paused:
            self._timer = self._loop.call_later(COMPACTION_WAIT_SECONDS / 2, self._check_paused)

    def _wait_for_repair(self, answer: _Answer, error: CorruptRecord) -> None:
        """Continue a response after a repair. It keeps its mark, but makes room for others."""
        self._repairing.add(answer)
        self.when_repaired(error, partial(self._after_repair, answer))

    def _after_repair(self, answer: _Answer, is_repaired: bool) -> None:
        if answer not in self._repairing:
            return
        self._repairing.remove(answer)
        if is_repaired:
            self._enqueue(answer)
            return
        answer.close()
        error = errors.DamagedResponse if answer.was_applied else errors.DamagedRecord
        answer.fail(error.code, error.message)

    def _fill(self) -> None:
        """Start waiting responses while the limit allows it, for clients that have none in
        progress."""
        if len(self._active) >= AT_A_TIME:
            return
        busy = {client for client, _ in self._active}
        for client in list(self._waiting):
            if len(self._active) >= AT_A_TIME:
                return
            if client in busy:
                continue
            answers = self._waiting.pop(client)
            self._active.append((client, answers.popleft()))
            if answers:
                self._waiting[client] = answers  # after the other clients

    def _turn(self) -> None:
        """Take one step of each response in turn, until `SLICE_SECONDS` have passed."""
        end = perf_counter() + SLICE_SECONDS
        while self._active:
            client, answer = self._active.popleft()
            if self._must_yield(answer) or not self._advance(answer):
                self._active.append((client, answer))
            else:
                if answer not in self._repairing and answer not in self._paused:
                    answer.close()
                self._fill()
            if perf_counter() >= end:
                break
        if self._active:
            self._loop.call_soon(self._turn)

    def _must_yield(self, answer: _Answer) -> bool:
        """Whether to leave the memory that is left to a response that has more, so that one of them
        can be completed."""
        call = answer.call
        if call is None or call.done or answer.sending is not None or answer.memory <= SMALL:
            return False
        return not call.account.has_room(0) and any(
            other.memory > answer.memory for _, other in self._active
        )

    def _advance(self, answer: _Answer) -> bool:
        """Take one step of a response. Return true if it is finished, or has to wait."""
        caller: Any = answer.caller
        if getattr(caller, "done", False):
            return True  # the client has disconnected or timed out
        try:
            # Either the response has not been started, or a leader's snapshot has replaced the
            # store.
            if answer.reads is not self._store.reads:
                self._begin(answer)
            if answer.sending is None:
                step: object = self._read(answer)
            else:
                step = next(answer.sending)
        except StopIteration:
            return True
        except EtcdError as error:
            answer.fail(error.code, error.message)
            return True
        except Exception as error:
            # A read changes nothing, so a bug need not stop the member.
            lg.error("failed to serve a long read", error=brief(error))
            answer.fail(*status_for_exception(error))
            return True
        if isinstance(step, CorruptRecord):
            self._wait_for_repair(answer, step)
        elif step:
            self._pause(answer)
        elif answer.size > MAX_SIZE:
            text = f"grpc: trying to send message larger than max ({answer.size} vs. {MAX_SIZE})"
            answer.fail(Code.RESOURCE_EXHAUSTED, text)
        else:
            return False
        return True

    def _read(self, answer: _Answer) -> CorruptRecord | None:
        """Take one step of reading a response. Return the damage if it has to wait for a repair."""
        assert answer.steps is not None
        try:
            step = next(answer.steps)
        except StopIteration as end:
            assert answer.moment is not None
            answer.sending = _send(answer, [self._header.field(answer.moment.rev), *end.value])
            return None
        if isinstance(step, CorruptRecord):
            return step
        if isinstance(step, Records):
            answer.add(step)
        elif step is not None:
            answer.use(step)
        return None

    def _begin(self, answer: _Answer) -> None:
        """Start a response, or restart it if a leader's snapshot has replaced the store."""
        if answer.fixed:
            # The state that the response should contain is lost. If it is a write, it was applied.
            raise errors.Timeout
        assert answer.begin is not None
        answer.moment = self._store.moment()
        answer.size, answer.sending = 0, None
        answer.count(-answer.memory)
        self._mark(answer)
        answer.steps = answer.begin(answer.moment)

    def _mark(self, answer: _Answer) -> None:
        """Make later compactions wait for this response."""
        answer.compact_rev = self._store.compact_rev
        answer.reads = self._store.reads
        answer.reads.add(answer)


def _send(answer: _Answer, parts: Parts) -> Generator[bool | CorruptRecord, None, None]:
    """Send a response whose size is known: see `_Answer.sending`."""
    call, size = answer.call, sum(map(len, parts))
    missing = sum(len(part) for part in parts if isinstance(part, Records))
    if call is not None and call.takes_parts and (missing or size > JOIN_HERE):
        answer.fixed = True
        answer.ended(size)
        answer.ended = _ignore
        call.begin_message(size)
        yield from _write(answer, parts, call.send_part, paced_by=call)
        call.finish()
        return
    if call is not None and missing:
        budget = call.account.budget
        # What it keeps counts twice against its room, so it could wait for itself.
        if size > min(budget.limit // 2, budget.soft_limit - budget.retained - answer.memory):
            answer.refuse(call)
        while not call.writable(missing):
            yield True
    buffer = BytesIO()
    # Counted at once, so that nobody else takes the room while the records are read.
    answer.use(missing)

    def keep(data: bytes) -> None:
        buffer.write(data)

    yield from _write(answer, parts, keep, paced_by=None)
    answer.count(-answer.memory)  # from now on, the connection counts it
    message = buffer.getvalue()
    answer.caller.reply(message)
    answer.ended(message)


def _write(
    answer: _Answer, parts: Parts, write: Callable[[bytes], None], *, paced_by: Call | None
) -> Generator[bool | CorruptRecord, None, None]:
    """Pass the parts to ``write``, and free them. If they go straight to a call, records are read
    only when it is writable."""
    parts.reverse()
    in_step = 0
    while parts:
        part = parts.pop()
        if isinstance(part, Records):
            while paced_by is not None and not paced_by.writable(len(part)):
                yield True
            freed = part.memory
            data: bytes = yield from retrying(part.read)
        else:
            freed, data = len(part), part
        if paced_by is not None:
            answer.count(-min(freed, answer.memory))
        write(data)
        in_step += len(data) + _PART_COST
        data = part = b""  # not needed while this waits
        if in_step > JOIN_HERE:
            in_step = 0
            yield False
