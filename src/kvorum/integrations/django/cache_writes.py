"""Writes of one entry, and how to find out whether one has happened if its response is lost."""

from __future__ import annotations

from collections.abc import Callable
from math import ceil
from secrets import token_hex
from time import monotonic
from typing import NamedTuple, TypeVar

from kvorum._toolkit.lowlevel import Touch, derive, get_view
from kvorum.client import (
    Client,
    CommitResult,
    Entry,
    Error,
    Get,
    Key,
    OutcomeUnknown,
    Put,
    QuotaExceeded,
    TxnGuard,
    TxnOp,
    Unavailable,
)
from kvorum.integrations.django.cache_entries import Record

T = TypeVar("T")


class Attempt(NamedTuple):
    """A transaction that makes its own conditions false. ``probe`` reads what it has left."""

    ops: tuple[TxnOp, ...]
    when: list[TxnGuard]
    probe: Get


class Write(NamedTuple):
    """What a transaction needs to store one entry."""

    key: str
    record: Record
    ttl: int | None
    other_ops: tuple[TxnOp, ...]
    conditions: tuple[TxnGuard, ...] = ()
    """That the parts of a large value still exist."""

    @property
    def raw(self) -> bytes:
        """No other write has these bytes."""
        return self.record.encode()

    @property
    def ops(self) -> tuple[TxnOp, ...]:
        return Put(self.key, self.raw, ttl=self.ttl), *self.other_ops


def commit_once(db: Client, write: Write, guards: list[TxnGuard], read_revision: int) -> bool:
    """Write an entry, and return whether it was written. ``guards`` must include that the entry is
    as it was at ``read_revision``. Raises the errors of `_commit_or_find_out`."""
    outcome = _commit_or_find_out(
        db,
        Attempt(write.ops, [*guards, *write.conditions], Get(write.key)),
        on_success=lambda _: True,
        find_out=lambda db, state: _was_written(db, write, state, read_revision) or None,
    )
    return bool(outcome)


def add_step(db: Client, counter: Entry, ttl: int | None, guard: TxnGuard) -> int | None:
    """Give a counter's key a new version, and return it, or None if the record was replaced.
    Raises the errors of `_commit_or_find_out`."""
    key, receipt = Key(counter.key), Key(f"receipts/{token_hex(8)}")

    def find_out(db: Client, state: CommitResult) -> int | None:
        found = state.found.get(receipt)
        entry = found and db.get(key, revision=found.mod_revision)
        return entry.version if entry else None

    ops = Touch(key, ttl=ttl), Put(receipt, "", ttl=ceil(get_view(db).timeout)), Get(key)
    return _commit_or_find_out(
        db,
        Attempt(ops, [key.value == counter.raw, receipt.missing, guard], Get(receipt)),
        on_success=lambda result: result.found[key].version,
        find_out=find_out,
    )


def _commit_or_find_out(
    db: Client,
    attempt: Attempt,
    *,
    on_success: Callable[[CommitResult], T],
    find_out: Callable[[Client, CommitResult], T | None],
) -> T | None:
    """Commit at most once, within one timeout. Return None if the conditions were false.

    ``find_out`` gets the result of the probe. Raises OutcomeUnknown only if no server can tell in
    time, and the client's other errors if nothing was written.
    """
    now, seconds = monotonic(), get_view(db).get_request_timeout()
    # If the server hangs, half of the time is left to find out what has happened.
    first, db = derive(db, ends_at=now + seconds / 2), derive(db, ends_at=now + seconds)
    try:
        result = first.commit(*attempt.ops, when=attempt.when)
        return on_success(result) if result else None
    except QuotaExceeded:
        # A write that crosses the quota can take effect and still raise this.
        if (outcome := find_out(db, db.commit(attempt.probe))) is None:
            raise
        return outcome
    except (OutcomeUnknown, Unavailable) as error:
        failure = error
    try:
        # After this, the conditions are false, so the first request cannot succeed later.
        result = db.commit(*attempt.ops, when=attempt.when, otherwise=attempt.probe, retry=True)
        return on_success(result) if result else find_out(db, result)
    except (Error, TimeoutError):
        if isinstance(failure, OutcomeUnknown):
            raise failure from None
        raise


def _was_written(db: Client, write: Write, state: CommitResult, read_revision: int) -> bool:
    """Whether the entry has had the write's record at any time up to ``state``."""
    current = state.found.get(write.key)
    if current is not None and (current.raw == write.raw or current.mod_revision <= read_revision):
        return current.raw == write.raw
    if current is None and not _existed(db, write.key, read_revision):
        return False
    with db.watch(write.key, after=read_revision) as changes:
        while True:
            change = changes.wait(get_view(db).get_request_timeout())
            if change.entry is not None and change.entry.raw == write.raw:
                return True
            if current is None or change.revision >= current.mod_revision:
                return False


def _existed(db: Client, key: str, revision: int) -> bool:
    return db.get(key, revision=revision) is not None
