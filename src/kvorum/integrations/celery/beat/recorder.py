"""Writes the records of runs, as long as this process is the leader."""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

from kvorum.client import Client, Get, Lock, Put, TxnGuard, TxnOp
from kvorum.client.errors import OutcomeUnknown, Unavailable
from kvorum.integrations.celery.beat.calendars import NEVER, Calendar, now_ms
from kvorum.integrations.celery.beat.records import RunRecord
from kvorum.integrations.celery.store import log


class Plan(NamedTuple):
    """An entry that this leader sends. It is valid until its record is next written."""

    calendar: Calendar
    key: str
    record: RunRecord
    guards: list[TxnGuard]
    """That the entry and its record are unchanged, so that each run is recorded only once."""

    @property
    def name(self) -> str:
        return str(self.calendar.entry.name)

    def encode_run(self, due: int, pending: int = 0) -> str:
        return self.record._replace(due=due, pending=pending).encode(now_ms())


class Recorder:
    """`on_conflict` is called with the key of a record whose entry must be planned again."""

    def __init__(self, db: Client, lock: Lock, on_conflict: Callable[[str], None]) -> None:
        self._db, self._lock, self._on_conflict = db, lock, on_conflict

    def record(self, plan: Plan, due: int, *, pending: int = 0) -> bool:
        """Return whether the run was recorded. Either way, the entry is planned again. Wait through
        outages until that raises LeaseLost."""
        plan.calendar.wake_at = NEVER
        value = plan.encode_run(due, pending)
        while True:
            try:
                return self._write(plan, value)
            except (OutcomeUnknown, Unavailable) as error:
                log.warning("beat: Cannot record %r yet: %s", plan.name, error)

    def _write(self, plan: Plan, value: str) -> bool:
        guards = [self._lock, *plan.guards]
        result = self._db.commit(
            Put(plan.key, value), when=guards, otherwise=Get(plan.key), retry=True
        )
        if result:
            return True
        self._on_conflict(plan.key)
        current = result.found.get(plan.key)
        return current is not None and current.raw == value.encode()  # an earlier attempt's

    def try_once(self, op: TxnOp, guards: list[TxnGuard]) -> None:
        """After an error, the next leader does the same."""
        self._db.commit(op, when=[self._lock, *guards], retry=True)
