"""Adds messages to queues exactly once, while the store has space for them."""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import Final, NamedTuple

from kvorum._toolkit.blocking.outages import keep_trying
from kvorum._toolkit.descriptions import Description, Kind
from kvorum._toolkit.large_values import Staged, check_size, stage
from kvorum._toolkit.layouts.task_queues import ROUTING_FENCE, TICKET_FENCE
from kvorum._toolkit.lowlevel import FORMAT_KEY, Batches, LaterFormat, derive, get_view, run
from kvorum._toolkit.once import Fence, HistoryLost, Once
from kvorum._toolkit.shares import BACKLOG_SHARE, Share
from kvorum._toolkit.space import OVERHEAD_BYTES, Level
from kvorum._toolkit.task_queue.backlog import plan_measurement
from kvorum._toolkit.task_queue.messages import BROADCAST_TTL, Broadcast, Message
from kvorum._toolkit.task_queue.tickets import STORED_TASKS
from kvorum.client import Client, Get, Key, Put, TxnGuard, TxnOp
from kvorum.client.errors import Error, OutcomeUnknown, QuotaExceeded, Unavailable, convert_error

_LARGE_TIMEOUT_FACTOR: Final = 4
"""For a transaction that makes a server write up to 32 MiB."""


class _Transaction(NamedTuple):
    once: Once
    values: list[Staged]
    """One for each message."""

    def commit(self, db: Client) -> bool:
        if any(value.keep for value in self.values):
            db = derive(db, timeout=get_view(db).timeout * _LARGE_TIMEOUT_FACTOR)
        try:
            result = run(db, self.once.commit)
        except HistoryLost:
            if self._has_body(db):
                return True
            raise
        if FORMAT_KEY in result.found:
            raise LaterFormat.of(STORED_TASKS)
        if any(value.is_lost(result) for value in self.values):
            raise Unavailable("the parts of a message expired before it could be sent")
        return result.succeeded

    def _has_body(self, db: Client) -> bool:
        """A body shows that it has succeeded. Without one, it may also have been consumed."""
        bodies = [Key(value.put.key) for value in self.values if value.put.ttl is None]
        with suppress(Error):
            return any(db.commit(when=body.exists) for body in bodies)
        return False


@dataclass
class _Call:
    """A call of `Publisher.publish`, and how far it has come."""

    messages: Sequence[Message | Broadcast]
    is_accepted_work: bool
    ops: Sequence[TxnOp]
    when: Sequence[TxnGuard]
    sent: int = 0
    pending: _Transaction | None = None
    """For the next messages, until its outcome is known."""


