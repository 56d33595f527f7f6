"""Adds messages to queues exactly once, while the store has space for them.

Each transaction requires that ``queues/fence`` is unchanged. If its response is lost, the publisher
writes that key, so that the transaction cannot succeed later, and looks for it in the history.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable, Sequence
from contextvars import ContextVar
from functools import partial
from secrets import token_hex
from typing import Final, NamedTuple, TypeVar

from kvorum._toolkit.blocking.call_context import RecipeCallContext
from kvorum._toolkit.descriptions import Description, Kind
from kvorum._toolkit.large_values import Staged, check_size, stage
from kvorum._toolkit.space import Level
from kvorum._toolkit.task_queue.backlog import Backlog
from kvorum._toolkit.task_queue.messages import BROADCAST_TTL, Broadcast, Message
from kvorum._toolkit.task_queue.tickets import STORED_TASKS
from kvorum.client import Client, CommitResult, Get, Key, Put, TxnGuard, TxnOp
from kvorum.client.errors import (
    AccessDenied,
    Compacted,
    Error,
    OutcomeUnknown,
    QuotaExceeded,
    Unavailable,
    convert_error,
)
from kvorum.client.format_marker import FORMAT_KEY, refuse_if_later
from kvorum.client.internal import derive, get_view

T = TypeVar("T")

log: Final = logging.getLogger(__name__)

_FENCE: Final = "queues/fence"
_DESCRIBE: Final = Put(_FENCE, Description(Kind.TASK_QUEUES).encode())
_RECEIPT: Final = "queues/receipt"
"""Shows in the history that a transaction without a ticket has succeeded."""
_FENCE_VALID_SECONDS: Final = 1.0
"""An older reading would mean more history to search, which may have been compacted."""
_SPACE_POLL_SECONDS: Final = 0.5
_LARGE_TIMEOUT_FACTOR: Final = 4
"""For a transaction that makes a server write up to 32 MiB."""
_DESCRIPTION: Final = "the sender of a task"


class _Transaction(NamedTuple):
    marker: Put
    """One of its operations: a write below ``queues/`` that no other transaction makes."""
    ops: list[TxnOp]
    conditions: list[TxnGuard]
    values: list[Staged]
    retried_as: Sequence[Message | Broadcast]
    """The messages, if only their content shows that a later call is a retry."""


class _Doubt(NamedTuple):
    """A transaction whose outcome could not be found out in time."""

    db: Client
    transaction: _Transaction
    fence: CommitResult


_doubt: Final = ContextVar[_Doubt | None]("doubt", default=None)
"""That of this thread's last call. A caller that retries may do so with another publisher."""


def wait_for_space(attempt: Callable[[], T]) -> T:
    """Repeat an attempt for as long as it raises QuotaExceeded."""
    has_warned = False
    while True:
        try:
            return attempt()
        except QuotaExceeded as error:
            if not has_warned:
                log.warning("A task is waiting for space: %s", error)
            has_warned = True
        time.sleep(_SPACE_POLL_SECONDS)


def send_broadcast(db: Client, broadcast: Broadcast, level: Level | None) -> None:
    """Send a broadcast without waiting, and without finding out about a lost response. Raises the
    errors of `stage`."""
    staged = stage(db, broadcast.make_key(), broadcast.body, ttl=BROADCAST_TTL, level=level)
    if staged.keep:
        db = _allow_more_time(db)
    if not db.commit(staged.put, *staged.keep, when=staged.conditions):
        raise Unavailable("the parts of a broadcast expired before it could be sent")


def _allow_more_time(db: Client) -> Client:
    return derive(db, timeout=get_view(db).timeout * _LARGE_TIMEOUT_FACTOR)


