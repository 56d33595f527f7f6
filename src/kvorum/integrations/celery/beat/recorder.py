"""Writes the records of runs, as long as this process is the leader."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import NamedTuple, TypeAlias

from kvorum._toolkit.blocking.call_context import RecipeCallContext
from kvorum._toolkit.lowlevel import FORMAT_KEY, get_view, run
from kvorum._toolkit.once import Once
from kvorum.client import AccessDenied, Client, Get, Key, LeaseLost, Lock, Put, TxnGuard, TxnOp
from kvorum.integrations.celery.beat.calendars import NEVER, Calendar
from kvorum.integrations.celery.beat.records import FENCE, PREFIX, RunRecord
from kvorum.integrations.celery.broker.publishing import Outbox, PublishingChannel

Revisions: TypeAlias = dict[str, int]
"""The keys that a write requires to be unchanged. 0 stands for a missing key."""


class Plan(NamedTuple):
    """An entry that this leader sends. It is valid until its record is next written."""

    calendar: Calendar
    key: str
    record: RunRecord
    revisions: Revisions
    """They include the record, so each run is recorded only once, however often a write is sent."""

    @property
    def name(self) -> str:
        return str(self.calendar.entry.name)

    def encode_run(self, due: int, pending: int = 0) -> str:
        return self.record._replace(due=due, pending=pending).encode()


class Recorder:
    """`on_conflict` is called with the key of a record whose entry must be planned again."""

    def __init__(self, db: Client, lock: Lock, on_conflict: Callable[[str], None]) -> None:
        self._db, self._lock, self._on_conflict = db, lock, on_conflict
        self._context = RecipeCallContext(db, "beat", None, lock)

    def record(self, plan: Plan, due: int, *, pending: int = 0) -> bool:
        """Return whether the run was recorded. Either way, the entry is planned again."""
        put = Put(plan.key, plan.encode_run(due, pending))
        return self._end_plan(plan, self.write(put, plan.revisions))

    def record_with_messages(
        self, plan: Plan, due: int, channel: PublishingChannel, messages: Outbox
    ) -> None:
        """Record a run and queue its messages, or do neither. Raises QuotaExceeded."""
        put = Put(plan.key, plan.encode_run(due))
        self._end_plan(plan, self.write_with_messages(put, plan.revisions, channel, messages))

    def _end_plan(self, plan: Plan, is_written: bool) -> bool:
        plan.calendar.wake_at = NEVER
        if not is_written:
            self._on_conflict(plan.key)
        return is_written

    def write(self, put: Put, revisions: Revisions) -> bool:
        """Return whether a record was written. Wait through outages, until that raises
        LeaseLost."""
        once = Once(FENCE, put, when=self._list_guards(revisions), witness=put)
        return bool(self._context.retry_while_unavailable(partial(run, self._db, once.commit)))

    def write_with_messages(
        self, put: Put, revisions: Revisions, channel: PublishingChannel, messages: Outbox
    ) -> bool:
        """Like `write`, with the messages in the same transaction. After a lost response, the
        result can be False although both were written."""
        assert isinstance(put.key, str)
        put = Put(PREFIX + put.key, put.value, ttl=put.ttl)
        guards = self._list_guards(revisions, PREFIX)
        commit = partial(channel.commit_messages, messages, put, when=guards)
        return self._context.retry_while_unavailable(commit)

    def read_revisions(self, key: str) -> Revisions:
        """Return the condition for the next write of a record that is not mirrored."""
        entry = self._context.retry_while_unavailable(partial(self._context.db.get, key))
        return {key: entry.mod_revision if entry else 0}

    def retire(self, op: TxnOp, revisions: Revisions) -> None:
        """Replace or delete an existing record that is no longer needed."""
        self._context.commit(op, when=self._list_guards(revisions))

    def _list_guards(self, revisions: Revisions, prefix: str = "") -> list[TxnGuard]:
        unchanged = (Key(prefix + key).mod_revision == one for key, one in revisions.items())
        return [self._lock, Key(prefix + FORMAT_KEY).missing, *unchanged]

    def is_same_store(self, broker_db: Client) -> bool:
        """Return whether the broker's client reaches these keys. A store can have many names, and
        two stores can have the same cluster ID, but only one has this leader's key."""
        broker_prefix = get_view(broker_db.namespace(PREFIX)).namespace.prefix
        if broker_prefix != get_view(self._db).namespace.prefix:
            return False
        # Without a read, a member could respond from a state that is out of date.
        with suppress(AccessDenied):
            if broker_db.commit(Get(PREFIX + FORMAT_KEY), when=self._lock):
                return True
        if not self._db.commit(Get(FORMAT_KEY), when=self._lock):
            raise LeaseLost("the leadership was lost")
        return False