class Publisher:
    """Adds messages to queues. Only one thread may use it. ``choose_level`` gets the size of
    accepted work, and returns how full the store may be for it."""

    def __init__(
        self,
        db: Client,
        choose_level: Callable[[Client, int], Level | None] = lambda db, size: Level.RESERVE,
    ) -> None:
        self.db, self._choose_level = db, choose_level
        self._fence = Fence(TICKET_FENCE, Description(Kind.TASK_QUEUES).encode())
        self._backlog = Share(BACKLOG_SHARE, plan_measurement)
        self._last_microseconds = 0
        self._unfinished: _Call | None = None
        """The last call, if it has failed, but may have sent something."""

    @property
    def has_unfinished_call(self) -> bool:
        return self._unfinished is not None

    def list_unfinished(self, body: bytes) -> list[Message | Broadcast]:
        """Return what to publish in order to retry the last call, if it had this body."""
        messages = self._unfinished.messages if self._unfinished else ()
        return [message for message in messages if message.body == body]

    def publish(
        self,
        messages: Sequence[Message | Broadcast],
        *,
        is_accepted_work: bool,
        ops: Sequence[TxnOp] = (),
        when: Sequence[TxnGuard] = (),
    ) -> bool:
        """Send messages, once even if a response is lost. With ``ops`` or ``when``, this is one
        transaction, which returns False and writes nothing if a condition is false.

        Accepted work, such as the next task of a chain, may use the reserve of space, and waits for
        space and through outages. Anything else raises QuotaExceeded or Unavailable instead.
        Raises ValueTooLarge and the client's other errors. After OutcomeUnknown, other than
        HistoryLost, the next call does not double the same messages.
        """
        call, self._unfinished = self._unfinished, None
        if call is None or call.messages != messages or when:  # conditions recognize a retry
            call = _Call(messages, is_accepted_work, ops, when)
            self._admit(call)
        try:
            if not is_accepted_work:
                return self._continue(call)
            # Accepted work is rather sent twice than given up.
            attempt = partial(self._continue, call)
            return keep_trying(attempt, "a task", also=(QuotaExceeded, HistoryLost))
        except HistoryLost:
            raise
        except BaseException as error:
            if messages and not when and (call.sent or call.pending):
                self._unfinished = call
            if call.sent and isinstance(error, Error):
                raise convert_error(error, OutcomeUnknown) from None
            raise

    def _admit(self, call: _Call) -> None:
        for message in call.messages:
            check_size(len(message.body))
        size = sum(_get_size(one) for one in call.messages if isinstance(one, Message))
        if size and not call.is_accepted_work and not run(self.db, self._backlog.admit, size):
            raise QuotaExceeded(
                "the store accepts no more tasks, because unfinished tasks would take more than a"
                " third of its quota. Let the workers catch up, or run"
                " `kvorumctl config set quota-backend-bytes`"
            )

    def _continue(self, call: _Call) -> bool:
        if call.ops or call.when:
            return self._commit(call, call.pending or self._prepare(call, call.messages))
        if call.pending:
            self._commit(call, call.pending)
        rest = call.messages[call.sent :]
        for batch in (batches := Batches(rest, ops_per_item=2, other_ops=1, size_of=_get_size)):
            with batches.shrink_if_refused(batch):
                self._commit(call, self._prepare(call, batch))
        return True

    def _commit(self, call: _Call, transaction: _Transaction) -> bool:
        call.pending = transaction
        try:
            has_succeeded = transaction.commit(self.db)
        except Error as error:
            if type(error) is not OutcomeUnknown:
                call.pending = None
            raise
        assert has_succeeded or call.when
        call.sent, call.pending = call.sent + len(transaction.values), None
        return has_succeeded

    def _prepare(self, call: _Call, messages: Sequence[Message | Broadcast]) -> _Transaction:
        size = sum(map(_get_size, messages))
        level = self._choose_level(self.db, size) if call.is_accepted_work else Level.NEW_WORK
        tickets, values = list[Put](), list[Staged]()
        for message in messages:
            if isinstance(message, Message):
                ticket = message.make_ticket(self._get_next_microseconds())
                tickets.append(ticket.enqueue())
                values.append(self._stage_body(ticket.body_key, message.body, level))
            else:
                key, limit = message.make_key(), message.choose_level(self.db, level)
                values.append(stage(self.db, key, message.body, ttl=BROADCAST_TTL, level=limit))
        conditions = [condition for value in values for condition in value.conditions]
        once = Once(
            self._fence if tickets else Fence(ROUTING_FENCE),
            *tickets,
            *(op for value in values for op in (value.put, *value.keep)),
            *call.ops,
            when=[FORMAT_KEY.missing, *conditions, *call.when],
            otherwise=[Get(FORMAT_KEY), *(probe for value in values for probe in value.probes)],
            witness=tickets[0] if tickets else None,
        )
        return _Transaction(once, values)

    def _get_next_microseconds(self) -> int:
        """Messages keep their order even if the clock is set back."""
        self._last_microseconds = max(time.time_ns() // 1000, self._last_microseconds + 1)
        return self._last_microseconds

    def _stage_body(self, key: str, body: bytes, level: Level | None) -> Staged:
        try:
            return stage(self.db, key, body, level=level)
        except QuotaExceeded as error:
            raise QuotaExceeded(f"the store accepts no more tasks: {error}", error.code) from None


def _get_size(message: Message | Broadcast) -> int:
    return len(message.body) + OVERHEAD_BYTES
