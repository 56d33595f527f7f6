"""Writes of one entry, and how to find out whether one has happened if its response is lost."""

from __future__ import annotations

from time import monotonic
from typing import NamedTuple

from kvorum.client import (
    Client,
    CommitResult,
    Error,
    Get,
    OutcomeUnknown,
    Put,
    QuotaExceeded,
    TxnGuard,
    TxnOp,
)
from kvorum.client.internal import derive, get_view


class Write(NamedTuple):
    """What a transaction needs to store one entry."""

    key: str
    raw: bytes
    """The record, which no other write has."""
    ttl: int | None
    other_ops: tuple[TxnOp, ...]
    conditions: tuple[TxnGuard, ...] = ()
    """That the parts of a large value still exist."""

    @property
    def ops(self) -> tuple[TxnOp, ...]:
        return Put(self.key, self.raw, ttl=self.ttl), *self.other_ops


def commit_once(db: Client, write: Write, guards: list[TxnGuard], read_revision: int) -> bool:
    """Write at most once, within one timeout, and return whether the entry was written.

    ``guards`` must include that the entry is as it was at ``read_revision``. Raises OutcomeUnknown
    only if no server can tell in time, and the client's other errors if nothing was written.
    """
    now, seconds = monotonic(), get_view(db).get_request_timeout()
    when, read = [*guards, *write.conditions], Get(write.key)
    # If the server hangs, half of the time is left to find out what has happened.
    first, db = derive(db, ends_at=now + seconds / 2), derive(db, ends_at=now + seconds)
    try:
        return bool(first.commit(*write.ops, when=when))
    except QuotaExceeded:
        # A write that crosses the quota can take effect and still raise this.
        if _was_written(db, write, db.commit(read), read_revision):
            return True
        raise
    except OutcomeUnknown as error:
        unknown = error
    try:
        # After this attempt, the guards are false, so the first one cannot succeed later.
        result = db.commit(*write.ops, when=when, otherwise=read, retry=True)
        return bool(result) or _was_written(db, write, result, read_revision)
    except (Error, TimeoutError):
        raise unknown from None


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
