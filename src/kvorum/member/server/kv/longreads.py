"""Builds large responses in small steps, while other requests are served.

A response shows the store as it was at one moment. Writes in the meantime do not affect it, because
they add new revisions and never change old ones. Only compactions delete revisions, and they wait
for reads that started before them.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable
from functools import partial
from time import perf_counter
from typing import Any, Final, Protocol

from kvorum.common import errors
from kvorum.common.errors import Code, EtcdError
from kvorum.common.failures import brief
from kvorum.common.log import get_logger
from kvorum.common.rounds import client_of
from kvorum.common.types import Revision
from kvorum.member.backend import CorruptRecord
from kvorum.member.mvcc.reading import Moment
from kvorum.member.mvcc.store import Store
from kvorum.member.server.kv.header import HeaderWriter
from kvorum.member.server.kv.ranges import Parts, Walk
from kvorum.member.server.kv.txn import Unfinished

SLICE_SECONDS: Final = 0.0005
"""Seconds that all large responses together may take in one turn of the event loop. A single step
may take longer."""
AT_A_TIME: Final = 8
"""Number of large responses that are built at the same time. Each keeps in memory what it has read
so far, so a client may have only one in progress, while its others wait."""
JOIN_HERE: Final = 1024 * 1024
"""Responses up to this size, in bytes, are joined on the event loop. Larger ones are sent in parts,
or joined by another thread, which does not need the interpreter while it copies."""
MAX_SIZE: Final = (1 << 31) - 1
"""Maximum size of a response in bytes, as in etcd. Here, a larger response is refused before it is
complete, so it cannot use up all memory."""
_PART: Final = 8 * 1024
"""A response is sent in parts only if these have at least this many bytes on average, because
sending many small parts costs more than joining them."""

Begin = Callable[[Moment], Walk]

lg = get_logger(__name__)


class Waiter(Protocol):
    """The receiver of the response. A caller may have further attributes: ``conn``, the client's
    connection; ``done``, which is true once the client has given up; and ``takes_parts`` with
    ``reply_parts``."""

    def reply(self, message: bytes, /) -> None: ...
    def fail(self, code: int, message: str, /) -> None: ...


class _Answer:
    """One response in progress. The object itself serves as its mark in `Store.reads`."""

    def __init__(self, caller: Waiter, begin: Begin, moment: Moment | None) -> None:
        self.caller = caller
        self.begin = begin
        self.fixed = moment is not None
        """Whether the response must show the given moment. This is true for the results of a write.
        A plain read may start again at a later moment."""
        self.moment = moment
        self.reads: set[object] | None = None
        """The set `Store.reads` that contains the mark of this response. When the store's content
        is replaced, it gets a new set, which is how the response detects this."""
        self.steps: Walk | None = None
        self.size = 0
        self.lost: type[EtcdError] = errors.DamagedRecord
        """The response if a record cannot be repaired."""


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

    def answer(self, caller: Waiter, begin: Begin, moment: Moment | None = None) -> None:
        """Reply to a caller with what ``begin`` reads at a given moment, by default the moment when
        the response's turn comes. If ``begin`` or a step raises an `EtcdError`, the caller receives
        it."""
        self._start(_Answer(caller, begin, moment))

    def _start(self, answer: _Answer) -> None:
        if answer.moment is not None:
            # A given moment belongs to the current turn. If the mark were set later, a compaction
            # could delete revisions that the response has yet to read.
            self._mark(answer)
            answer.steps = answer.begin(answer.moment)
        self._enqueue(answer)

    def _enqueue(self, answer: _Answer) -> None:
        client = client_of(answer.caller)
        # If a turn is already scheduled, it will include the new response.
        idle = not self._active
        self._waiting.setdefault(client, deque()).append(answer)
        self._fill()
        if idle:
            self._loop.call_soon(self._turn)

    def finish(self, caller: Waiter, reply: Unfinished, *, was_applied: bool = True) -> None:
        """Reply to a transaction or a write whose response has parts that must still be read."""
        answer = _Answer(caller, lambda moment: reply.steps, reply.moment)
        if was_applied:
            answer.lost = errors.DamagedResponse
        self._start(answer)

    def stop(self) -> None:
        """Abandon all responses, because the store is about to be closed."""
        self._active.clear()
        self._waiting.clear()
        self._repairing.clear()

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
        if answer.reads is not None:
            answer.reads.discard(answer)
        answer.caller.fail(answer.lost.code, answer.lost.message)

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
            if self._advance(answer):
                # With this mark removed, compactions no longer wait for the response.
                if answer.reads is not None and answer not in self._repairing:
                    answer.reads.discard(answer)
                self._fill()
            else:
                self._active.append((client, answer))
            if perf_counter() >= end:
                break
        if self._active:
            self._loop.call_soon(self._turn)

    def _advance(self, answer: _Answer) -> bool:
        """Take one step of a response. Return true if it is finished, or waits for a repair."""
        caller: Any = answer.caller
        # The client has disconnected or timed out.
        if getattr(caller, "done", False):
            return True  # the client is no longer waiting
        try:
            # Either the response has not been started, or a leader's snapshot has replaced the
            # store.
            if answer.reads is not self._store.reads:
                self._begin(answer)
            assert answer.steps is not None
            step = next(answer.steps)
            if isinstance(step, CorruptRecord):
                self._wait_for_repair(answer, step)
                return True
            answer.size += step or 0
            if answer.size > MAX_SIZE:
                text = (
                    f"grpc: trying to send message larger than max ({answer.size} vs. {MAX_SIZE})"
                )
                caller.fail(Code.RESOURCE_EXHAUSTED, text)
                return True
        except StopIteration as end:
            assert answer.moment is not None
            self._reply(caller, end.value, answer.moment.rev)
            return True
        except EtcdError as error:
            caller.fail(error.code, error.message)
            return True
        except Exception as error:
            # This is a bug in the server. But a read changes nothing, so the member can continue.
            lg.error("failed to serve a long read", error=brief(error))
            caller.fail(Code.INTERNAL, f"internal error: {type(error).__name__}")
            return True
        return False

    def _begin(self, answer: _Answer) -> None:
        """Start a response, or restart it if a leader's snapshot has replaced the store."""
        if answer.fixed and answer.reads is not None:
            # The write was applied, but the state before it, which the response should contain, is
            # lost.
            raise errors.Timeout
        answer.moment = self._store.moment()
        answer.size = 0
        self._mark(answer)
        answer.steps = answer.begin(answer.moment)

    def _mark(self, answer: _Answer) -> None:
        """Make later compactions wait for this response."""
        answer.reads = self._store.reads
        answer.reads.add(answer)

    def _reply(self, caller: Any, parts: Parts, revision: Revision) -> None:
        parts.insert(0, self._header.field(revision))
        size = sum(map(len, parts))
        if size <= JOIN_HERE:
            caller.reply(b"".join(parts))
            return
        if size >= len(parts) * _PART and getattr(caller, "takes_parts", False):
            caller.reply_parts(parts)
            return
        # Sending many small parts would cost the connection more than copying them does here.
        joined = self._loop.run_in_executor(None, b"".join, parts)
        joined.add_done_callback(lambda done: caller.reply(done.result()))