class Publisher:
    """Adds messages to queues. Only one thread may use it."""

    def __init__(self, db: Client) -> None:
        self._db = db
        self._backlog = Backlog()
        self._fence: CommitResult | None = None
        self._fence_read_at = 0.0
        self._may_describe = True
        self._last_microseconds = 0

    def publish(
        self,
        messages: Sequence[Message | Broadcast],
        *,
        is_accepted_work: bool,
        ops: Sequence[TxnOp] = (),
        when: Sequence[TxnGuard] = (),
    ) -> bool:
        """Commit messages and ``ops`` in one transaction, once even if a response is lost. Return
        False, with nothing written, if a condition in ``when`` is false.

        Accepted work, such as the next task of a chain, may use the reserve of space, and waits for
        space and through outages. Anything else raises QuotaExceeded or Unavailable instead.
        Raises ValueTooLarge, OutcomeUnknown if the outcome cannot be found out, and the client's
        other errors. If the thread then publishes the same messages again, they are not doubled.
        """
        for message in messages:
            check_size(len(message.body))
        if self._was_published(messages):
            return True
        if not is_accepted_work:
            self._check_backlog(messages)
        while True:
            transaction = self._prepare(messages, ops, when, waits=is_accepted_work)
            result = self._commit_once(transaction, waits=is_accepted_work)
            if result:
                return True
            if not any(value.is_lost(result) for value in transaction.values):
                return False
            if not is_accepted_work:
                raise Unavailable("the parts of a message expired before it could be sent")

    def _was_published(self, messages: Sequence[Message | Broadcast]) -> bool:
        """Whether this is the retry of a call that has succeeded. Raises OutcomeUnknown."""
        if (doubt := _doubt.get()) is None:
            return False
        has_succeeded = False
        if doubt.db is self._db and messages and doubt.transaction.retried_as == messages:
            context = RecipeCallContext.without_waiting(self._db, _DESCRIPTION, None)
            error = OutcomeUnknown("cannot find out whether the message was sent")
            has_succeeded = _has_succeeded(
                context, doubt.transaction, doubt.fence, error, waits=False
            )
        _doubt.set(None)
        return has_succeeded

    def _check_backlog(self, messages: Sequence[Message | Broadcast]) -> None:
        size = sum(len(one.body) for one in messages if isinstance(one, Message))
        if size and not self._backlog.admit(self._db, size):
            raise QuotaExceeded(
                "the store accepts no more tasks, because unfinished tasks would take more than a"
                " third of its quota. Let the workers catch up, or run"
                " `kvorumctl config set quota-backend-bytes`"
            )

    # Preparing

    def _prepare(
        self,
        messages: Sequence[Message | Broadcast],
        ops: Sequence[TxnOp],
        when: Sequence[TxnGuard],
        *,
        waits: bool,
    ) -> _Transaction:
        tickets, values = list[Put](), list[Staged]()
        for message in messages:
            if isinstance(message, Message):
                ticket = message.make_ticket(self._get_next_microseconds())
                tickets.append(Put(f"queues/{ticket}", b""))
                values.append(self._stage(ticket.body_key, message.body, None, waits=waits))
            else:
                key = message.make_key()
                values.append(self._stage(key, message.body, BROADCAST_TTL, waits=waits))
        markers = tickets or [Put(_RECEIPT, token_hex(8).encode())]
        writes = [op for value in values for op in (value.put, *value.keep)]
        conditions = [condition for value in values for condition in value.conditions]
        # Accepted work is rather sent twice than given up, and conditions recognize a retry.
        retried_as = [] if waits or when else messages
        return _Transaction(
            markers[0], [*markers, *writes, *ops], [*conditions, *when], values, retried_as
        )

    def _get_next_microseconds(self) -> int:
        """Messages keep their order even if the clock is set back."""
        self._last_microseconds = max(time.time_ns() // 1000, self._last_microseconds + 1)
        return self._last_microseconds

    def _stage(self, key: str, body: bytes, ttl: int | None, *, waits: bool) -> Staged:
        if waits:
            attempt = partial(stage, self._db, key, body, ttl=ttl, level=Level.RESERVE)
            context = RecipeCallContext(self._db, _DESCRIPTION, None)
            return wait_for_space(partial(context.retry_while_unavailable, attempt))
        try:
            return stage(self._db, key, body, ttl=ttl, level=Level.NEW_WORK)
        except QuotaExceeded as error:
            raise QuotaExceeded(f"the store accepts no more tasks: {error}", error.code) from None

    # Committing

    def _commit_once(self, transaction: _Transaction, *, waits: bool) -> CommitResult:
        """Repeat a transaction until it succeeds, or one of its own conditions is false."""
        is_split = any(value.keep for value in transaction.values)
        db = _allow_more_time(self._db) if is_split else self._db
        start = RecipeCallContext if waits else RecipeCallContext.without_waiting
        context = start(db, _DESCRIPTION, None)
        while True:
            fence, self._fence = self._read_fence(context), None
            try:
                result = self._attempt(context, transaction, fence)
            except Unavailable as error:
                context.wait_before_retry(error)
            except AccessDenied:
                if not self._should_describe(fence):
                    raise
                self._may_describe = False  # a role may only allow writing to some queues
            except (OutcomeUnknown, QuotaExceeded) as error:
                # A write that crosses the quota can take effect and still raise the latter.
                if isinstance(error, QuotaExceeded) and not waits:
                    raise
                _doubt.set(_Doubt(self._db, transaction, fence))
                has_succeeded = _has_succeeded(context, transaction, fence, error, waits=waits)
                _doubt.set(None)
                if has_succeeded:
                    return CommitResult(True, 0, {}, 0)
            else:
                if result or result.found.get(_FENCE) == fence.found.get(_FENCE):
                    self._fence = None if self._should_describe(fence) else fence
                    return result

    def _read_fence(self, context: RecipeCallContext) -> CommitResult:
        if (
            self._fence is not None
            and time.monotonic() < self._fence_read_at + _FENCE_VALID_SECONDS
        ):
            return self._fence
        self._fence_read_at = time.monotonic()
        return refuse_if_later(context.commit(Get(_FENCE), when=FORMAT_KEY.missing), STORED_TASKS)

    def _attempt(
        self, context: RecipeCallContext, transaction: _Transaction, fence: CommitResult
    ) -> CommitResult:
        unchanged = fence.found.get(_FENCE) or Key(_FENCE).missing
        probes = [probe for value in transaction.values for probe in value.probes]
        # If the server hangs, half of the time is left to find out what has happened.
        db = derive(context.db, ends_at=context.get_halfway_time())
        return db.commit(
            *transaction.ops,
            *([_DESCRIBE] if self._should_describe(fence) else []),
            when=[unchanged, *transaction.conditions],
            otherwise=[Get(_FENCE), *probes],
        )

    def _should_describe(self, fence: CommitResult) -> bool:
        entry = fence.found.get(_FENCE)
        return self._may_describe and (entry is None or entry.raw != _DESCRIBE.value)


def _has_succeeded(
    context: RecipeCallContext,
    transaction: _Transaction,
    fence: CommitResult,
    error: Error,
    *,
    waits: bool,
) -> bool:
    """Find out what became of a transaction that has raised ``error``. Raises OutcomeUnknown."""
    marker = transaction.marker
    search = partial(
        context.fence_and_read_history, marker.key, _DESCRIBE, "queues/", fence.revision
    )
    try:
        return marker.value in (wait_for_space(search) if waits else search())
    except Compacted:
        # A body shows that it has succeeded. Without one, it may also have been consumed already.
        bodies = [value.put.key for value in transaction.values if value.put.ttl is None]
        if bodies and context.commit(when=Key(bodies[0]).exists):
            return True
    except Error:
        pass
    raise convert_error(error, OutcomeUnknown) from None
